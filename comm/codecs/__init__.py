"""Codecs, which compress the values that are sent between hosts."""

from .cast import BFLOAT16, FLOAT16, Cast
from .codec import Codec, check, keyed, keyed_at
from .compression import Compression, Way
from .scaled import E3M0, E5M2, Int8, Scaled, Sign, TwoBit
from .sparse import RandomK, TopK

__all__ = [
    "BFLOAT16",
    "E3M0",
    "E5M2",
    "FLOAT16",
    "Cast",
    "Codec",
    "Compression",
    "Int8",
    "RandomK",
    "Scaled",
    "Sign",
    "TopK",
    "TwoBit",
    "Way",
    "check",
    "keyed",
    "keyed_at",
]
