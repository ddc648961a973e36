"""``localsgd wrap`` takes the flags that a release has logged, and logs and trains as it did."""

import json

import pytest

from released.continuing import RELEASED
from released.wrap_command import FILE, run, without_measurements

RUNS = [
    pytest.param(
        flags,
        stored,
        id=f"{path.parent.name} {flags[:16]}",
        # CI always replays the lines with rounds.
        marks=[pytest.mark.ci] if "period" in flags else [],
    )
    for path in sorted(RELEASED.glob(f"*/{FILE}"))
    for flags, stored in json.loads(path.read_text()).items()
]

# The changelog names these.
REWORDED = {
    "While gradients are exact, torch's DDP": "Until gradients are compressed, DDP",
    "exact gradients": "uncompressed gradients",
}


@pytest.mark.long
@pytest.mark.parametrize(("flags", "stored"), RUNS)
def test_wrap_logs_and_trains_as_it_did(flags, stored):
    """Scripts look for these lines; there may be further ones, and more text at their ends."""
    found = run(flags)
    for line in stored["lines"]:
        wanted = without_measurements(line, flags)
        for old, new in REWORDED.items():
            wanted = wanted.replace(old, new)
        assert wanted in without_measurements("\n".join(found["lines"]), flags)
    if "weights" in stored:
        # Another processor may round differently.
        assert found["weights"] == pytest.approx(stored["weights"], abs=1e-5)
