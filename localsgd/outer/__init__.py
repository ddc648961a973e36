"""Outer optimizers, which use the workers' mean to update the parameters of the last round."""

from localsgd.outer.anchor import ANCHOR, Anchor, Numbers, blocks
from localsgd.outer.fedopt import Adagrad, Adam, Yogi
from localsgd.outer.heloco import HeLoCo
from localsgd.outer.outer_optimizer import BMUF, SGD, Block, OuterOptimizer
from localsgd.outer.slowmo import HasGroups, SlowMo
from localsgd.outer.using import using

__all__ = [
    "ANCHOR",
    "BMUF",
    "SGD",
    "Adagrad",
    "Adam",
    "Anchor",
    "Block",
    "HasGroups",
    "HeLoCo",
    "Numbers",
    "OuterOptimizer",
    "SlowMo",
    "Yogi",
    "blocks",
    "using",
]
