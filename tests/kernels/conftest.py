# Before torch's compiler imports Triton.
import support.interpreted_kernels  # noqa: F401

# isort: split
from devices.conftest import no_races  # noqa: F401
