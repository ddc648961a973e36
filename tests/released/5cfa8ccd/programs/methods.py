import numpy as np

from localsgd import Arena, DiLoCo, lr, optim, world

comm = world()
params = Arena({"w": np.zeros((20, 4)), "b": np.zeros(4)}, comm)


def factor(step):
    """Falls to 0; after the warm-up of 1000 steps it is √n times as large."""
    return (1 - step / 5000) * (1.0 if step < 1000 else comm.size**0.5)


training = DiLoCo(
    optim.AdamW(params, lr=1e-3),
    period=30,
    outer_momentum=0.3,
    warmup_steps=1000,
    rate=lr.from_function(factor),
)

from localsgd import HierarchicalModelAverager, PostLocalSGDOptimizer

averager = HierarchicalModelAverager({4: "host", 16: "world"}, comm=comm)
training = PostLocalSGDOptimizer(optim.SGD(params, lr=0.1), averager)

from functools import partial

from localsgd import LowRankAverager, StreamingDiLoCo

training = StreamingDiLoCo(optim.SGD(params, lr=0.1), merge=partial(LowRankAverager, rank=2))

from localsgd import codecs

rest = optim.AdamW(params.subset("b"), lr=0.05)
muon = optim.Muon(params.subset("w"), lr=0.1)
training = DiLoCo([muon, rest], 30, outer_lr=0.7, outer_momentum=0.6, compress=codecs.TwoBit())
