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

In a checkpoint, the ranks' files carry a stamp, which in a folder is ``localsgd_stamp.json``, so
that an old folder on one host is not mixed into the run. If a host other than the first

- has a checkpoint of the same name from another run, or from a job with another first host,
  resuming is refused;
- has only other runs, or has continued a run of transformers without the first host, transformers
  and accelerate refuse to resume from the last checkpoint;
- has other runs' checkpoints when old ones are deleted, they stay; transformers renames one that is
  in the way to ``set-aside-checkpoint-10``;
- cannot write to ``output_dir`` or ``dirpath``, training is refused at its start; accelerate warns
  for ``project_dir``.

On the disk of rank 0, each framework overwrites and deletes by its own rules. Lightning, Fabric and
accelerate overwrite a checkpoint of the same name on every host.

If a job is killed while it saves, transformers resumes from the new checkpoint if rank 0 has
finished it, and otherwise from the previous one, even if you pass it the unfinished folder. While
it overwrites a checkpoint, the old one is kept as ``_replaced-checkpoint-10``, so the disk needs
room for both.

If only some ranks have overwritten a checkpoint, Lightning, Fabric and accelerate resume from rank
0's model and optimizer, with a warning. They refuse it if the killed job had started from scratch,
and may do so if the first host's name or folder has changed. Then remove the file or folder that
the error names second; with Fabric, resume from another checkpoint. accelerate overwrites its files
in place, so a kill can damage rank 0's state, as under DDP.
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
