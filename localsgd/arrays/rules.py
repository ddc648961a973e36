"""Rules: what a round does to an array that a model has besides its parameters.

Most arrays are averaged. For others a plain mean would be wrong: a variance depends on a mean, a
mean on the number of samples, a singular vector on a matrix, and a mask must be the same on all
workers. So a rule can refer to another array, or to a function of all arrays.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Literal, get_args

import numpy as np
from numpy.typing import ArrayLike, NDArray

from localsgd.checks import name_of
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import FLOATS, INTEGERS

type PlainRule = Literal["mean", "max", "min", "first", "equal", "keep"]
PLAIN: tuple[PlainRule, ...] = get_args(PlainRule.__value__)


@dataclass(frozen=True)
class Variance:
    """A buffer of variances becomes the variance of all workers' data together.

        var = Σ w_i (var_i + (mean_i - mean)²) / W

    Attributes:
        mean: the name of the buffer with the means that belong to the variances, of the same shape.
    """

    mean: str


@dataclass(frozen=True)
class WeightedMean:
    """A buffer of means is averaged, weighted by counts that each worker has in another buffer.

        value = Σ w_i n_i value_i / Σ w_i n_i        (the plain mean if all n_i are 0)

    Attributes:
        by: the name of the buffer with the counts n, whose rule is "mean". It has a count for every
            element, or for every index of the first or the last dimensions.
    """

    by: str


@dataclass(frozen=True)
class Derived:
    """A buffer is computed from other arrays, for example a singular vector from a matrix.

    Attributes:
        compute: returns the new values, given all buffers by name. It is called after the round has
            averaged the parameters and the other buffers, on the group's first worker only; the
            others get the result. Derived buffers are computed in their order.
    """

    compute: Callable[[Mapping[str, Array]], ArrayLike]

    def __repr__(self) -> str:
        return f"Derived({name_of(self.compute)})"


type Rule = PlainRule | Variance | WeightedMean | Derived


def default_rule(array: NDArray[Any]) -> Rule:
    """The rule of an array for which the user gave none.

    Arrays with infinities, such as a mask of -inf, have no useful mean.
    """
    if array.dtype == bool:
        return "equal"
    if array.dtype in INTEGERS:
        return "max"
    return "mean" if np.isfinite(array).all() else "keep"


def checked_rules(
    values: Mapping[str, NDArray[Any]], rules: Mapping[str, Rule] | None
) -> dict[str, Rule]:
    """The rule of every array, including defaults.

    Args:
        rules: by name, or by a pattern such as ``"*.angles"``. A name takes precedence.
    """
    given = {} if rules is None else rules
    if not isinstance(values, Mapping) or not isinstance(given, Mapping):
        raise TypeError(f"values and rules must be mappings by name, got {values!r} and {rules!r}")
    for name, array in values.items():
        if not isinstance(name, str) or not isinstance(array, np.ndarray):
            raise TypeError(f"buffers must be numpy arrays by name, got {name!r}: {array!r}")
        if array.dtype not in FLOATS + INTEGERS and array.dtype.kind not in "bc":
            raise TypeError(
                f"buffer {name!r} must be of floats, integers, booleans or complex numbers, "
                f"got {array.dtype}"
            )
    chosen = matched_rules(list(values), given)
    checked = {name: chosen.get(name, default_rule(array)) for name, array in values.items()}
    for name, rule in checked.items():
        _check_rule(name, rule, values[name].dtype)
        if isinstance(rule, Variance | WeightedMean):
            _check_reference(name, rule, values, checked)
    return checked


def matched_rules(names: Sequence[str], rules: Mapping[str, Rule]) -> dict[str, Rule]:
    """The rule of each array that one of ``rules`` matches."""
    chosen: dict[str, tuple[str, Rule]] = {}
    for key, rule in rules.items():
        meant = [key] if key in names else [n for n in names if fnmatchcase(n, str(key))]
        if not meant:
            raise ValueError(f"rules must name buffers, one of {list(names)}, got {key!r}")
        for name in meant:
            earlier = chosen.get(name)
            if earlier is None or (key == name and earlier[0] != name):
                chosen[name] = (key, rule)
            elif earlier[0] != name and earlier[1] != rule:
                raise ValueError(
                    f"a buffer must have one rule, got for {name!r} {earlier[0]!r}: "
                    f"{earlier[1]} and {key!r}: {rule}"
                )
    return {name: rule for name, (_, rule) in chosen.items()}


def _check_rule(name: str, rule: object, dtype: np.dtype[Any]) -> None:
    if not isinstance(rule, Variance | WeightedMean | Derived) and rule not in PLAIN:
        raise ValueError(
            f"the rule of buffer {name!r} must be {', '.join(map(repr, PLAIN))}, a Variance, a "
            f"WeightedMean or a Derived, got {rule!r}"
        )
    if dtype in FLOATS:
        return
    allowed: tuple[object, ...] = ("mean", "first", "equal", "keep")
    if dtype.kind != "c":
        allowed = ("max", "min", "first", "equal", "keep")
    if not isinstance(rule, Derived) and rule not in allowed:
        raise ValueError(
            f"rule {rule} needs a buffer of floats, "
            f"got {name!r} of {dtype}, for which you can use {', '.join(map(repr, allowed))}"
        )


def _check_reference(
    name: str,
    rule: Variance | WeightedMean,
    values: Mapping[str, NDArray[Any]],
    rules: Mapping[str, Rule],
) -> None:
    other = rule.mean if isinstance(rule, Variance) else rule.by
    if rules.get(other) != "mean" or values[other].dtype not in FLOATS:
        raise ValueError(
            f"{rule} of buffer {name!r} must name a buffer of floats with rule 'mean', got "
            f"{rules.get(other, 'no such buffer')!r}; there are {list(values)}"
        )
    shape, found = values[name].shape, values[other].shape
    if isinstance(rule, Variance):
        if found != shape:
            raise ValueError(
                f"{rule} of buffer {name!r} must name a buffer of shape {shape}, got {found}"
            )
    elif found not in (shape[: len(found)], shape[len(shape) - len(found) :]):
        raise ValueError(
            f"{rule} of buffer {name!r} must name a buffer whose shape begins or ends {shape}, "
            f"got {found}"
        )


def spread(numbers: Array, shape: tuple[int, ...]) -> Array:
    """Counts of a ``WeightedMean``, reshaped to broadcast over values of ``shape``."""
    missing = len(shape) - numbers.ndim
    if shape[: numbers.ndim] == numbers.shape:
        return numbers.reshape(*numbers.shape, *[1] * missing)
    return numbers
