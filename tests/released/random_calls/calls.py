"""What a program may do next. All ranks make the same call, and its result is compared."""

from __future__ import annotations

import copy
import gc
import json
import pickle

import numpy as np

import localsgd
from released.random_calls import parts


def start(program):
    program.build()
    if not program.is_wrapped and program.recipe.options:
        begin(program)


def begin(program):
    program.averager.begin(program.model.params())


def steps(program):
    for _ in range(program.random.randint(1, 5)):
        program.step()


def many_steps(program):
    """Goes beyond the first steps, which have more checks."""
    for _ in range(110 if program.recipe.shapes in ("one", "small") else 1):
        program.step()


def flush(program):
    args = [] if program.is_wrapped else [program.model.params()]
    return program.training.flush(*args)


def mean_of(program):
    return program.averager.mean_of(program.model.params())


def average_once(program):
    localsgd.average_parameters(program.model.params(), program.comm)


def ask(program):
    averager = program.averager
    names = ("period", "begun", "has_started", "left_out", "samples_of_step", "keeps_arrays")
    return {
        **{name: getattr(averager, name) for name in names},
        "is_due": averager.is_due(),
        "has_samples": averager.has_samples(program.comm),
        "repr": repr(program.training),
    }


def restart(program):
    if program.is_wrapped:
        program.training.restart()
    else:
        program.averager.reset()
        begin(program)


# States and copies


def save(program):
    state = program.training.state_dict()
    program.saved = pickle.dumps(state)
    return state


def go_back(program):
    if program.saved is not None:
        program.training.load_state_dict(pickle.loads(program.saved))
        if not program.is_wrapped:
            begin(program)


def resume(program):
    save(program)
    program.build()
    gc.collect()
    go_back(program)


def deep_copy(program):
    objects = (program.model, program.originals, program.training, program.seen)
    program.model, program.originals, program.training, program.seen = copy.deepcopy(objects)
    gc.collect()


def shallow_copy(program):
    # A copy shares its parts with the original, which must stay alive.
    program.originals.append(program.training)
    program.training = copy.copy(program.training)


def pickle_training(program):
    """Only says whether it works, since the error names whichever part comes first."""
    try:
        pickle.dumps(program.training)
    except (TypeError, AttributeError, pickle.PicklingError):
        return False
    return True


# Setters


def set_step(program):
    program.averager.step = program.random.randrange(12)
    if program.random.random() < 0.5:
        program.averager.start_period()


def set_schedule(program):
    make = program.random.choice(list(parts.SCHEDULES.values()))
    owner = program.training if program.recipe.caller == "LocalSGD" else program.averager
    owner.schedule = make(program.random.randint(1, 4), 0)


def set_period(program):
    schedule = program.averager.schedule
    owner = schedule if isinstance(schedule, parts.Adjustable) else program.averager
    owner.period = program.random.randint(1, 4)


def set_warmup(program):
    program.averager.warmup_steps = program.averager.step + 2


def set_participation(program):
    program.averager.participation = program.random.choice([None, localsgd.Participation(0.5)])


def set_rate(program):
    program.training.rate = program.random.choice([None, localsgd.lr.linear(30, 1.0, 0.5)])


def set_lr(program):
    program.training.param_groups[0]["lr"] = program.random.choice([0.0, 0.25, 0.5, -1.0])


def set_averager(program):
    program.training.averager = localsgd.PeriodicModelAverager(3, comm=program.comm)
    gc.collect()


def set_gradient_stage(program):
    stage = localsgd.GradientStage("host", program.comm)
    program.training.gradients = program.random.choice([None, stage])


# Features that are turned on and off


def toggle_samples(program):
    program.records_samples = not program.records_samples


def toggle_sampler(program):
    if program.sampler is None:
        batch_size = 2 + program.comm.rank * program.random.choice([0, 1, 1])
        program.sampler = localsgd.ShardSampler(9999, batch_size, seed=0, comm=program.comm)
    else:
        program.sampler = None
        gc.collect()


def add_observer(program):
    program.averager.observers.append(parts.Observer(program.seen))


def set_observers(program):
    if program.telemetry is None:
        program.averager.observers = [parts.Observer(program.seen)] * program.random.randrange(2)


def toggle_telemetry(program):
    folder = program.folder
    if program.telemetry is None:
        spread = program.random.choice([None, localsgd.every(2)])
        training = program.training
        program.telemetry = localsgd.Telemetry(folder, training, spread=spread, progress=False)
        return None
    program.telemetry.close()
    program.telemetry = None
    (path,) = folder.glob(f"*{program.comm.rank}.jsonl")
    lines = map(json.loads, path.read_text().splitlines())
    return [f"{line['kind']} {line.get('step')}" for line in lines]


# Other steps of a wrapper


def skip_step(program):
    if program.random.choice([True, program.comm.rank == 0]):
        program.training.skip_step()
    else:
        program.step()


def step_with_arguments(program):
    if not program.model.arenas:
        return program.training.step(scale=0.5)
    count = program.random.choice([1, 2])
    return program.training.step(program.model.set_gradients, micro_batches=count)


def uneven(program):
    with program.training.uneven():
        for _ in range(2 * program.comm.rank + 1):
            program.step()


def freeze(program):
    names = program.training.param_groups[0]["params"]
    if len(names) > 1:
        names.pop()


# Changes of the arrays


def _some_array(program):
    key = program.random.choice(list(program.model.arrays))
    return key, program.model.arrays[key]


def stride(program):
    key, array = _some_array(program)
    spaced = np.stack([array, array], axis=-1)[..., 0]
    strided = program.random.choice([spaced, array.copy(order="F"), array.copy()])
    if program.random.choice([True, program.comm.rank == 0]):
        program.set_array(key, strided)


def change_model(program):
    key, array = _some_array(program)
    change = program.random.choice(["tie", "add", "remove", "reshape", "set shape", "cast"])
    program.seen.append(change)
    if change == "tie":
        program.set_array("tied", program.random.choice([array, array.T]))
    elif change == "add":
        program.set_array("added", np.ones(3))
    elif change == "remove" and len(program.model.arrays) > 1:
        program.set_array(key, None)
    elif change == "reshape":
        program.set_array(key, array.reshape(-1, 1))
    elif change == "set shape":
        array.shape = (1, *array.shape)
    elif change == "cast":
        program.set_array(key, array.astype(np.float64))
    try:
        steps(program)
    except ValueError:
        restart(program)
        raise


def _call_with_fault(program):
    """A call, and whether this rank has the fault: a single one only if all ranks will meet."""
    call = program.random.choice([type(program).step] * 4 + [flush, average_once, mean_of])
    all_meet = call is not type(program).step or program.averager.next_group() is program.comm
    rank = program.random.randrange(program.comm.size)
    program.seen.append(call.__name__)
    return call, program.random.random() < 0.3 or not all_meet or program.comm.rank == rank


def not_a_number(program):
    key, _ = _some_array(program)
    call, is_faulty = _call_with_fault(program)
    if is_faulty:
        program.model.arrays[key].flat[-1:] = np.nan
    try:
        return call(program)
    finally:
        program.seen.append(copy.deepcopy(program.model.arrays))
        for array in program.model.arrays.values():
            array[np.isnan(array)] = 0.5


def invalid_array(program):
    key, array = _some_array(program)
    call, is_faulty = _call_with_fault(program)
    faults = {"read-only": array, "float": 1.0, "shape": np.ones(17, array.dtype)}
    fault = program.random.choice(list(faults))
    program.seen.append(fault)
    if is_faulty:
        array.flags.writeable = fault != "read-only"
        program.set_array(key, faults[fault])
    try:
        return call(program)
    finally:
        array.flags.writeable = True
        program.set_array(key, array)


def sequence(program):
    """Draws the calls. It uses only a few kinds, so that most features stay off."""
    kinds = [flush, mean_of, average_once, ask, restart, begin, not_a_number, not_a_number]
    kinds += [save, go_back, resume, deep_copy, shallow_copy, pickle_training]
    kinds += [set_step, set_schedule, set_period, set_warmup, set_participation]
    kinds += [toggle_samples, toggle_sampler, add_observer, set_observers, toggle_telemetry]
    if not program.model.arenas:
        kinds += [stride, change_model, invalid_array] * 2
    if program.is_wrapped:
        kinds += [set_rate, set_lr, set_averager, step_with_arguments]
    # The steps of the subclass have a collective, so every rank must take them.
    if program.recipe.caller in ("wrapper", "LocalSGD"):
        kinds += [skip_step, uneven]
    if program.is_wrapped and program.model.arenas:
        kinds += [set_gradient_stage, freeze]
    random = program.random
    chosen = [steps] * 5 + [save, *random.sample(kinds, 5)]
    first = [many_steps] if random.random() < 0.05 else []
    return [start, *first, *random.choices(chosen, k=20), save, flush]
