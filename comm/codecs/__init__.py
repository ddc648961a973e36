"""Codecs, which compress the values that are sent between hosts."""

from .cast import BFLOAT16, FLOAT16, Cast
from .codec import (
    Changes,
    Codec,
    PlacedCodec,
    Way,
    at,
    check,
    is_direct,
    is_placed,
    keyed,
    keyed_at,
)
from .scaled import E3M0, E5M2, Int8, Scaled, Sign, TwoBit
from .sparse import RandomK, TopK

__all__ = [
    "BFLOAT16",
    "E3M0",
    "E5M2",
    "FLOAT16",
    "Cast",
    "Changes",
    "Codec",
    "Int8",
    "PlacedCodec",
    "RandomK",
    "Scaled",
    "Sign",
    "TopK",
    "TwoBit",
    "Way",
    "at",
    "check",
    "is_direct",
    "is_placed",
    "keyed",
    "keyed_at",
]
