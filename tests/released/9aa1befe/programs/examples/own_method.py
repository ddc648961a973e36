"""Write a method: an object that declares its arrays in ``keeps``, and has a ``merge``.

It works with checkpoints, with another number of workers, with an outer optimizer, and when
workers are lost. Run it with ``localsgd run -n 4 examples/own_method.py``.
"""

import numpy as np

from localsgd import Arena, ModelAverager, every, world
from localsgd.store import Keep


class Smooth:
    """Moves all workers by a running mean of their changes in each round."""

    def __init__(self, share=0.5):
        self.share = share

    def keeps(self):
        return {"running": Keep("zeros")}

    def merge(self, index, arena, kept, group, weight, label):
        moved = kept["anchor"] - arena.flat
        group.allreduce(moved, "mean", weight=weight, label=label)
        running = self.share * moved + (1 - self.share) * kept["running"]
        return running, {"running": running}


params = Arena({"w": np.zeros(2)}, world())
averager = ModelAverager(every(1), merge=Smooth())
averager.begin(params)
for _ in range(2):
    params["w"] += [4, 8]
    averager.average_parameters(params)
# Half of the first change, then half of the second and a quarter of the first: [5. 10.]
print(params["w"])
