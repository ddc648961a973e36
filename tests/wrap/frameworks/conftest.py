from frameworks.conftest import _without_compiling, pytest_configure  # noqa: F401
