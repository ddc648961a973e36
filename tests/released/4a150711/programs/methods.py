from functools import partial

import numpy as np

from localsgd import Arena, DiLoCo, LowRankAverager, StreamingDiLoCo, codecs, optim

params = Arena({"w": np.zeros((20, 4)), "b": np.zeros(4)})
training = StreamingDiLoCo(optim.SGD(params, lr=0.1), merge=partial(LowRankAverager, rank=2))

inner = [optim.Muon(params.subset("w"), lr=0.1), optim.AdamW(params.subset("b"), lr=0.05)]
training = DiLoCo(inner, 30, outer_lr=0.7, outer_momentum=0.6, compress=codecs.TwoBit())
