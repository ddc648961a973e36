"""Gives the workers of transformers' ``Trainer`` unequal shares of each step's samples.

A step has the samples that a single process with the global batch would have. Each worker takes a
stretch of them, in as many batches as it accumulates.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import cycle, islice
from typing import Any

from accelerate.data_loader import SeedableRandomSampler
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from localsgd.comm import Communicator
from localsgd.data.balancer import Balancer, first_shares
from localsgd.data.feed import Batches, own_feed
from localsgd.data.shares import divide, scaled_to

# The arguments that may then differ between workers.
MAY_DIFFER = ("per_device_train_batch_size", "gradient_accumulation_steps")
_OF_LOADER = (
    *("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn", "generator"),
    *("multiprocessing_context", "prefetch_factor", "persistent_workers"),
)


def shares_of(
    args: Any, comm: Communicator, *, by_speed: bool, largest: int | None
) -> Shares | None:
    """The shares that the workers' arguments ask for; None if they are equal. Collective."""
    found = comm.collect([_sizes_in(args), largest], label="the batch sizes of training")
    sizes, limits = zip(*found, strict=True)
    if by_speed and comm.size > 1:
        return Shares(comm, sizes, limits)
    return None if all(it == sizes[0] for it in sizes) else Shares(comm, sizes, None)


def _sizes_in(args: Any) -> list[int]:
    return [args.train_batch_size, args.gradient_accumulation_steps]


class Shares:
    """The batch sampler of one training, which also follows the trainer's steps.

    Attributes:
        sampler: gives the order of an epoch, equal on all workers; None until there is a loader.
        batch_size: this worker's, from its arguments.
        total: the samples of all workers in a full step.
        samples: this worker's samples in the current step.
        factor: their ratio to the mean of all workers.
    """

    def __init__(
        self,
        comm: Communicator,
        sizes: Sequence[Sequence[int]],
        largest: Sequence[int | None] | None,
    ) -> None:
        """Collective.

        Args:
            sizes: the batch size and the accumulation of every worker.
            largest: their limits for a batch, if shares follow their speeds; otherwise None.
        """
        self._rank, self._sizes = comm.rank, sizes
        self.batch_size, self._accumulation = sizes[comm.rank]
        self._least = [accumulation for _, accumulation in sizes]
        self._given = [size * accumulation for size, accumulation in sizes]
        self.total, self._batches = sum(self._given), Batches(is_unequal=True)
        self._balancer: Balancer | None = None
        if largest is not None:
            if self.total == sum(self._least):
                raise ValueError(
                    "by_speed=True changes the size of batches, so per_device_train_batch_size "
                    "must be above 1 on a worker: raise it, or give the slower workers fewer "
                    "gradient_accumulation_steps instead"
                )
            pairs = zip(largest, self._least, strict=True)
            most = [(limit or self.total) * accumulation for limit, accumulation in pairs]
            self._given = first_shares(self._given, self._least, most)
            self._balancer = Balancer(comm, self._given, self._least, most)
        self.sampler: Any = None
        self.samples, self.factor, self._drops = 0, 1.0, False
        # The current epoch's iterator, and its next step.
        self._epoch: object = None
        self._step = 0
        # The epochs that have begun, and the steps that the loader reads ahead.
        self._epochs = self._ahead = 0
        self._coming: Iterator[int] = iter(())

    def refuse(self, reason: str) -> ValueError:
        """The error for a trainer whose samples cannot be divided unequally."""
        if self._balancer is not None:
            return ValueError(f"by_speed=True does not work {reason}")
        return ValueError(
            f"{' and '.join(MAY_DIFFER)} must be equal on every rank {reason}, got "
            f"{[tuple(it) for it in self._sizes]}"
        )

    def loader_like(self, loader: Any, args: Any) -> Any:
        """A loader with this worker's shares of the samples of a trainer's loader."""
        order = type(loader.sampler)
        if type(loader.batch_sampler) is not BatchSampler or order not in (
            RandomSampler,
            SequentialSampler,
        ):
            raise self.refuse("unless train_dataset has a length and the trainer's usual sampler")
        if args.auto_find_batch_size or _sizes_in(args) != [*self._sizes[self._rank]]:
            raise self.refuse("with auto_find_batch_size or a search for them")
        self.sampler, self._drops = loader.sampler, loader.drop_last
        if order is RandomSampler:
            seed = args.seed if args.data_seed is None else args.data_seed
            self.sampler = SeedableRandomSampler(
                loader.sampler.data_source,
                loader.sampler.replacement,
                len(loader.sampler),
                data_seed=seed,
            )
        # accelerate holds one more batch back.
        batches = loader.num_workers * (loader.prefetch_factor or 0) + 1
        self._ahead = -(-batches // self._accumulation)
        options = {name: getattr(loader, name) for name in _OF_LOADER}
        return DataLoader(loader.dataset, batch_sampler=self, **options)

    def __len__(self) -> int:
        last = self._steps - 1
        return last * self._accumulation + len(self._batch_sizes(last)) if self._steps else 0

    def __iter__(self) -> Iterator[list[int]]:
        order = cycle([*self.sampler])
        for step in range(self._steps):
            shares = self._shares(step)
            own = iter([*islice(order, sum(shares))][sum(shares[: self._rank]) :])
            for size in self._batch_sizes(step):
                yield [*islice(own, size)]

    def begin_step(self, epoch: object, steps_before: int) -> None:
        """Call it before the trainer takes the batches of a step from an epoch's iterator.

        Args:
            steps_before: the steps that a resumed training skips.
        """
        if epoch is not self._epoch:
            self._step = steps_before % max(1, self._steps) if self._epoch is None else 0
            self._epoch, self._epochs = epoch, self._epochs + 1
        step, self._step = self._step, self._step + 1
        if step < self._steps:
            shares = self._shares(step)
            self.samples = shares[self._rank]
            self.factor = self.samples * len(shares) / sum(shares)
            self._coming = iter(self._batch_sizes(step))
            self._batches.give(self.samples)
            if self._balancer is not None:
                self._balancer.time_batch(self.samples)
                self._balancer.count_batch(self._ahead, lambda n: (self._epochs, step + n))

    @property
    def part_of_epoch(self) -> float:
        """The part of the epoch's steps that have begun."""
        return self._step / self._steps

    def next_divisor(self) -> float:
        """The number that turns the next batch's mean loss into its part of the step's mean."""
        return self.samples / next(self._coming, self.samples)

    def close(self) -> None:
        """Call it when the training ends."""
        self._epoch = None
        self._batches.forget()
        own_feed().source = None

    @property
    def _steps(self) -> int:
        full, rest = divmod(len(self.sampler), self.total)
        return full + (rest > 0 and not self._drops)

    def _shares(self, step: int) -> list[int]:
        """The samples of every worker in a step of the epoch."""
        shares, later = self._given, self._steps - 1 - step
        if self._balancer is not None:
            shares = self._balancer.shares_at((self._epochs, step))
        rest = len(self.sampler) - (self._steps - 1) * self.total
        if later > 1 or rest >= self.total:
            return shares
        # Each worker needs a sample in the last step. If the step before it cannot spare any, the
        # first ones of the epoch come again, as under DDP.
        lacking = max(0, len(shares) - rest)
        if not later:
            # By the first shares, since the length of the loader depends on them.
            return scaled_to(rest + lacking, self._given)
        if lacking and self.total - lacking >= sum(self._least):
            return divide(self.total - lacking, shares, self._least, shares)
        return shares

    def _batch_sizes(self, step: int) -> list[int]:
        """Those of this worker in a step; only the last step may have fewer batches."""
        share, count = self._shares(step)[self._rank], self._accumulation
        if step == self._steps - 1 and len(self.sampler) < self._steps * self.total:
            count = -(-share * count // self._given[self._rank])
        return [(share + index) // count for index in range(count)]
