"""``SampleCheck``: refuses to fall back to equal weights after ``record_samples``.

Recorded samples count for one average. A program that records them once, as the constant weights
of FedAvg suggest, would get equal weights in all later ones.
"""

from __future__ import annotations

from localsgd.comm.communicator import Communicator


class SampleCheck:
    """Knows which kinds of averages the program has weighted.

    Attributes:
        is_active: whether the program has recorded samples.
        skipped_step: the last step that this worker has skipped, which needs no samples.
    """

    def __init__(self) -> None:
        self.is_active = False
        self.skipped_step = 0
        self._weighted: set[int | str] = set()

    def check(self, kind: int | str, samples: int | None, group: Communicator, step: int) -> None:
        """Call it before an average. Collective if it raises.

        Args:
            kind: the level or fragment of a round, or a name.

        Raises:
            ValueError: if there are no samples, but an earlier average of this kind had some.
            MismatchError: instead, on every rank, if others have samples.
        """
        if samples is not None:
            self._weighted.add(kind)
        elif kind in self._weighted:
            group.collect_ranks(None, label=f"an average without record_samples() in step {step}")
            raise ValueError(
                "record_samples() only weights the next average, got no call for the one in step "
                f"{step}: call it in every step, with 1 for equal weights"
            )

    def reset(self) -> None:
        """Forgets earlier averages, since training continues from another step."""
        self._weighted.clear()
        self.skipped_step = 0
