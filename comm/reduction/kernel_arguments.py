"""Finds out whether the kernels can take a mean, and describes it to them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from ..communicator import Array, ScalarRule
from ..dtypes import FLOATS, work_dtype
from .formulas import FORMULAS

if TYPE_CHECKING:
    from ..native._kernels import OuterStep, Terms

KERNEL_DTYPES = frozenset(FLOATS[1:])


def fit_kernels(arrays: Sequence[Array], work: np.dtype[Any]) -> bool:
    """Whether the kernels take these arrays in a mean whose arithmetic has the dtype ``work``."""
    dtypes = {array.dtype for array in arrays}
    if not dtypes <= KERNEL_DTYPES or any(work_dtype(dtype) != work for dtype in dtypes):
        return False
    return all(array.flags.c_contiguous for array in arrays)


def built_in_rule(update: object, dtype: np.dtype[Any]) -> ScalarRule | None:
    """The rule of an update of parameters in this dtype, if the kernels have its formula."""
    rule: ScalarRule | None = getattr(update, "rule", None)
    if getattr(rule, "step", None) not in FORMULAS:
        return None
    assert rule is not None
    anchor, *state = rule.kept
    work = work_dtype(dtype)
    has_dtypes = anchor.dtype == dtype and all(array.dtype == work for array in state)
    return rule if has_dtypes and fit_kernels(rule.kept, work) else None


def rule_of_shard(update: object, dtype: np.dtype[Any], shard: slice) -> ScalarRule | None:
    """As ``built_in_rule``, if the rule's arrays have the elements of this shard."""
    rule = built_in_rule(update, dtype)
    return rule if rule is not None and rule.kept[0].size == shard.stop - shard.start else None


def step_of(rule: ScalarRule | None, part: slice) -> OuterStep | None:
    """The step of a built-in rule for a part of its arrays."""
    if rule is None:
        return None
    state = rule.kept[1][part] if len(rule.kept) > 1 else None
    return FORMULAS.index(rule.step), rule.kept[0][part], state, rule.numbers


def terms_of(parts: Sequence[Array], weights: Sequence[float]) -> Terms:
    """The parts with a weight above 0."""
    if min(weights) <= 0:
        parts = [part for part, weight in zip(parts, weights, strict=True) if weight > 0]
        weights = [weight for weight in weights if weight > 0]
    return parts, weights, sum(weights)
