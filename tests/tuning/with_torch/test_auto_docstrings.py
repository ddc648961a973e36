"""The examples in the docstrings of both classes named ``AutoSGD``."""

import pytest

import localsgd
import localsgd.torch
from support.pages import require_examples_hold


@pytest.mark.parametrize("package", [localsgd, localsgd.torch])
def test_the_example_holds(package):
    require_examples_hold(package.AutoSGD)
