"""``SharedDiLoCo`` for torch optimizers and data loaders."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from typing import Any
from zlib import crc32

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from localsgd.comm.communicator import Array, as_bytes
from localsgd.methods import method, shared_diloco
from localsgd.sites import Adapter, Lot
from localsgd.store import weakly
from localsgd.torch.device import host_access
from localsgd.torch.device.forms import array_on, tensor_on
from localsgd.torch.distributed import outside_modes
from localsgd.torch.methods.method import Method
from localsgd.torch.model import ModuleBuffers, buffer_rules, place_of
from localsgd.torch.model.buffers import array_of
from localsgd.torch.options.schedulers import schedulers_of
from localsgd.torch.selecting import trained_params


class _WithModel(Method):
    def __init__(self, optim: Any, recipe: method.Recipe, **options: Any) -> None:
        if options.get("model") is None:
            raise TypeError("SharedDiLoCo needs model=, since jobs compare and export it by name")
        super().__init__(optim, recipe, **options)
        self._model: torch.nn.Module = options["model"]


class SharedDiLoCo(shared_diloco.SharedDiLoCo, _WithModel):
    """DiLoCo among independent jobs; like ``localsgd.SharedDiLoCo``, and needs ``model=``.

    ``batches`` raises ValueError if a scheduler of torch sets the learning rate by its steps.
    """

    # A trainer of transformers moves its scheduler to the run's progress.
    _allows_scheduler = False

    def _source(
        self, samples: Any, batch_size: int | None
    ) -> tuple[object, object, Callable[[Lot], Iterable[Any]]]:
        schedulers = [] if self._allows_scheduler else schedulers_of(self.optim)
        if schedulers := [*filter(_counts_steps, schedulers)]:
            raise ValueError(
                "the learning rate must follow the samples of all sites, got a "
                f"{type(schedulers[0]).__name__}, which would start again in every job: remove it, "
                "and pass rate=, as in rate=lr.cosine(epochs * len(dataset))"
            )
        if not isinstance(samples, DataLoader):
            return super()._source(samples, batch_size)
        sampler = samples.sampler
        is_plain = type(sampler) is SequentialSampler or (
            type(sampler) is RandomSampler and not (sampler.replacement or sampler._num_samples)
        )
        if not (is_plain and type(samples.batch_sampler) is BatchSampler and samples.batch_size):
            raise ValueError(
                "the run deals the samples, so a DataLoader must have a dataset with indices, a "
                f"batch_size, and no sampler, got one with {type(sampler).__name__}"
            )
        if batch_size not in (None, samples.batch_size):
            raise ValueError(f"batch_size must be the loader's or None, got {batch_size}")
        loader, indices = copy(samples), _Indices()
        # A loader is started again whenever the site runs out of data. That must not change the
        # random numbers of the model, or a replay would differ.
        generator = samples.generator or torch.Generator().manual_seed(torch.initial_seed())
        vars(loader).update(
            batch_sampler=indices, in_order=True, generator=generator, _iterator=None
        )

        def load(lot: Lot) -> Iterable[Any]:
            indices.lot = lot
            return loader

        return len(sampler), samples.batch_size, load  # type: ignore[arg-type]

    def _adapter(self) -> Adapter:
        model, trained = self._model, set(trained_params(self.param_groups).values())
        exported: dict[str, tuple[list[str], list[int]]] = {}
        for name, param in model.named_parameters(remove_duplicate=False):
            if param in trained and (place := place_of(param)) is not None:
                order = [*place.form.order, *[param.dim()] * param.is_complex()]
                others, _ = exported.setdefault(place.name, ([], order * (order != sorted(order))))
                others += [name] * (name != place.name)
        saved, checksum = model.state_dict(keep_vars=True), 0
        constant = [it for it in model.parameters() if it not in trained]
        constant += [
            saved[n] for n, it in buffer_rules(model).items() if it == "equal" and n in saved
        ]
        for tensor in constant:
            checksum = crc32(as_bytes(array_of(tensor.contiguous()).reshape(-1)).data, checksum)
        buffers = next((it for it in self.along if isinstance(it, ModuleBuffers)), None)

        def read() -> dict[str, Array]:
            tensors = {} if buffers is None else buffers.state_dict()
            return {name: array_on(tensor) for name, tensor in tensors.items()}

        def write(values: Mapping[str, Array]) -> None:
            if buffers is not None:
                buffers.load_state_dict({name: tensor_on(it.copy()) for name, it in values.items()})

        rules = {} if buffers is None else {name: buffers.rules[name] for name in read()}
        reset_state = weakly(self._reset_state)
        return Adapter(reset_state, checksum, rules, read, write, exported, _access)


def _counts_steps(scheduler: LRScheduler) -> bool:
    """False for a ``LambdaLR`` whose functions ignore the step, as those of ``progress`` do."""
    if not isinstance(scheduler, LambdaLR):
        return True
    steps = [0, *(10**power for power in range(10))]
    factors = scheduler.lr_lambdas
    return any(factor(step) != factor(0) for step in steps for factor in factors)


class _Indices:
    """The batch sampler of a loader, which outlives a lot if its workers are persistent."""

    lot: Lot

    def __iter__(self) -> Iterator[list[int]]:
        return (batch.tolist() for batch in self.lot)


@contextmanager
def _access() -> Iterator[None]:
    with outside_modes(), host_access():
        yield
