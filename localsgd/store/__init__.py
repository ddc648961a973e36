"""State that averagers keep between rounds, such as outer momentum: how it is saved and loaded.

An averager only declares its arrays and numbers, as ``Keep`` and ``Value``. This package allocates,
saves, loads and checks them, restores them after a failed round or change of parameters, and adapts
them if parameters or workers change. ``place=`` of a ``Keep`` lets each rank store only a part of
an array; the end of ``places.py`` lists the choices.

These arrays have the layout of the trained parameters. In numpy the program defines that layout and
the state lists what is frozen; a state saved with another order is refused. In PyTorch it depends
on what was frozen when, so ``torch/model/arrangement.py`` saves and restores it.
"""

from localsgd.store.arrays import Flat, Keep, Pool
from localsgd.store.entries import (
    Entries,
    Value,
    count,
    each_entry,
    resized_state,
    state_of,
)
from localsgd.store.kept import ANEW, Form, Group, Kept
from localsgd.store.lending import Lendable
from localsgd.store.migrations import current_entry, current_state, frozen_in
from localsgd.store.owners import Owner, weakly
from localsgd.store.parameters import Parameter, Parameters, Places
from localsgd.store.places import OF_HOST, OF_OWNER, SAME_ON_HOSTS, SHARD
from localsgd.store.tree import flattened, restored

__all__ = [
    "ANEW",
    "OF_HOST",
    "OF_OWNER",
    "SAME_ON_HOSTS",
    "SHARD",
    "Entries",
    "Flat",
    "Form",
    "Group",
    "Keep",
    "Kept",
    "Lendable",
    "Owner",
    "Parameter",
    "Parameters",
    "Places",
    "Pool",
    "Value",
    "count",
    "current_entry",
    "current_state",
    "each_entry",
    "flattened",
    "frozen_in",
    "resized_state",
    "restored",
    "state_of",
    "weakly",
]
