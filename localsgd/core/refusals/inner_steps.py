"""Refuses a program that steps the inner optimizer instead of its wrapper, and so has no rounds.

torch's optimizers have hooks, and ours call a counter. For others, ``step`` is replaced until the
wrapper first calls it. A method is replaced in its class, since a new attribute of the object might
be copied, pickled or saved with its state.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial, wraps
from inspect import getattr_static, isfunction
from operator import getitem
from threading import RLock
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import finalize, ref

from localsgd.checks import is_called_by
from localsgd.optim.optimizer import STEP_COUNTERS, Optimizer

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer

# A program may take a step or two to create the optimizer's state, or to compile it.
_ALLOWED_STEPS = 2
# The module in which wrappers step their inner optimizers.
_WRAPPERS = "localsgd.core.stages"

_REPLACED: dict[type, _Replacement] = {}
# Workers that are threads share classes. The garbage collector may end a watch at any time.
_LOCK = RLock()


class _Replacement(NamedTuple):
    """The replaced ``step`` of a class.

    Attributes:
        own_step: the method that the class had; None if it inherits one.
        counters: what to call before a step, by the id of a watched optimizer.
    """

    step: object
    own_step: object
    counters: dict[int, Callable[[], None]]


class InnerSteps:
    """Counts the steps that the inner optimizers of one training take by themselves.

    Attributes:
        is_watching: False once the training has stepped, averaged or closed.
        undo: what ``stop`` calls.
    """

    def __init__(self, training: PostLocalSGDOptimizer) -> None:
        self._training = ref(training)
        self._counts = Counter[int]()
        self._first_progress: tuple[int, int] | None = None
        self.is_watching = True
        self.undo = ExitStack()

    def count(self, index: int) -> None:
        """Call it before a step of the optimizer with this number; the third raises an error."""
        training = self._training()
        if training is None or not self.is_watching:
            return
        progress = training.averager.step, 0 if training._core is None else training._core.rounds
        if self._first_progress is None:
            self._first_progress = progress
        # A program may also call the averager itself.
        if progress != self._first_progress or is_called_by(_WRAPPERS):
            self.stop()
            return
        self._counts[index] += 1
        if self._counts[index] > _ALLOWED_STEPS:
            raise RuntimeError(
                "the program steps the inner optimizer and not its wrapper, so workers would never "
                "average: call step() of the wrapper instead, as in optimizer = DiLoCo(inner, …) "
                "and optimizer.step(). If these steps are meant as a warm-up, wrap the optimizer "
                "after them"
            )

    def stop(self) -> None:
        self.is_watching = False
        self.undo.close()

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy watches nothing; it is made if an optimizer pickles its hooks."""
        return SimpleNamespace, (), {"is_watching": False}


def watch_inner_steps(training: PostLocalSGDOptimizer, optimizers: Sequence[Any]) -> None:
    """Watches optimizers without hooks, until the training steps, closes or is deleted."""
    watch = InnerSteps(training)
    training._on_close.append(finalize(training, watch.stop))
    for index, optim in enumerate(optimizers):
        count = partial(watch.count, index)
        if "step" in getattr(optim, "__dict__", ()):
            _replace_in_object(optim, count, watch.undo)
        elif getattr(type(optim), "step", None) is Optimizer.step:
            STEP_COUNTERS[id(optim)] = count
            watch.undo.callback(_remove_counter, id(optim), count)
        else:
            _replace_in_class(optim, count, watch.undo)


def _remove_counter(identity: int, count: Callable[[], None]) -> None:
    # A later wrapper of the same optimizer takes over.
    if STEP_COUNTERS.get(identity) is count:
        del STEP_COUNTERS[identity]


class _CountedStep:
    """An object's ``step`` that is counted first; its copies and pickles are the original."""

    def __init__(self, original: Callable[..., Any], count: Callable[[], None]) -> None:
        self.__wrapped__ = original
        self._count = count

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        self._count()
        return self.__wrapped__(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return getitem, ((self.__wrapped__,), 0)


def _replace_in_object(optim: Any, count: Callable[[], None], undo: ExitStack) -> None:
    attributes = vars(optim)
    own_step = attributes["step"]
    step = attributes["step"] = _CountedStep(own_step, count)

    def restore() -> None:
        # The program may have replaced it meanwhile.
        if attributes.get("step") is step:
            attributes["step"] = own_step

    undo.callback(restore)


def _replace_in_class(optim: object, count: Callable[[], None], undo: ExitStack) -> None:
    kind: Any = type(optim)
    with _LOCK:
        original = getattr_static(kind, "step", None)
        if not isfunction(original):
            return
        replacement = _REPLACED.get(kind)
        if replacement is None:

            @wraps(original)
            def step(self: object, /, *args: Any, **kwargs: Any) -> Any:
                _count_step(kind, self)
                return original(self, *args, **kwargs)

            own_step = vars(kind).get("step")
            type.__setattr__(kind, "step", step)
            replacement = _REPLACED[kind] = _Replacement(step, own_step, {})
        replacement.counters[id(optim)] = count
    undo.callback(_restore_class, kind, id(optim), count)


def _count_step(kind: type, optim: object) -> None:
    replacement = _REPLACED.get(kind)
    if replacement is not None and (count := replacement.counters.get(id(optim))) is not None:
        count()


def _restore_class(kind: type, identity: int, count: Callable[[], None]) -> None:
    """Ends one watch; the last one gives the class its method back."""
    with _LOCK:
        replacement = _REPLACED.get(kind)
        # A later wrapper of the same optimizer takes over.
        if replacement is None or replacement.counters.get(identity) is not count:
            return
        del replacement.counters[identity]
        if replacement.counters:
            return
        del _REPLACED[kind]
        if vars(kind).get("step") is not replacement.step:
            return
        if replacement.own_step is None:
            type.__delattr__(kind, "step")
        else:
            type.__setattr__(kind, "step", replacement.own_step)
