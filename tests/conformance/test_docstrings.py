"""The examples in the docstrings of the core hold on any number of ranks."""

import pytest

import localsgd
from support.pages import CORE_CLASSES, require_examples_hold


@pytest.mark.parametrize("name", CORE_CLASSES)
def test_the_example_holds(name):
    require_examples_hold(getattr(localsgd, name))
