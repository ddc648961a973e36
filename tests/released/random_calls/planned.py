"""Sequences that change arrays, schedules and features between planned rounds.

Most trainings here take a plain mean of one dtype on one host, and before each change they take
enough steps for an averager to plan its rounds again.
"""

from __future__ import annotations

import gc
import weakref
from dataclasses import replace

import numpy as np

import localsgd
from released.random_calls import calls, parts
from released.random_calls.program import Model, Recipe

LAYOUTS = ["2", "2", "3", "2", "4", "1", "2", "2+2"]


class Tagged(np.ndarray):
    pass


def recipe(random):
    return replace(
        Recipe.draw(random),
        shapes=random.choices(["one", "small", "odd", "medium", "large"], [4, 12, 4, 4, 1])[0],
        dtypes=random.choice(["float32", "float64"]),
        averager=random.choice([*["periodic", "hierarchical"] * 2, "every", "synchronous"]),
        period=random.choice([1, 2, 2, 3]),
        mixin=random.choice([*[None] * 8, "CountingCalls"]),
        options=random.choice([*[[]] * 8, ["no guard"], ["outer"], ["bfloat16"]]),
        wrapper_options=random.choice([[], [], ["rate"]]),
    )


def rounds(program):
    """Two rounds of each level, and often a part of the next period."""
    period = program.recipe.period
    for _ in range(4 * period + program.random.randrange(2 * period)):
        program.step()


def before_round(program):
    """Stops before a round, so that the next change meets it."""
    rounds(program)
    for _ in range(8):
        if program.averager.is_due():
            break
        program.step()


def ask_traffic(program):
    """Not ``control``, which has the messages that share staging blocks whenever these grow."""
    names = ("calls", "host_read", "host_written", "sent", "received")
    return {name: getattr(program.averager.traffic, name) for name in names}


def step_back(program):
    program.averager.step = max(0, program.averager.step - program.random.randint(1, 3))


def step_ahead(program):
    program.averager.step += program.random.randint(1, 3)


def set_fixed_schedule(program):
    owner = program.training if program.recipe.caller == "LocalSGD" else program.averager
    warmup = program.random.choice([0, program.averager.step + 2])
    owner.schedule = localsgd.every(program.random.randint(1, 3), warmup_steps=warmup)


def replace_method(program):
    """On the averager itself, or takes the replacement away again."""
    averager = program.averager
    methods = {
        "update_of": parts.Shrinking().update_of,
        "group_due": lambda step, comm=program.comm: None if step % 3 else comm,
    }
    name = program.random.choice(list(methods))
    if name in vars(averager):
        delattr(averager, name)
    else:
        setattr(averager, name, methods[name])


def record_once(program):
    """Equal samples, none at all, or only on one rank."""
    rank = program.comm.rank
    count = program.random.choice([3, 0, 5 * rank, None if rank else 2])
    if count is not None:
        program.averager.record_samples(count)


def grow_staging(program):
    values = np.full(program.random.choice([70_001, 600_001]), float(program.comm.rank))
    program.comm.allreduce(values, "mean")
    return values


def evict_plans(program):
    for count in range(40):
        program.comm.allreduce(np.ones(count), "mean")


def subclass_array(program):
    key = program.random.choice(list(program.model.arrays))
    if program.random.choice([True, program.comm.rank == 0]):
        program.set_array(key, program.model.arrays[key].view(Tagged))


def rename_array(program):
    """It also moves to the end, and in the sorted order."""
    key = program.random.choice(list(program.model.arrays))
    array = program.model.arrays.pop(key)
    program.set_array(program.random.choice([key, f"a{key}"]), array)


def overlap_arrays(program):
    """Two arrays keep their shapes, but begin at the same address for some steps."""
    arrays = dict(program.model.arrays)
    memory = np.ones(max(array.size for array in arrays.values()), program.recipe.dtypes)
    for key in list(arrays)[:2]:
        program.set_array(key, memory[: arrays[key].size].reshape(arrays[key].shape))
    try:
        rounds(program)
    finally:
        for key, array in arrays.items():
            program.set_array(key, array)


def pass_other_params(program):
    values = np.full(3, float(program.comm.rank))
    arena = localsgd.Arena([values], program.comm)
    params = program.random.choice([[], [values], values, {"w": values}, arena, [arena]])
    return program.averager.average_parameters(params), values, arena.flat.copy()


def new_model(program):
    """Also says whether the old arenas are freed."""
    references = [weakref.ref(arena) for arena in program.model.arenas]
    program.model = Model(program.recipe, program.comm)
    gc.collect()
    return [reference() is None for reference in references]


def step_with_buffers(program):
    buffers = localsgd.Buffers({"mean": np.full(2, float(program.comm.rank))}, comm=program.comm)
    return program.averager.average_parameters(program.model.params(), [buffers]), buffers["mean"]


def close_group(program):
    program.comm.close()
    rounds(program)


def sequence(program):
    """Draws changes of a few kinds, with rounds before each."""
    kinds = [calls.flush, calls.mean_of, calls.average_once, calls.restart, calls.not_a_number]
    kinds += [calls.go_back, calls.resume, calls.deep_copy, calls.shallow_copy]
    kinds += [calls.set_step, calls.set_schedule, calls.set_warmup, calls.set_participation]
    kinds += [calls.toggle_samples, calls.toggle_sampler, calls.set_observers]
    kinds += [calls.toggle_telemetry, calls.not_a_number, step_back, step_ahead]
    kinds += [set_fixed_schedule, replace_method, record_once, grow_staging, evict_plans]
    if not program.model.arenas:
        kinds += [calls.stride, calls.change_model, calls.invalid_array] * 2
        kinds += [subclass_array, rename_array, overlap_arrays]
    if not program.is_wrapped:
        kinds += [pass_other_params, new_model, step_with_buffers] * 2
    if program.is_wrapped:
        kinds += [calls.set_rate, calls.set_averager]
    if program.recipe.caller in ("wrapper", "LocalSGD"):
        kinds += [calls.skip_step, calls.uneven]
    if program.is_wrapped and program.model.arenas:
        kinds += [calls.set_gradient_stage, calls.freeze]
    random = program.random
    chosen = [calls.start, rounds, calls.save]
    for change in random.choices(random.sample(kinds, 4), k=6):
        chosen += [random.choice([rounds, before_round]), change]
    last = [close_group] if random.random() < 0.1 else []
    return [*chosen, rounds, ask_traffic, calls.save, calls.flush, *last]
