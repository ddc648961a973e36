"""Trains with the real ``AutoSGD`` on a simulated clock, with invented times for steps and link."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from localsgd import Arena, AutoSGD, optim
from localsgd.simulate import Link, simulate
from localsgd.tuning.efficiency import efficiency
from localsgd.tuning.setting import Setting


class Run(NamedTuple):
    """The setting of each step, and when the step ended on the slowest rank."""

    settings: list[Setting]
    ends_s: np.ndarray
    hosts: int

    @property
    def kind(self):
        """That of the last setting."""
        return "local" if self.settings[-1].period else self.settings[-1].bits

    @property
    def switches(self):
        """The steps after which the setting has changed."""
        pairs = enumerate(pairwise(self.settings), 1)
        return [step for step, (before, after) in pairs if before != after]

    @property
    def cost(self):
        """The seconds for the progress of one step of DDP."""
        return self.ends_s[-1] / sum(efficiency(setting, self.hosts) for setting in self.settings)


@dataclass
class Job:
    """A training with one rank on each host.

    Attributes:
        seconds: what each step computes, with a row for each rank.
        exact_s: the time of an exact average.
        slowdown: gets a step and its setting, and returns how many times slower the link is then.
    """

    seconds: np.ndarray
    exact_s: float
    slowdown: Callable[[int, Setting], float] = lambda step, setting: 1.0
    latency_s: float = 2e-4
    shapes: tuple[tuple[int, ...], ...] = ((128, 128),)

    def run(self, synchronous=False, **options):
        hosts, steps = self.seconds.shape
        bandwidth = 64 * sum(map(np.prod, self.shapes)) * (1 - 1 / hosts) / self.exact_s
        link = Link("wan", float(bandwidth), self.latency_s)

        def work(comm):
            arrays = {f"w{i}": np.zeros(shape, np.float32) for i, shape in enumerate(self.shapes)}
            params = Arena(arrays, comm)
            optimizer = AutoSGD(optim.Adam(params, lr=1e-3), synchronous=synchronous, **options)
            random = np.random.default_rng(comm.rank)
            settings = []
            ends_s = []
            for step in range(steps):
                settings.append(optimizer.setting)
                if comm.rank == 0:
                    vars(link)["bandwidth_bit_s"] = bandwidth / self.slowdown(step, settings[-1])
                params.grad.flat[:] = random.standard_normal(params.flat.size, np.float32)
                optimizer.step()
                ends_s.append(comm.computed())
            return settings, ends_s

        delays = {(rank, step + 1): float(s) for (rank, step), s in np.ndenumerate(self.seconds)}
        job = simulate(work, workers=hosts, network=[link], step_time_s=0.0, stragglers=delays)
        settings, ends_s = zip(*job.results, strict=True)
        return Run(settings[0], np.max(ends_s, axis=0), hosts)

    def best_fixed_cost(self, periods=(8,)):
        """That of the best fixed setting; local steps must be a tenth better than gradients."""
        costs = [self._cost_of_gradients(Setting(bits=bits)) for bits in (None, 4, 2)]
        for period in periods:
            rounds = Setting(period, 2, delay=period // 4, direct=len(self.seconds) <= 3)
            costs.append(self.run(settings={0: rounds.options()}).cost / 0.9)
        return min(costs)

    def _cost_of_gradients(self, setting):
        """Each step waits for the slowest rank, and then for the link."""
        hosts, steps = self.seconds.shape
        idle = replace(self, seconds=np.zeros((hosts, 4)), slowdown=Job.slowdown)
        wait_s = np.diff(idle.run(settings={0: setting.options()}).ends_s).min()
        wait_s *= np.mean([self.slowdown(step, setting) for step in range(steps)])
        return (self.seconds.max(0).mean() + wait_s) / efficiency(setting, hosts)


def alike(seconds, hosts=2):
    return np.tile(np.array(seconds, float), (hosts, 1))


def sorted_by_length(steps, group, hosts=2, seed=0):
    """Steps of 1 s on average that get shorter within each group, as with ``group_by_length``."""
    shape = steps // group, 8 * hosts * group
    lengths = np.random.default_rng(seed).lognormal(5, 0.7, shape).clip(16, 1024)
    padded = 40 + np.sort(lengths)[:, ::-1].reshape(-1, hosts, 8).max(2).T
    return padded / padded.mean()
