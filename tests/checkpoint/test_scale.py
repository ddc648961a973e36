"""Long jobs and large or malformed states."""

import numpy as np
import pytest

from checkpoint.saving import Saving, names
from localsgd import Checkpoints, ModelAverager, every, run_threads, solo
from localsgd.operations.checkpoint import memory
from localsgd.operations.checkpoint.files import Manifest

pytestmark = pytest.mark.main


def test_a_save_reads_no_more_manifests_beside_many_checkpoints(tmp_path, monkeypatch):
    paths = []
    read = Manifest.read
    monkeypatch.setattr(Manifest, "read", lambda path: paths.append(path) or read(path))
    saving = Saving(tmp_path, keep=30)
    counts = []
    for step in range(1, 41):
        paths.clear()
        saving.save(step)
        counts.append(len(paths))
    saving.saves.close()
    assert counts[-1] == counts[5]
    assert names(tmp_path) == [str(step) for step in range(11, 41)]


def test_a_load_never_compares_all_arrays_with_each_other(tmp_path, monkeypatch):
    ranges = []
    byte_range = memory.byte_range
    monkeypatch.setattr(memory, "byte_range", lambda array: ranges.append(0) or byte_range(array))
    monkeypatch.setattr(np, "shares_memory", lambda *_: pytest.fail("compares two arrays"))
    state = {"table": np.zeros(100_000), "layers": [np.zeros(2) for _ in range(500)], "step": 0}
    with Checkpoints(tmp_path, {"state": state}, solo(), when=every(1)) as saves:
        saves.save(1)
        assert saves.load() == 1
    assert 500 < len(ranges) < 10 * 500


def containing_itself():
    tree = {"w": np.zeros(4)}
    tree["parent"] = tree
    return tree


def too_deep():
    tree = {"w": np.zeros(4)}
    for _ in range(5000):
        tree = {"parent": tree}
    return tree


@pytest.mark.parametrize("make", [containing_itself, too_deep])
def test_a_tree_without_an_end_is_refused_by_name(tmp_path, make):
    def refused():
        return pytest.raises((TypeError, ValueError), match=r"at most 100 levels.*parent")

    with refused():
        ModelAverager(every(1), solo()).average_parameters(make())
    for comm in (None, solo()):
        with refused():
            Checkpoints(tmp_path, {"params": make()}, comm, when=every(1))
    state = {"step": 0}
    with Checkpoints(tmp_path, {"state": state}, solo(), when=every(1)) as saves:
        state["later"] = make()
        with refused():
            saves.save(1)


class SavesMeanwhile:
    """A part that calls a function when it is loaded on another number of ranks."""

    def __init__(self, meanwhile=None):
        self._meanwhile = meanwhile

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

    def resized_state(self, saved):
        self._meanwhile()
        return {}


def test_a_load_succeeds_although_a_saving_job_removes_its_checkpoint(tmp_path):
    def train(comm, steps):
        params = {"w": np.zeros(1)}
        parts = {"first": SavesMeanwhile(), "params": params}
        with Checkpoints(tmp_path, parts, comm, when=every(1)) as saves:
            saves.load()
            for step in steps:
                params["w"][0] = 10 * step + comm.rank
                saves.after(step)

    run_threads(4, train, [1])
    params = {"w": np.zeros(1)}
    parts = {"first": SavesMeanwhile(lambda: run_threads(4, train, [2, 3])), "params": params}
    with (
        Checkpoints(tmp_path, parts, solo(), when=every(1)) as saves,
        pytest.warns(UserWarning, match="saved by 4 ranks"),
    ):
        assert saves.load() == 1
    assert params["w"][0] == 11.5
    assert names(tmp_path) == ["2", "3"]
