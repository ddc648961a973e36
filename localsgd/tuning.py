"""The settings of ``AutoSGD``, and the rule by which it chooses one."""

from localsgd.auto.rule import Costs, Inner, Trainee, choose, still_suits, with_momentum
from localsgd.auto.setting import CODECS, Setting

__all__ = [
    "CODECS",
    "Costs",
    "Inner",
    "Setting",
    "Trainee",
    "choose",
    "still_suits",
    "with_momentum",
]
