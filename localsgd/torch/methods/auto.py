"""``AutoSGD`` for torch optimizers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from torch.nn import Module
from torch.optim import Optimizer

from localsgd import methods
from localsgd.auto import AutoAverager
from localsgd.comm import NON_MEMBER
from localsgd.methods.auto import AutoOptions, automatic, check_options, has_levels
from localsgd.torch.device import wait_for_devices
from localsgd.torch.gradients import GradientStage, can_average_gradients
from localsgd.torch.methods.front_door import FrontDoor
from localsgd.torch.training import as_one

if TYPE_CHECKING:
    from typing_extensions import Unpack


class AutoSGD(methods.AutoSGD, FrontDoor):
    """Synchronizes as often as the network allows; like ``localsgd.AutoSGD``, instead of DDP."""

    def __init__(
        self,
        optim: Optimizer | Sequence[Optimizer],
        *,
        model: Module,
        waiting: float = 0.1,
        settings: Mapping[int, Mapping[str, Any]] | None = None,
        **options: Unpack[AutoOptions],
    ) -> None:
        """Collective. Arguments and errors are as in ``localsgd.AutoSGD``.

        Args:
            model: the whole model, as in ``LocalSGD``. If it is sharded, synchronous steps average
                parameters instead of gradients.
        """
        check_options(self, options)
        inner, given = as_one(optim), cast("dict[str, Any]", options)

        def recipe(comm: Any, *others: Any) -> Any:
            has_gradients = comm is not NON_MEMBER and can_average_gradients(model, comm)
            return automatic(inner, waiting, settings, has_gradients=has_gradients)(comm, *others)

        FrontDoor.__init__(self, inner, recipe, model=model, **given)
        averager = cast(AutoAverager, self._sync.core)
        averager.arguments = "optimizer, model=model"
        averager.stopwatch.synchronize = partial(wait_for_devices, inner)
        if self.comm is not NON_MEMBER and can_average_gradients(model, self.comm):
            levels = has_levels(self.comm, options)
            self.gradients = GradientStage(model, averager, after="host" if levels else "none")
            self.gradients.holder = self.survival
