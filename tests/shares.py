"""Chooses a share of the slow tests, so that CI stays short and successive commits run all of them.

``LOCALSGD_TEST_SHARE=4`` runs a quarter of the cases of each slow test, and at least one. Of the
tests marked ``faults`` it runs a quarter in all. ``LOCALSGD_TEST_COMMIT`` decides which.
"""

import math
import os
from collections import defaultdict
from hashlib import sha256

ONE_IN = int(os.environ.get("LOCALSGD_TEST_SHARE", 1))
COMMIT = os.environ.get("LOCALSGD_TEST_COMMIT", "")
SLOW_FOLDERS = ("devices", "frameworks")


def share_of(count, one_in=ONE_IN):
    """How many of so many cases or random examples run."""
    return math.ceil(count / one_in)


def chosen(names_by_group, commit=COMMIT, one_in=ONE_IN):
    """The names that run; every rank of a job chooses the same."""

    def place(name):
        return sha256(f"{commit} {name}".encode()).digest()

    return {
        name
        for names in names_by_group
        for name in sorted(names, key=place)[: share_of(len(names), one_in)]
    }


def in_share(items):
    """The tests of pytest that run."""
    groups = defaultdict(list)
    for item in items:
        if item.get_closest_marker("faults"):
            group = "faults"
        elif item.get_closest_marker("long") or item.path.parent.name in SLOW_FOLDERS:
            group = item.nodeid.partition("[")[0]
        else:
            group = item.nodeid
        groups[group].append(item.nodeid)
    names = chosen(groups.values())
    return [item for item in items if item.nodeid in names]
