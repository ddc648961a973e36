"""Runs the sequences on the imported version, and writes what happens to the current folder.

Its arguments are "threads" or "mpi", the first seed, and the end of the seeds.
"""

from __future__ import annotations

import gc
import json
import re
import sys
import threading
import warnings
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from random import Random

import numpy as np

import localsgd
from released.random_calls import FIRST_PLANNED_SEED, calls, planned
from released.random_calls.program import Program, Recipe

LAYOUTS = ["1", "2", "2", "2", "1+1", "1+1", "3", "2+1", "1+1+1", "4", "2+2", "1+3"]
DEADLINE_S = 30
_thread = threading.local()


def described(path, value):
    """Yields the path and a text for each leaf of a tree."""
    if isinstance(value, Mapping | list | tuple) and value:
        for key, entry in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from described(f"{path}/{key}", entry)
    elif isinstance(value, np.ndarray):
        yield path, f"{value.dtype.str}{value.shape} with checksum {zlib.crc32(value.tobytes())}"
    else:
        yield path, re.sub(r"0x[0-9a-f]+", "0x", repr(value))


def _note_warning(message, category, filename, *_):
    place = "the program" if Path(filename).parent == Path(__file__).parent else "the library"
    text = f"{category.__name__} in {place}: {message}"
    counts = getattr(_thread, "warnings", {})
    counts[text] = counts.get(text, 0) + 1


def outcome(call, program):
    """Makes a call, and describes all that the program can see afterwards."""
    _thread.warnings = {}
    facts = {"call": call.__name__}
    try:
        facts["result"] = call(program)
    except Exception as error:
        facts["error"] = f"{type(error).__name__}: {error}"
    facts |= {f"warning {text}": count for text, count in _thread.warnings.items()}
    facts |= {"seen": program.seen, "weights": program.model.arrays}
    if program.training is not None:
        facts |= {"step": program.averager.step, "rounds": program.averager.rounds}
    texts = dict(described("", facts))
    program.seen.clear()
    return texts


def run(world, seed):
    """This rank's outcomes of one sequence, after a description of the training."""
    random = Random(seed)
    is_planned = seed >= FIRST_PLANNED_SEED
    recipe = planned.recipe(random) if is_planned else Recipe.draw(random)
    comm = world.split(0)
    program = Program(recipe, comm, random, Path(f"telemetry-{seed}"))
    outcomes = [{"/call": f"{recipe} on hosts {comm.topology}"}]
    sequence = planned.sequence(program) if is_planned else calls.sequence(program)
    for index, call in enumerate(sequence):
        # An error may have kept a rank from drawing.
        random.seed(f"{seed} {index}")
        facts = outcome(call, program)
        outcomes.append(facts)
        has_waited = bool(re.match(r".Rank(Silent|Failure)", facts.get("/error", "")))
        own = None if has_waited else f"{facts.get('/step')} {'/error' in facts}"
        progress = [None]
        with suppress(localsgd.RankFailure):
            progress = world.collect(own)
        if None in progress:
            # Only some ranks had an error. The messages of the others depend on timing.
            outcomes[-1] = {"/call": facts["/call"], "/error": "the ranks waited for each other"}
            break
        if program.training is None or len(set(progress)) > 1:
            break
    if program.telemetry is not None:
        outcomes.append(outcome(calls.toggle_telemetry, program))
    Path(f"{seed}-{world.rank}.json").write_text(json.dumps(outcomes))
    comm.close()


def main(backend, first, end):
    warnings.simplefilter("always")
    warnings.showwarning = _note_warning
    for seed in range(int(first), int(end)):
        # Samplers and averagers find each other while they live. Freezing makes collections cheap.
        gc.collect()
        gc.freeze()
        if backend == "mpi":
            run(localsgd.world(deadline_s=DEADLINE_S), seed)
        else:
            layouts = planned.LAYOUTS if seed >= FIRST_PLANNED_SEED else LAYOUTS
            hosts = layouts[seed % len(layouts)]
            size = sum(map(int, hosts.split("+")))
            localsgd.run_threads(size, run, seed, hosts=hosts, deadline_s=DEADLINE_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
