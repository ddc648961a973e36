"""Local SGD with accelerate's ``Accelerator``.

accelerate does not see a distributed job, so it does not wrap the model in DDP. But it gets the
rank and the number of workers, so it divides data, steps schedulers and prints as in a distributed
job. Workers communicate through localsgd.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeAlias

import torch
from accelerate import Accelerator, PartialState
from accelerate.data_loader import get_sampler
from accelerate.utils import recursively_apply
from torch.optim import Optimizer

from localsgd.checks import agreed
from localsgd.frameworks.hiding import check_settings, check_whole, device_instead_of, private_world
from localsgd.frameworks.tensors import gathered, padded, reduced
from localsgd.torch import PostLocalSGDOptimizer, adopt

Averaging: TypeAlias = "Callable[[Optimizer], PostLocalSGDOptimizer]"


class LocalSGDAccelerator(Accelerator):
    """An ``Accelerator`` that trains with local SGD.

        accelerator = LocalSGDAccelerator(partial(LocalSGD, period=8))
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        …                          # the loop as it is
        accelerator.flush()        # average now, as before evaluating or saving

    ``prepare`` copies the model of rank 0 to all workers, gives each worker its own part of the
    shuffled data, and wraps the optimizer. ``save_state`` saves the state of every worker, that of
    other ranks than 0 in the subfolders ``rank-1`` and so on, so that ``load_state`` continues bit
    for bit.

    Attributes:
        comm: the workers.
    """

    def __init__(self, averaging: Averaging, **by_name: Any) -> None:
        """Collective only if the workers are not connected yet.

        Args:
            averaging: wraps an optimizer, as in ``partial(LocalSGD, period=8)``.
            by_name: arguments of ``Accelerator``.

        Raises:
            ValueError: if accelerate has already started torch.distributed, or with
                ``dispatch_batches`` or FSDP.
        """
        check_settings("fsdp_plugin", by_name.get("fsdp_plugin") is not None)
        self.comm = private_world()
        super().__init__(**by_name)
        state = PartialState()
        if state.use_distributed:
            raise ValueError(
                "LocalSGDAccelerator must be made before any other object of accelerate, which has "
                f"already started process {state.process_index} of {state.num_processes} for DDP"
            )
        if self.dataloader_config.dispatch_batches:
            raise ValueError("dispatch_batches must be False: every worker reads its own batches")
        self.dataloader_config.dispatch_batches = False
        self._averaging = averaging
        self._set_ranks(state)
        state.device = self.state.device = device_instead_of(state.device)

    def prepare_model(self, model: Any, *others: Any, **by_name: Any) -> Any:
        """Prepares the model, and copies the trainable parameters of rank 0. Collective.

        Raises:
            ValueError: if the model is sharded.
        """
        check_whole(model)
        prepared = super().prepare_model(model, *others, **by_name)
        if any(param.requires_grad for param in prepared.parameters()):
            adopt(prepared)
        return prepared

    def prepare_optimizer(self, optimizer: Any, *others: Any, **by_name: Any) -> Any:
        """Prepares the optimizer, and wraps it for local SGD."""
        if not getattr(optimizer, "_is_accelerate_prepared", False):
            given = isinstance(optimizer, PostLocalSGDOptimizer)
            optimizer = optimizer if given else self._averaging(optimizer)
        return super().prepare_optimizer(optimizer, *others, **by_name)

    def prepare_data_loader(self, data_loader: Any, *others: Any, **by_name: Any) -> Any:
        """Prepares the loader so that workers get different samples in one shuffled order.

        Collective.
        """
        if self.dataloader_config.data_seed is None:
            self.dataloader_config.data_seed = self.comm.collect(torch.initial_seed())[0]
        sampler = get_sampler(data_loader)
        if hasattr(sampler, "generator"):
            if sampler.generator is None:
                sampler.generator = torch.Generator()
                sampler.generator.manual_seed(int(torch.randint(2**62, ())))
            sampler.generator.set_state(gathered(self.comm, sampler.generator.get_state())[0])
        return super().prepare_data_loader(data_loader, *others, **by_name)

    def flush(self) -> None:
        """Averages the workers now, for example before evaluating or saving. Collective."""
        for optimizer in self._optimizers:
            optimizer.optimizer.flush()

    def gather(self, tensor: Any) -> Any:
        """Concatenates the tensors of all workers, also in nested structures. Collective."""

        def concatenated(own: torch.Tensor) -> torch.Tensor:
            return torch.cat(gathered(self.comm, own if own.ndim else own[None]))

        return recursively_apply(concatenated, tensor, error_on_other_type=True)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Like ``gather``, without the samples that were repeated to fill the last batch.

        Collective.

        Raises:
            NotImplementedError: with ``use_gather_object``.
            TypeError: for anything but tensors.
        """
        if use_gather_object:
            raise NotImplementedError("use_gather_object must be False: only tensors are gathered")
        recursively_apply(lambda own: own, input_data, error_on_other_type=True)
        return super().gather_for_metrics(input_data)

    def pad_across_processes(
        self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False
    ) -> Any:
        """Extends the tensors of all workers to the same size in one dimension, for ``gather``.

        Collective.
        """
        return recursively_apply(
            lambda own: padded(self.comm, own, dim, pad_index, first=pad_first),
            tensor,
            error_on_other_type=True,
        )

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """Combines the tensors of all workers, also in nested structures. Collective.

        Raises:
            ValueError: if ``reduction`` is not "sum", "mean", "max" or "none".
        """
        if reduction == "none":
            return tensor
        if reduction not in ("sum", "mean", "max"):
            raise ValueError(f"reduction must be sum, mean, max or none, got {reduction!r}")
        return recursively_apply(
            lambda own: reduced(self.comm, own, reduction),  # type: ignore[arg-type]
            tensor,
            error_on_other_type=True,
        )

    def wait_for_everyone(self) -> None:
        self.comm.barrier()

    @contextmanager
    def main_process_first(self) -> Iterator[None]:
        with self._first(self.comm.rank == 0):
            yield

    @contextmanager
    def local_main_process_first(self) -> Iterator[None]:
        with self._first(self.is_local_main_process):
            yield

    def save_state(self, output_dir: Any = None, *others: Any, **by_name: Any) -> Any:
        """Saves this worker's state in its own folder; not collective, but call it on all ranks."""
        with self._as_single_process():
            return super().save_state(self._own_folder(output_dir), *others, **by_name)

    def load_state(self, input_dir: Any = None, *others: Any, **by_name: Any) -> None:
        """Loads the state that this worker has saved. Collective.

        Raises:
            FileNotFoundError: if there is no folder of this rank.
            MismatchError: on the other ranks in that case.
        """

        def prepare() -> str:
            own = self._own_folder(input_dir)
            if not Path(own).is_dir():
                raise FileNotFoundError(
                    "input_dir must have a folder for each rank, but that of rank "
                    f"{self.comm.rank} is missing: {own}"
                )
            return own

        own = agreed(self.comm, "saved states", prepare, lambda _: [])
        with self._as_single_process():
            super().load_state(own, *others, **by_name)

    def _set_ranks(self, state: Any) -> None:
        topology = self.comm.topology
        host = topology.hosts[topology.host_of[self.comm.rank]]
        state.num_processes, state.process_index = self.comm.size, self.comm.rank
        state.local_process_index = host.index(self.comm.rank)

    def _own_folder(self, folder: Any) -> str:
        if folder is None or self.project_configuration.automatic_checkpoint_naming:
            raise ValueError("automatic_checkpoint_naming must be False: pass a folder name")
        folder = Path(folder).expanduser()
        return str(folder / f"rank-{self.comm.rank}" if self.comm.rank else folder)

    @contextmanager
    def _first(self, is_first: bool) -> Iterator[None]:
        if not is_first:
            self.comm.barrier()
        yield
        if is_first:
            self.comm.barrier()

    @contextmanager
    def _as_single_process(self) -> Iterator[None]:
        """Lets accelerate treat this process as the only one."""
        state = PartialState()
        state.num_processes, state.process_index, state.local_process_index = 1, 0, 0
        try:
            yield
        finally:
            self._set_ranks(state)
