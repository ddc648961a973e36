"""``AutoSGD`` for torch optimizers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any, Unpack, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import Module, SyncBatchNorm
from torch.optim import LBFGS, Optimizer

from localsgd.comm import NON_MEMBER, Communicator
from localsgd.core.options.gradient_exchange import codec_among
from localsgd.core.stages import Calls, uncounted
from localsgd.methods import auto
from localsgd.methods.auto import AutoOptions, automatic, check_options, has_levels
from localsgd.store import Value, weakly
from localsgd.torch.adapter import adapter_of
from localsgd.torch.gradients.device_codec import prepare_kernels
from localsgd.torch.gradients.scales import Scales
from localsgd.torch.gradients.stage import After, GradientStage, has_finite_gradients
from localsgd.torch.methods.method import Method
from localsgd.torch.model import adopt, is_sharded, pipelines_of
from localsgd.torch.model.shards import has_replicas
from localsgd.torch.options.closures import with_gradients
from localsgd.torch.options.several_optimizers import as_one
from localsgd.torch.tuning.discards import Discards
from localsgd.torch.tuning.eval_passes import CHANGED_TOO_EARLY, EvalPasses
from localsgd.torch.tuning.guarded_rounds import GuardedRounds
from localsgd.torch.tuning.safeguards import Safeguards
from localsgd.torch.tuning.timing import DeviceTasks, time_by_device
from localsgd.tuning.setting import Setting


class AutoSGD(auto.AutoSGD, Method):
    """Replaces DDP, and chooses how workers synchronize so that they reach a loss soonest.

    >>> import torch
    >>> from localsgd.torch import AutoSGD
    >>> model = torch.nn.Linear(2, 1)  # without a DDP wrapper
    >>> optimizer = AutoSGD(torch.optim.AdamW(model.parameters(), lr=0.01), model=model)
    >>> for batch in torch.randn(3, 8, 2):
    ...     optimizer.zero_grad()
    ...     model(batch).square().mean().backward()
    ...     optimizer.step()
    >>> optimizer.flush()  # now all workers have the same model
    >>> optimizer.steps
    3

    By default it only quantizes gradients. ``synchronous=False`` allows local steps, in which **it
    may change your learning rate**, momentum, betas and weight decay inside ``step()``. It logs
    these changes; schedulers and checkpoints see your own values. ``localsgd.AutoSGD`` describes
    how it chooses.

    In a local step, ``zero_grad()`` on unused gradients counts as a skipped step if they have NaN,
    or if other workers use theirs. The worker waits to learn that, for at most 10 seconds plus the
    time of four periods. It does not count if all workers discard them, if that happens in every
    step, or if the pass was inside ``no_sync()`` or ``uneven()``. Like ``skip_step()``, such a
    ``zero_grad()`` may run a round, and so change the weights. The model's own ``zero_grad()`` is
    not noticed.

    To learn of writes to the weights, the workers exchange one small message before each round that
    does not run in the background. With a ``guard`` that does not raise, they do so before every
    round.

    Rounds do not move a group whose learning rate is 0, unless it has resumed training within the
    last two periods. A learning rate that is a tensor on a GPU is not checked for 0.

    An optimizer with ``master_weights=True``, or with a tensor in its state that has "master" in
    its name, raises ``TypeError``.

    Synchronous workers compare a sample of their weights after steps 8, 64 and every 512th. If they
    differ by more than rounding, all get the weights and optimizer state of rank 0; ``wrap`` only
    reports that. If the program still keeps them apart 64 steps after it has undone their rounds,
    all ranks raise an error.

    If the loop takes steps in eval mode, the gradients of the first such step are not yet averaged
    after ``backward()``; call ``optimizer.gradients.average()`` before you clip them. While
    gradients are averaged, parameters must keep their dtype. Under fault tolerance or ``uneven()``,
    none can be unfrozen.
    """

    _sync_norms: Sequence[SyncBatchNorm] = ()
    # None outside of the group.
    _safeguards: Safeguards | None = None
    # The optimizers of a framework's model share the newest stage, which only its own follows.
    _stage: GradientStage | None = None
    # The steps when ``zero_grad`` last discarded gradients, and whether it counted that as one.
    _discarded: tuple[int, bool] | None = None

    def __init__(
        self,
        optim: Optimizer | Sequence[Optimizer],
        *,
        model: Module,
        waiting: float = 0.1,
        settings: Mapping[int, Mapping[str, Any]] | None = None,
        synchronous: bool | None = None,
        outer_on_device: bool = False,
        **options: Unpack[AutoOptions],
    ) -> None:
        """Collective. Arguments and errors are as in ``localsgd.AutoSGD``.

        Args:
            model: the whole model, as in ``LocalSGD``.
            outer_on_device: whether the compressed rounds of local steps stay on the device, as in
                ``LocalSGD``. Direct rounds, between a few hosts, take 8 bytes per parameter.
        """
        check_options(self, options)
        inner, given = as_one(optim), cast("dict[str, Any]", options)

        def recipe(comm: Any, *others: Any) -> Any:
            made = automatic(
                inner,
                waiting,
                settings,
                levels=_has_levels(model, comm, options),
                synchronous=synchronous,
                has_safeguards=True,
                needs_exact_gradients=has_replicas(model.parameters()),
            )
            return made(comm, *others)

        Method.__init__(self, inner, recipe, model=model, outer_on_device=outer_on_device, **given)
        averager, comm = self._auto, self.comm
        self._eval_passes, self._discards = EvalPasses(model), Discards(comm)
        self._scales = Scales()
        self._stages.attach("after_mean", _call_after_mean)
        self._stages.attach("before_mean", _call_before_mean)
        self._stages.attach("discards", _ignore_counted_step)
        averager.rule.state.declare(
            "mixes modes", Value(self._eval_passes, "mixes_modes", missing=False)
        )
        if comm is NON_MEMBER:
            return
        adopted = adopt(model, comm)
        levels = _has_levels(model, comm, options)
        writes = self._tracking.watch_writes(self)
        guarded = GuardedRounds(averager, inner, model, writes, has_levels=levels)
        adapter_of(averager).guard_by(guarded)
        self._safeguards = guarded.safeguards
        self._stages.attach("safeguards", guarded)
        self._prepare_kernels(model)
        if (chooser := averager.rule.plan.chooser) is not None:
            time_by_device(comm, model.parameters())
            chooser.expect(adopted.params.arenas)
            chooser.prober.devices = DeviceTasks(comm, inner, has_gradients=True)
        after: After = "host" if levels else "none"
        self.gradients = self._stage = stage = GradientStage(model, averager, after=after)
        stage.holder = self.survival
        stage.belongs_to_step = partial(_belongs_to_step, self._eval_passes, self._discards)
        averager.rule.switch.followers.append(weakly(self._follow))
        self._sync_norms = [each for each in model.modules() if isinstance(each, SyncBatchNorm)]

    def _prepare_kernels(self, model: Module) -> None:
        """For all settings that may come, since the first is chosen within a backward pass."""
        given = self._auto.rule.plan.given
        settings = [Setting(bits=4), Setting(bits=2)] if given is None else given.values()
        for setting in settings:
            prepare_kernels(codec_among(self.comm, setting.gradient_codec), model.parameters())

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Removes the gradients. If other workers take a step with theirs, it counts as skipped."""
        if (stage := self._stage) is not None:
            has_gradients = stage.has_passed or self._has_missed_pass(stage)
            is_local = stage.group is None and self._eval_passes.averages_now()
            stage.hooks.record_zero_grad(is_regular=set_to_none and is_local)
            stage.forget_passes(self._own_params())
            self._eval_passes.record_zero_grad()
            if has_gradients:
                self._advise_of_discard()
            params = self._own_params()
            if has_gradients and self._discards.record_discard(params) and self.comm.size > 1:
                self._count_if_skipped()
        super().zero_grad(set_to_none)

    def _has_missed_pass(self, stage: GradientStage) -> bool:
        if not stage.hooks.may_have_missed(self._own_params()):
            return False
        stage.hooks.restore()
        return _belongs_to_step(self._eval_passes, self._discards)

    def _own_params(self) -> Iterator[Tensor]:
        return (param for group in self.param_groups for param in group["params"])

    def _count_if_skipped(self) -> None:
        # In uneven(), workers need not take the same number of steps.
        if self._auto.counting.ledger.uneven:
            return
        self._discarded = self.steps, False
        if self._auto.rule.policy.averages_gradients:
            return
        # NaN is the usual reason to skip a step, so there is no need to ask the others.
        if has_finite_gradients(self._own_params()):
            with self._auto.rule.policy.communicating():
                if self._discards.is_common(self.steps, self.setting.period or 1):
                    return
        self._discards.record_step(is_skipped=True)
        calls = self._stages.calls
        calls.begin()
        self._auto.counting.take_back()
        calls.count()
        self._discarded = self.steps, True

    def _advise_of_discard(self) -> None:
        """Warns if the program has moved on from discarded gradients without ending their step."""
        if self._discarded is not None:
            self._discarded = None
            self._warn_once(
                "gradients were discarded without optimizer.step(), which makes workers wait for "
                "each other on a slow link: to skip a step, call optimizer.skip_step(), and put a "
                "pass that is no step into `with optimizer.no_sync():`"
            )

    def _was_counted(self, *, has_closure: bool = False) -> bool:
        """Whether ``zero_grad`` has already counted the step that the program now ends."""
        if self._discarded is None or self._stage is None:
            return False
        grads = (it.grad for group in self.param_groups for it in group["params"])
        has_passed = has_closure or self._stage.has_passed
        if has_passed or any(it is not None and it.to_dense().any() for it in grads):
            self._advise_of_discard()
        discarded, self._discarded = self._discarded, None
        return discarded == (self.steps, True)

    def restart(self) -> None:
        """Continues from parameters that the program has replaced. Collective."""
        if self._safeguards is not None:
            self._safeguards.accept_writes()
        super().restart()

    def flush(self) -> None:
        """Gives all workers the same model, as before evaluating or saving. Collective."""
        self._advise_of_discard()
        super().flush()

    def skip_step(self) -> None:
        """Counts a step without using this worker's gradients; call it instead of ``step``."""
        if self._was_counted():
            return
        self._record_step()
        super().skip_step()
        if self._stage is not None:
            self._stage.forget_passes(self._own_params())

    def _record_step(self) -> None:
        if (stage := self._stage) is not None:
            stage.hooks.record_step(is_regular=stage.has_local_pass)
            self._discards.record_step()
            self._eval_passes.record_step(
                ends_in_eval=stage.changes_after_pass is not None, has_other_pass=stage.has_passed
            )

    def _has_outer_state(self) -> bool:
        return self.setting.period is not None

    def _check_sync_norms(self) -> None:
        """Those in eval mode neither communicate nor need to."""
        if self.comm.size == 1 or not any(module.training for module in self._sync_norms):
            return
        if not dist.is_initialized():
            raise ValueError(
                "SyncBatchNorm needs torch.distributed to see the batches of all workers, but it "
                "has not been started: call init_process_group with init_method='localsgd://' "
                "first, or use BatchNorm"
            )
        if self.setting.period:
            self._warn_once(
                "SyncBatchNorm waits for all workers also in local steps: on a slow link, use "
                "BatchNorm, whose statistics AutoSGD averages"
            )

    def _before_mean(self, loss: Any) -> Any:
        """Follows a step's passes, before it averages the gradients that they have left."""
        if "found_inf" in vars(self):
            self._scales.find_scaler()
        self._record_step()
        if self._sync_norms:
            self._check_sync_norms()
        if (stage := self._stage) and stage.changes_after_pass and stage.group is not None:
            self._warn_once(CHANGED_TOO_EARLY)
        return loss

    def _after_mean(self, loss: Any) -> Any:
        stage = self.gradients
        hold = self._stages.calls.hold
        if stage is None:
            return loss
        if stage is self._stage:
            stage.forget_passes(self._own_params())
        if isinstance(self.optim, LBFGS) and loss is not None and stage.group is not None:
            # The loss decides how often it calls the closure.
            loss = hold(partial(_mean_loss, loss, stage.group))
        return loss

    def _follow(self, before: Setting, after: Setting) -> None:
        """Prepares for synchronous steps after local ones. Collective."""
        if before.period is None or after.period is not None:
            return
        if self._auto.rule.policy.averages_gradients:
            self._scales.make_equal(self.comm, in_step="found_inf" in vars(self))
        if isinstance(self.optim, LBFGS):
            self.optim.state.clear()


def _has_levels(model: Module, comm: Communicator, options: Mapping[str, Any]) -> bool:
    """A worker that has divided its model takes local steps alone."""
    is_divided = any(map(is_sharded, model.parameters())) or pipelines_of(model.parameters())
    return not is_divided and has_levels(comm, options)


def _belongs_to_step(eval_passes: EvalPasses, discards: Discards) -> bool:
    """The stage asks this in each backward pass."""
    discards.record_pass()
    return eval_passes.averages_now()


def _call_before_mean(training: AutoSGD, calls: Calls) -> Calls:
    # A bound method would keep the training alive.
    return replace(calls, step=with_gradients(calls.step, lambda loss: training._before_mean(loss)))


def _call_after_mean(training: AutoSGD, calls: Calls) -> Calls:
    return replace(calls, step=with_gradients(calls.step, lambda loss: training._after_mean(loss)))


def _ignore_counted_step(training: AutoSGD, calls: Calls) -> Calls:
    """The stage that drops a step which ``zero_grad`` has already counted as skipped."""

    def was_counted(closure: Callable[[], Any] | None = None, **options: object) -> bool:
        return training._was_counted(has_closure=closure is not None)

    return uncounted(calls, was_counted, lambda *args, **kwargs: None)


def _mean_loss(loss: Tensor | float, group: Communicator) -> Tensor | float:
    """The same number on all workers, also if only some of them have a tensor. Collective."""
    own = [loss.item(), str(loss.dtype)] if isinstance(loss, Tensor) else [float(loss), "float64"]
    losses = group.collect(own, label="the loss")
    dtypes = (getattr(torch, name.removeprefix("torch.")) for _, name in losses)
    shortest = min(dtypes, key=lambda dtype: dtype.itemsize)
    mean = torch.tensor(fmean(value for value, _ in losses), dtype=shortest, device="cpu").item()
    return loss.new_tensor(mean) if isinstance(loss, Tensor) else mean
