"""Which kernels a process gets, and what it says if there are none."""

import shutil
import sys
import sysconfig
from pathlib import Path
from platform import machine
from types import SimpleNamespace

import numpy as np
import pytest

from localsgd.comm import native
from localsgd.comm.memory import ordering
from localsgd.comm.native import loading
from support.kernels import builds

pytestmark = pytest.mark.main


def test_the_widest_vectors_of_the_processor_are_used():
    widths = [kernels.VECTOR_BITS for kernels in builds()]
    flags = set(Path("/proc/cpuinfo").read_text().split() if machine() == "x86_64" else ())
    needs = {128: set(), 256: {"avx2"}, 512: {"avx512f", "avx512bw", "avx512dq", "avx512vl"}}
    assert widths == [bits for bits in needs if needs[bits] <= flags]
    assert native.describe() == f"compiled, with vectors of {widths[-1]} bits"


def test_the_import_leaves_subnormal_numbers_and_a_free_threaded_python_alone():
    builds()
    assert (np.array([3], np.uint32).view(np.float32) * np.float32(2)).view(np.uint32) == 6
    assert not (sysconfig.get_config_var("Py_GIL_DISABLED") and sys._is_gil_enabled())


def test_the_variable_turns_them_off(monkeypatch):
    monkeypatch.setenv("LOCALSGD_KERNELS", "0")
    assert loading.load() == (None, "LOCALSGD_KERNELS is 0")


def test_kernels_of_other_sources_never_run(tmp_path, monkeypatch):
    widest = builds()[-1]
    for path in Path(native.__file__).parent.glob("*.[ch]"):
        shutil.copy(path, tmp_path)
    monkeypatch.setattr(loading, "_FOLDER", tmp_path)
    assert loading.load() == (widest, "")
    with (tmp_path / "typed_mean.h").open("a") as file:
        file.write("\n")
    assert loading.load() == (None, "the C sources have changed since the kernels were compiled")


def test_kernels_that_fuse_a_product_and_a_sum_are_replaced_with_a_warning(monkeypatch, capsys):
    def mean(terms, step, targets):
        (first, second, third), weights, total = terms
        product = (first - third).astype(float) * float(np.float32(weights[2]))
        shift = ((first - second) * np.float32(weights[1]) + product).astype(np.float32)
        targets[0][0][...] = first - shift / np.float32(total)

    monkeypatch.delenv("LOCALSGD_KERNELS", raising=False)
    monkeypatch.setattr(loading, "usable_builds", lambda: [SimpleNamespace(mean=mean)])
    assert loading.load() == (None, "the compiled kernels give other bits than numpy")
    assert "Unset CC and CFLAGS, and install localsgd again" in capsys.readouterr().err


def test_without_kernels_a_counter_has_fences_on_other_processors_than_x86(monkeypatch):
    counter, fenced_at = memoryview(bytearray(8)).cast("q"), []
    fence = ordering._fence
    monkeypatch.setattr(native, "kernels", None)
    monkeypatch.setattr(ordering, "_KEEPS_ORDER", False)
    monkeypatch.setattr(ordering, "_fence", lambda: fence() or fenced_at.append(counter[0]))
    ordering.publish(counter, 2)
    assert not ordering.all_reached((counter,), 3) and ordering.all_reached((counter,), 2)
    assert fenced_at == [0, 2]
