"""Local SGD with transformers, TRL, sentence-transformers, Lightning and accelerate.

A framework sees the job as it does under DDP, so its own code divides the data, chooses the device,
gathers and logs. Only the DDP wrapper and the optimizer are replaced. A framework is imported only
if the program uses it.

Three classes do the same as ``attach``. They let each worker keep its own caches, that is, buffers
that are not saved or that workers resize differently; ``attach`` requires equal ones.

- ``transformers.LocalSGDTrainer(model, args, averaging=…)``: a single rank may create it, evaluate
  and log. Each worker evaluates all data, and samples are divided as by ``DistributedSampler``. To
  extend another trainer, put it first: ``class Mine(LocalSGDTrainer, SFTTrainer)``.
- ``accelerate.LocalSGDAccelerator(averaging)`` needs no ``connect()``. Its loaders never
  communicate, and ``gather`` takes tensors of different lengths.
- ``lightning.LocalSGDStrategy(averaging)`` has no further differences.

``private_world()`` returns the workers like ``connect()``, but frameworks see a single process
until a class, ``attach`` or ``connect()`` needs the job. ``LocalSGDTrainer`` needs it in
``train()``, and then also saves a whole checkpoint of each worker, as ``rank-1/checkpoint-10``.
Programs that a rank starts see the job only after ``connect()``, or ``attach`` with Lightning.
"""

from typing import TYPE_CHECKING, Any

from localsgd.on_demand import find as _find

# On demand, since wrap needs only the module statistics.
if TYPE_CHECKING:
    from localsgd.frameworks.attaching import attach
    from localsgd.frameworks.job import connect, private_world

__all__ = [
    "attach",
    "connect",
    "private_world",
]


def __getattr__(name: str) -> Any:
    return _find(__name__, name, ("job", "attaching"))


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
