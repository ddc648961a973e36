from devices.conftest import mode, no_races, pytest_runtest_call, racing  # noqa: F401
