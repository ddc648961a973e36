"""The classes that a program brings: optimizer, schedules, averagers, wrapper and observer."""

from __future__ import annotations

from copy import deepcopy

import localsgd


class OwnOptimizer:
    def __init__(self, model):
        self.model = model
        self.param_groups = [{"params": model.params(), "lr": 0.125}]
        self.steps = 0

    def step(self, scale=1.0):
        (group,) = self.param_groups
        self.model.descend(scale * group["lr"])
        group["params"] = self.model.params()
        self.steps += 1
        return self.steps

    def state_dict(self):
        return {"step": self.steps}

    def load_state_dict(self, state):
        self.steps = state["step"]


class Adjustable:
    """A schedule whose period the program changes, without telling the averager."""

    def __init__(self, period):
        self.period = period

    def due(self, step):
        return step % self.period == 0

    def __repr__(self):
        return f"{type(self).__name__}({self.period})"


class Growing(Adjustable):
    """A schedule that learns of its rounds by being asked, so it must not be asked ahead."""

    last = 0

    def due(self, step):
        if step >= self.last + self.period:
            self.last = step
            self.period = self.period % 4 + 1
        return step == self.last


class Clock:
    """Moves on by a second whenever it is read."""

    now = 0.0

    def __call__(self):
        self.now += 1.0
        return self.now


SCHEDULES = {
    "every": lambda period, warmup: localsgd.every(period, warmup_steps=warmup),
    "synchronous": lambda period, warmup: localsgd.every(period, synchronous_steps=warmup),
    "aligned": localsgd.aligned,
    "when": lambda period, warmup: localsgd.when(lambda step: step % 5 < period - 1, warmup),
    "adjustable": lambda period, _: Adjustable(period),
    "growing": lambda period, _: Growing(period),
    "timed": lambda period, _: localsgd.Timed(float(period), clock=Clock()),
    "adacomm": lambda period, _: localsgd.AdaComm(period, 0, clock=lambda: 0.0),
}


class Shrinking:
    def update_of(self, index, arena):
        def update(part, mean):
            mean *= 0.5

        return update


class Mixing:
    mix = 0.25


class Skipping:
    def group_due(self, step):
        return None if step % 3 == 0 else super().group_due(step)


class CountingCalls:
    calls = 0

    def average_parameters(self, params, *along):
        self.calls += 1
        return super().average_parameters(params, *along)

    def state_dict(self):
        return {**super().state_dict(), "calls": self.calls}

    def load_state_dict(self, state):
        state = deepcopy(state)
        self.calls = state.pop("calls", 0)
        super().load_state_dict(state)


class Flushing:
    """For a wrapper."""

    def step(self, *args, **kwargs):
        result = super().step(*args, **kwargs)
        if self.steps % 7 == 0:
            self.flush()
        return result


AVERAGER_MIXINS = {kind.__name__: kind for kind in (Shrinking, Mixing, Skipping, CountingCalls)}


class Observer:
    def __init__(self, seen):
        self.seen = seen

    def before(self, arenas, group, kind, step):
        values = [arena.read().copy() for arena in arenas]
        self.seen.append([f"before {kind} {step} of {group.size}", values])

    def after(self, arenas, held):
        self.seen.append(f"after {held.kind} {held.step} of {held.group.size}, {held.equal}")
