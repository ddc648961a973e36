"""``Wrappers``: DDP wrappers with parameters or optimizers in common, as a ``Replica``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from torch import Tensor, nn

from localsgd.comm.codecs.levels import Levels
from localsgd.core.options.gradient_exchange import codec_among
from localsgd.torch.gradients.device_codec import prepare_kernels
from localsgd.tuning.setting import Setting
from localsgd.wrap import ranks
from localsgd.wrap.ddp import Wrapper
from localsgd.wrap.gradients import Route
from localsgd.wrap.messages import say_once

if TYPE_CHECKING:
    from localsgd.wrap.join import Joining

# NCCL takes 540 to 690 MB for one on an A100.
_COMMUNICATOR_BYTES = 700_000_000


class Wrappers:
    """Chooses the reducers for each setting.

    Attributes:
        joining: follows the program's ``join()``; None outside of it.
    """

    joining: Joining | None = None

    def __init__(self, wrappers: Sequence[Wrapper]) -> None:
        self._wrappers = WeakValueDictionary(enumerate(wrappers))
        self.comm, self.group = ranks.world(), wrappers[0].ddp.process_group
        self.params: Mapping[str, Tensor] = {
            f"{index}/{name.replace('.', '/')}": param
            for index, wrapper in enumerate(wrappers)
            for name, param in wrapper.params.items()
        }
        self.has_levels = 1 < len(self.comm.topology.hosts) < self.comm.size
        self._buffered = [wrapper.buffered_module() for wrapper in wrappers]
        modules = (module for wrapper in wrappers for module in wrapper.ddp.modules())
        self._has_sync_norm = any(isinstance(it, nn.SyncBatchNorm) for it in modules)

    @property
    def is_joined(self) -> bool:
        return self.joining is not None

    def follow(self, setting: Setting) -> None:
        is_local, comm, group = setting.period is not None, self.comm, self.group
        route = None if is_local else self._route_of_all(setting)
        if self.joining is not None:
            self.joining.follow(is_local=is_local)
        if is_local:
            if self.has_levels and self.joining is None:
                device = next(iter(self.params.values())).device
                of_host = ranks.host_group(group, device)
                if of_host.size() > 1:
                    route = Route(partial(ranks.connected, of_host, device), comm)
            if self._has_sync_norm:
                say_once("SyncBatchNorm waits for all workers also in local steps: use BatchNorm")
        for wrapper in self._wrappers.values():
            # Collectives of two NCCL groups at once can deadlock.
            wrapper.use(route, is_local=is_local, overlaps=not (is_local and self._has_sync_norm))

    def _route_of_all(self, setting: Setting) -> Route:
        group = self.group
        codec = codec_among(self.comm, setting.gradient_codec)
        prepare_kernels(codec, self.params.values())
        devices = None
        if isinstance(codec, Levels) and self.has_levels:
            device = next(iter(self.params.values())).device
            of_host = ranks.host_group(group, device)
            if of_host.size() > 1:
                devices = ranks.connected(of_host, device)
        return Route(
            lambda: group,
            self.comm,
            codec,
            host_group=devices,
            overlaps_within_host=not self._has_sync_norm,
        )

    def in_use(self, params: Sequence[Tensor]) -> Sequence[Tensor]:
        return params

    def local_device_bytes(self) -> int:
        """The ranks of a host need a communicator; a single rank needs no buckets."""
        topology = self.comm.topology
        if self.has_levels and len(topology.neighbours(self.comm.rank)) > 1:
            return _COMMUNICATOR_BYTES
        wrappers = [wrapper for wrapper in self._wrappers.values() if wrapper.ddp is not None]
        return -sum(it.nbytes for it in wrappers if not it.ddp.gradient_as_bucket_view)

    def buffers(self, *, with_statistics: bool = False) -> dict[str, Tensor]:
        """Each worker keeps its caches, and the statistics of its normalizations."""
        found = {}
        for index, (model, ignored) in enumerate(self._buffered):
            for name, buffer in model.named_buffers():
                path, _, key = name.rpartition(".")
                owner = model.get_submodule(path)
                is_own = key in owner._non_persistent_buffers_set or hasattr(owner, "running_var")
                if name not in ignored and (with_statistics or not is_own):
                    found[f"{index}/{name}"] = buffer
        return found

    def all_have_data(self, step: int) -> bool:
        return self.joining is None or self.joining.all_have_data(step)
