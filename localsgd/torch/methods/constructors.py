"""The methods for torch optimizers, most of them with the constructors of ``localsgd``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Unpack

from torch import Tensor
from torch.optim import SGD, Optimizer

from localsgd.arrays import Plan
from localsgd.comm.communicator import Array
from localsgd.core.schedules import Schedule
from localsgd.methods import decoupled_diloco, diloco, easgd, local_sgd
from localsgd.methods.decoupled_diloco import DecoupledOptions
from localsgd.methods.easgd import Momenta
from localsgd.methods.method import Options, periodic
from localsgd.torch.device import to_host
from localsgd.torch.methods.adopted_buffers import AdoptedBuffers
from localsgd.torch.methods.method import Method
from localsgd.torch.model import place_of, with_padding


class LocalSGD(Method):
    """Local SGD: averages the parameters every ``period`` steps; like ``localsgd.LocalSGD``."""

    _round_options = ("outer", "merge", "participation")

    def __init__(
        self,
        optim: Optimizer | Sequence[Optimizer],
        period: int | Schedule,
        **options: Unpack[Options],
    ) -> None:
        """Collective. Numbers and options must be equal on all ranks.

        Args:
            optim: the torch optimizer that takes the local steps, or a list of them.
            period: steps per round, at least 1; rounds follow steps p, 2p, 3p, …. Or any schedule.
            model: the whole model. All workers get its values from rank 0, rounds also average its
                buffers, and the warm-up its gradients.
            warmup_steps: the number of first steps in which workers average gradients, as with DDP.
                They average parameters instead if the model is sharded, and with ``--respawn``.
            comm: the workers; None means all.
            outer, merge, participation, spread, fault_tolerant: as in ``localsgd.LocalSGD``;
                ``outer`` may also be a class of torch, as in ``partial(torch.optim.Adam, lr=0.1)``.
            synchronous_steps: the number of first steps that each average parameters.
            gradients: a model of which only the gradients are averaged, in the warm-up.
            process_group: another name for ``comm``.
            outer_on_device: whether outer steps run on the workers' devices, which then keep the
                anchor and the outer state; pass it on all ranks. Without compression it needs
                blocking rounds and a backend between the devices, and each of n has 1/n of these
                arrays. With ``Int8``, ``E5M2``, ``E3M0``, ``TwoBit`` or ``Sign`` and one worker
                per host, only messages reach the host; on n hosts that takes 12 + 8/n bytes per
                parameter, and 4 more for those of a running round. Other codecs, and training with
                fault tolerance, use the host.
            state, buffers, rate: as in ``PostLocalSGDOptimizer``.
            compress, error_feedback, guard: as in ``localsgd.ModelAverager``.

        Raises:
            TypeError, ValueError: for an invalid argument.
            MismatchError: on every rank, if numbers differ or those of another rank are invalid.
        """
        super().__init__(optim, periodic(period), **options)


class DiLoCo(diloco.DiLoCo, Method):
    """Local SGD with an outer Nesterov step, for periods of hundreds of steps.

    Like ``localsgd.DiLoCo``; the paper's inner optimizer is ``torch.optim.AdamW``.
    """


class StreamingDiLoCo(diloco.StreamingDiLoCo, Method):
    """DiLoCo that averages one fragment at a time; like ``localsgd.StreamingDiLoCo``.

    For ``fragments`` by name, give the optimizer names, as in
    ``torch.optim.AdamW(model.named_parameters())``. You can make a plan by
    ``localsgd.arrays.strided(dict(model.named_parameters()), 4)``.
    """


class DecoupledDiLoCo(decoupled_diloco.DecoupledDiLoCo, Method):
    """Asynchronous DiLoCo; like ``localsgd.DecoupledDiLoCo``, usually with ``torch.optim.AdamW``.

    Every flush averages the buffers of ``model``; without it those of a model that was passed to
    ``adopt``, unless you pass ``buffers=None``.
    """

    def __init__(
        self,
        optim: Optimizer | Sequence[Optimizer],
        period: int = 100,
        fragments: int | Plan = 4,
        *,
        outer_lr: float = 0.7,
        outer_momentum: float = 0.9,
        **options: Unpack[DecoupledOptions],
    ) -> None:
        """Collective. Arguments and errors are as in ``localsgd.DecoupledDiLoCo``."""
        super().__init__(
            optim, period, fragments, outer_lr=outer_lr, outer_momentum=outer_momentum, **options
        )
        if "buffers" not in options and options.get("model") is None:
            self.along = [*self.along, AdoptedBuffers(self.optim)]


class SlowMo(local_sgd.SlowMo, Method):
    """Local SGD with slow momentum on the average; like ``localsgd.SlowMo``.

    ``state`` is the buffer strategy of the paper.
    """


class OverlappedSGD(local_sgd.OverlappedSGD, Method):
    """Local SGD whose rounds overlap the next steps; like ``localsgd.OverlappedSGD``."""


class EASGD(easgd.EASGD, Method):
    """Elastic averaging, which pulls workers toward a common center; like ``localsgd.EASGD``."""

    @staticmethod
    def _momenta_of(optim: Any) -> Momenta:
        if not isinstance(optim, SGD):
            raise TypeError(f"look_ahead must have a torch.optim.SGD, got a {type(optim).__name__}")

        def momenta(optim: Optimizer) -> Iterator[tuple[str, Mapping[str, Any], Array]]:
            found = []
            for group in optim.param_groups:
                for param in group["params"]:
                    buffer = optim.state.get(param, {}).get("momentum_buffer")
                    if isinstance(buffer, Tensor) and (place := place_of(param)) is not None:
                        found.append((place, group, with_padding(buffer, param)))
            copies = to_host([buffer for _, _, buffer in found])
            for (place, group, _), copy in zip(found, copies, strict=True):
                yield place.name, group, place.form.array(copy)

        return momenta
