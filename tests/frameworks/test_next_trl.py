"""TRL's metrics stay on a worker only if they can be combined later."""

from importlib import import_module
from types import FunctionType

import pytest

from localsgd.frameworks.statistics import METRICS, Statistics
from support.renaming import hide


def stays_local_in(module, function):
    code = (lambda statistics: statistics.stays_local()).__code__.replace(co_name=function)
    return FunctionType(code, vars(import_module(module)))(Statistics("auto"))


@pytest.mark.parametrize("name", ["_metrics", "_total_train_tokens"])
@pytest.mark.parametrize(("module", "function"), sorted(METRICS))
def test_all_workers_gather_if_trl_renames_its_records(monkeypatch, module, function, name):
    assert stays_local_in(module, function)
    hide(monkeypatch, "attributes", module, name)
    assert not stays_local_in(module, function)
