"""Divides samples among the workers of a PyTorch program."""

from __future__ import annotations

from typing import Literal

import torch
from torch.utils.data import DataLoader

from localsgd import data
from localsgd.checks import calling_object
from localsgd.data.streams import Seed
from localsgd.torch.distributed import ProcessGroup, communicator


class ShardSampler(data.ShardSampler):
    """``localsgd.ShardSampler`` under every launcher; the ``batch_sampler`` of a ``DataLoader``.

    A loader draws a seed when a loop over it begins. If the saved job had drawn that before its
    checkpoint, the sampler takes the second draw back, so that dropout resumes bit for bit.
    """

    # The loader's generator, and its state before the draw that must be taken back.
    _before_draw: tuple[torch.Generator, torch.Tensor] | None = None

    def __init__(
        self,
        samples: int,
        batch_size: int,
        *,
        seed: Seed = 0,
        comm: ProcessGroup = None,
        shuffle: bool = True,
        remainder: Literal["keep", "drop"] = "keep",
        by_speed: bool = False,
        largest: int | None = None,
        keep_global_batch: bool = True,
    ) -> None:
        """Collective. Arguments and errors are as in ``localsgd.ShardSampler``."""
        super().__init__(
            samples,
            batch_size,
            seed=seed,
            comm=communicator(comm),
            shuffle=shuffle,
            remainder=remainder,
            by_speed=by_speed,
            largest=largest,
            keep_global_batch=keep_global_batch,
        )
        if comm is None:
            self._note_default_comm()

    def _begin_loop(self) -> None:
        # A loader with processes makes two loops: one before its draw, and one after it.
        if self._before_draw is not None:
            return
        if self._loaded == (0, 0) or self._loaded != (self.epoch, self.position):
            return
        loader = calling_object(DataLoader)
        # Persistent processes get their seed only in the first epoch.
        if loader is not None and (self.position > 0 or loader.persistent_workers):
            generator = loader.generator or torch.default_generator
            self._before_draw = generator, generator.get_state()

    def _before_first_batch(self) -> None:
        if self._before_draw is None:
            return
        generator, state = self._before_draw
        self._before_draw = None
        if generator.device.type != "cpu":
            return
        expected = torch.Generator().set_state(state)
        torch.empty((), dtype=torch.int64, device="cpu").random_(generator=expected)
        if torch.equal(expected.get_state(), generator.get_state()):
            generator.set_state(state)
