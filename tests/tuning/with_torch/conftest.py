from with_torch.conftest import pytest_runtest_call  # noqa: F401
