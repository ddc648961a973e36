"""A feature applies all of its patches, or none."""

import sys
from types import ModuleType

import pytest

from localsgd.comm.support import patches
from localsgd.comm.support.patches import Feature, patched

pytestmark = pytest.mark.main


@pytest.fixture
def library(monkeypatch):
    class Numbers:
        @staticmethod
        def double(value):
            return 2 * value

    module = ModuleType("library")
    vars(module).update(__version__="1.2", Numbers=Numbers, _one=lambda: 1)
    monkeypatch.setitem(sys.modules, "library", module)
    monkeypatch.setattr(patches, "FEATURES", {})
    return module


def adding(**options):
    feature = Feature("adding", lost="nothing is added", **options)

    @feature.patch("library", "_one")
    @feature.patch("library:Numbers", "double")
    def add(amount, original, *arguments):
        return original(*arguments) + amount

    return feature


def test_patches_apply_once_and_get_the_context(library):
    feature = adding()
    assert feature.use(10) and feature.use(100)
    assert (library._one(), library.Numbers().double(3)) == (11, 16)


def test_a_missing_name_leaves_the_others_unpatched_with_one_warning(library, capsys):
    del library._one
    feature = adding()
    assert not feature.use(10) and not feature.use(10)
    assert library.Numbers.double(3) == 6
    warning = "nothing is added, since in library 1.2, library lacks _one: upgrade"
    assert capsys.readouterr().err.count(warning) == 1


def test_a_required_feature_refuses_only_when_it_is_used(library):
    feature = adding(is_required=True, needs={"library.moved": ["helper"]})
    assert not feature.install(10)
    with pytest.raises(RuntimeError, match=r"library\.moved lacks helper"):
        feature.use(10)


def test_a_block_restores_static_and_inherited_methods(library):
    class Derived(library.Numbers):
        pass

    with patched(Derived, double=None), patched(library.Numbers, double=None):
        assert Derived.double is None
    assert Derived().double(3) == 6
    assert "double" not in vars(Derived)
