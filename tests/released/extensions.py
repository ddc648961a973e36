"""Classes that users write, as the manual of each release describes them. Never change one.

    PYTHONPATH=tests .venv-frameworks/bin/python -m released.extensions tests/released/NAME

stores the results of those that work with the imported release, unless an earlier folder has
them. Each trains on two hosts, is saved in the middle, and continues in new objects.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path

import numpy as np

import localsgd
from localsgd import Arena, ModelAverager, PostLocalSGDOptimizer, every, optim

FILE = "extensions.json"


def sgd(params):
    return optim.SGD(params, lr=0.25)


def own_schedule(params, comm):
    class Squares:
        def due(self, step):
            return round(step**0.5) ** 2 == step

        def __repr__(self):
            return "Squares()"

    return PostLocalSGDOptimizer(sgd(params), ModelAverager(Squares(), comm))


def growing():
    class Growing(localsgd.schedules.DecidingSchedule):
        rounds = 0

        def report(self, step):
            return [1.0]

        def next_period(self, step, reports):
            self.rounds += 1
            return self.rounds

        def __repr__(self):
            return "Growing()"

    return Growing


def deciding_schedule_with_own_state(params, comm):
    class Own(growing()):
        def state_dict(self):
            return {"period": self.period, "last_round": self.last_round, "rounds": self.rounds}

        def load_state_dict(self, saved):
            vars(self).update(saved)

    return PostLocalSGDOptimizer(sgd(params), ModelAverager(Own(2), comm))


def deciding_schedule_with_more_state(params, comm):
    class More(growing()):
        def state_dict(self):
            return {**super().state_dict(), "rounds": self.rounds}

    return PostLocalSGDOptimizer(sgd(params), ModelAverager(More(2), comm))


def update_of(params, comm):
    class Clipped(ModelAverager):
        def update_of(self, index, arena):
            return lambda part, mean: np.clip(mean, -0.5, 0.5, out=mean)

    return PostLocalSGDOptimizer(sgd(params), Clipped(every(2), comm))


def own_averager(params, comm):
    class Plain:
        step = 0

        def average_parameters(self, params):
            self.step += 1
            if self.step % 3 == 0:
                comm.allreduce(params[0].flat, "mean")

    return PostLocalSGDOptimizer(sgd(params), Plain())


def merge(params, comm):
    class Smooth(localsgd.averagers.MovesAverager):
        def __init__(self, schedule, comm=None, **options):
            super().__init__(schedule, comm, "smooth", **options)

        def keeps(self):
            return {"running": localsgd.store.Keep("zeros")}

        def merge(self, index, arena, kept, group, weight, label):
            weights = localsgd.averagers.weights_of_all(group, weight, label)
            moved = sum(group.gather(kept["anchor"] - arena.flat)) / len(weights)
            running = (moved + kept["running"]) / 2
            return running, {"running": running}

    return PostLocalSGDOptimizer(sgd(params), Smooth(every(2), comm))


def outer_optimizer(params, comm):
    class Heavy(localsgd.outer.OuterOptimizer):
        state_keys = ("velocity",)

        def update(self, block):
            block.state["velocity"][...] = block.state["velocity"] / 2 + block.delta
            block.mean[...] = block.anchor - block.state["velocity"] / block.round

        def __repr__(self):
            return "Heavy()"

    return PostLocalSGDOptimizer(sgd(params), ModelAverager(every(2), comm, outer=Heavy()))


def inner_optimizer(params, comm):
    class Damped(optim.Optimizer):
        state_keys = ("last",)

        def __init__(self, params, lr, gain):
            super().__init__(params, {"lr": lr, "gain": gain})

        def checked(self, group):
            return {"lr": float(group["lr"]), "gain": float(group["gain"])}

        def kept(self, group):
            return self.state_keys

        def update(self, group, block):
            block.params[...] -= group["lr"] * (block.grad + group["gain"] * block.state["last"])
            block.state["last"][...] = block.grad

    return PostLocalSGDOptimizer(Damped(params, 0.25, 0.5), ModelAverager(every(2), comm))


def codec(params, comm):
    class Eighths:
        name = "eighths"

        def encoded_bytes(self, count):
            return count

        def encode(self, values, message):
            message.view(np.int8)[...] = np.round(values * 8)

        def decode(self, message, values):
            values[...] = message.view(np.int8) / 8

    return PostLocalSGDOptimizer(sgd(params), ModelAverager(every(2), comm, compress=Eighths()))


def companion(params, comm):
    class Halving:
        words = "halving"

        def ready(self, group, weight):
            pass

        def join(self, group, weight):
            params.flat[...] /= group.size

    class With(ModelAverager):
        def average_parameters(self, params, along=()):
            return super().average_parameters(params, [*along, Halving()])

    return PostLocalSGDOptimizer(sgd(params), With(every(2), comm))


def own_rate(params, comm):
    class Falling:
        def at(self, step, initial):
            return initial / 2 ** (step // 4)

        def __repr__(self):
            return "Falling()"

    return PostLocalSGDOptimizer(sgd(params), ModelAverager(every(2), comm), rate=Falling())


def front_door(params, comm):
    class Lookahead(localsgd.methods.FrontDoor):
        def __init__(self, inner, period, **options):
            recipe = localsgd.methods.periodic(period, lambda: localsgd.outer.SGD(0.5))
            super().__init__(inner, recipe, **options)

    return Lookahead(sgd(params), 2, comm=comm)


def train(make, comm):
    params = Arena({"w": np.zeros(4)}, comm)
    training = make(params, comm)
    for step in range(1, 15):
        params.grad.flat[:] = params.flat - np.arange(4) * (comm.rank + 1) + step % 3
        training.step()
        if step == 7:
            saved, values = training.state_dict(), params.flat.copy()
            params = Arena({"w": np.zeros(4)}, comm)
            training = make(params, comm)
            params.flat[:] = values
            training.load_state_dict(saved)
    return params.flat.tolist()


def resized_state():
    """A part of a checkpoint with its own rule for another number of ranks."""

    class Count:
        def __init__(self, value):
            self.value = value

        def state_dict(self):
            return {"value": self.value}

        def load_state_dict(self, saved):
            self.value = saved["value"]

        def resized_state(self, saved):
            return {"value": saved.total(lambda rank, state: state["value"])}

    def work(comm, folder):
        count = Count(comm.rank + 1)
        saves = localsgd.Checkpoints(folder, {"count": count}, comm, when=every(1))
        if saves.load() is None:
            saves.save(1)
        saves.close()
        return count.value

    with tempfile.TemporaryDirectory() as folder:
        return [localsgd.run_threads(size, work, folder) for size in (3, 2)]


TRAININGS = {
    make.__name__: make
    for make in (
        *(own_schedule, deciding_schedule_with_own_state, deciding_schedule_with_more_state),
        *(update_of, own_averager, merge, outer_optimizer, inner_optimizer, codec, companion),
        *(own_rate, front_door),
    )
}
NAMES = [*TRAININGS, "resized_state"]


def result_of(name):
    if name not in TRAININGS:
        return resized_state()
    return localsgd.run_threads(2, lambda comm: train(TRAININGS[name], comm), hosts="1+1")


def stored():
    """The release, name and result of all stored extensions."""
    return [
        (path.parent.name, name, result)
        for path in sorted(Path(__file__).parent.glob(f"*/{FILE}"))
        for name, result in json.loads(path.read_text()).items()
    ]


def write(folder):
    known, lines = {name for _, name, _ in stored()}, []
    for name in [name for name in NAMES if name not in known]:
        try:
            result = result_of(name)
        except (AttributeError, TypeError, ValueError) as error:
            print(f"{FILE} is without {name}: {error}")
        else:
            lines.append(f'"{name}": {json.dumps(result)}')
    (folder / FILE).write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
