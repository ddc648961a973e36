"""What ``AutoSGD`` does: it measures, chooses a setting by a rule, and trains with it."""

from localsgd.auto.averager import AutoAverager
from localsgd.auto.inner import kind_of
from localsgd.auto.probes import Size, Task
from localsgd.auto.rule import Costs, Trainee, choose
from localsgd.auto.setting import CODECS, Setting

__all__ = [
    "CODECS",
    "AutoAverager",
    "Costs",
    "Setting",
    "Size",
    "Task",
    "Trainee",
    "choose",
    "kind_of",
]
