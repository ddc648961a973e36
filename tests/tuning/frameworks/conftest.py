from frameworks.conftest import _without_earlier_options, pytest_configure  # noqa: F401
