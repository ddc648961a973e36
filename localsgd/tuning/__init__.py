"""The settings of ``AutoSGD``, and the rule by which it chooses one.

``docs/local-steps.md`` has the outer momentum and the factor of the rate from which the rule
starts, for each kind of optimizer and n workers. The 8-bit, 4-bit and paged optimizers of
bitsandbytes and torchao count as their 32-bit versions. A variant of Adam with an additional
momentum gets plain averaging. ``SharedDiLoCo`` gives Adam the values for more workers or longer
periods, even on two workers with a short period.

**The inner optimizer.** If steps become k times shorter, the momentum β of Adam or SGD becomes
``max(0.5, β^k)``, unless it is lower already; SGD's rate makes up for that. With Adam and Muon,
except those of optax:

- beta2 becomes ``beta2^(1/n)``, at most 0.999, since a worker sees 1/n of the samples.
- Decoupled weight decay is divided by √n, since noise slows the rest of a step by that much.
- Every 8 rounds, but at least 128 steps apart, workers exchange the row and column means of Adam's
  second moments. This matters if their data differ. Sharded models do not.

When a schedule lowers the rate, the factor is multiplied by ``(highest rate / current rate)^0.3``,
up to 1, since averaging already removes noise. It stays constant with Adam on two workers at
periods below 16, with Muon, with optax, and if the rate is a tensor, unless the optimizer is
torchao's. When ``beta2_root`` begins, changes or ends, Adam's moments are rescaled so that its
steps keep their length.

**Stability.** Outer momentum and late rounds could amplify an oscillation, so both are limited:

- Outer momentum starts low, which suits a short training: in round k it is at most ``k / (k + 4)``.
  It never exceeds about a quarter of ``period · (1 - β)``, with the β of local steps.
- If that product is below about 2.3, workers apply only a part of a round that arrives late
  (``mixing``), and later rounds remove the rest of their differences.
- The period is at least 8, or 11 for blocking rounds of SGD with momentum and of optimizers with
  plain averaging. A momentum above 0.9 needs longer ones; above 0.993, ``AutoSGD`` warns.

On a quadratic loss, local steps are then stable up to at least 70 % of the curvature at which the
optimizer would diverge at its highest rate. ``tests/tuning/test_auto_stability.py`` computes that,
without compression. For Adam it assumes that noise dominates the second moment, which makes the
steps of n workers √n times shorter.

**Where the optimizer stays as it is:**

- With two workers, a period below 16 and a delay of at most 1, only outer momentum is added, except
  with SGD, and with a tested Adam in float32 if ``Trainee.has_safeguards``. The same holds if the
  limits leave too little outer momentum to make up for a lower rate, as for Muon with short
  periods.
- If most parameters have 16 bits, the rate stays, since smaller updates would be rounded away.
  Outer momentum is lower, so that ``factor / (1 - momentum)`` stays the same.
- Under ``wrap``, groups of parameters outside of DDP keep their values. If such a parameter is in
  one group with shared ones, all groups do.
- When rounds start again, rate and momentum begin at the program's values, and fall as the outer
  momentum builds up.
- Models that train against each other, as in a GAN, get plain averaging, since outer momentum makes
  them oscillate. ``AutoSGD`` assumes such models if Adam's beta1 is at most 0.5. It also does if
  several optimizers, none of them Muon, train one DDP model under ``wrap``, or each have their own
  ``AutoSGD``. For parts of a model that work together, use one optimizer with several groups, or
  pass a list to one ``AutoSGD``.

**Bits.** Rounds usually have 8 or 2 bits per value. Two or three hosts send their changes directly
to each other, and use 1 bit if that saves more than about 16 steps of the period. With SGD, rounds
have at least 4 bits: its updates vary widely between neighboring weights, and fewer bits round the
small ones up so far that training can end in NaN. Rounds in 1 and 2 bits cannot express zero, so
values without a gradient, such as an embedding's padding row, can move by as much as two or three
steps of Adam.
"""

from localsgd.tuning.forecast import Costs, Trainee, choose, with_momentum
from localsgd.tuning.hyperparameters import Inner
from localsgd.tuning.setting import CODECS, Setting

__all__ = [
    "CODECS",
    "Costs",
    "Inner",
    "Setting",
    "Trainee",
    "choose",
    "with_momentum",
]
