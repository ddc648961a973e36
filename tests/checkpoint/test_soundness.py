"""NaN and infinity in weights or optimizer state never reach a checkpoint."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import numpy as np
import pytest
from safetensors.numpy import load_file

from checkpoint.saving import names
from localsgd import (
    Arena,
    Checkpoints,
    DecoupledDiLoCo,
    DiLoCo,
    Guard,
    LocalSGD,
    ModelAverager,
    NotFiniteError,
    PeriodicModelAverager,
    Preempted,
    every,
    optim,
    outer,
    run_threads,
    solo,
)
from localsgd.operations.checkpoint import checkpoints

pytestmark = [pytest.mark.main, pytest.mark.filterwarnings("ignore:.*NaN or infinity")]

LEAVES = Guard("leave out")


def train(saves, training, steps, spoiled_step, value=np.nan):
    """Rank 1 has this gradient in one step."""
    (params,) = training.optim.arenas
    for step in range(1, steps + 1):
        params.grad["w"][...] = value if (step, params.comm.rank) == (spoiled_step, 1) else -1
        with np.errstate(all="ignore"):
            training.step()
        saves.after(step)


@pytest.mark.parametrize("parts", [["params", "training"], ["training"], ["params"]])
def test_nan_between_rounds_raises_on_all_ranks_and_deletes_nothing(tmp_path, parts):
    def work(comm):
        params = Arena({"w": np.zeros(2)}, comm)
        training = DiLoCo(optim.SGD(params, lr=0.1), period=100)
        both = {"params": params, "training": training}
        given = {name: both[name] for name in parts}
        with Checkpoints(tmp_path, given, comm, when=every(2)) as saves:
            with pytest.raises(NotFiniteError, match=r"step 6 is not saved.* rank 1 .*'w'") as info:
                train(saves, training, 20, spoiled_step=5)
            assert info.value.ranks == (1,)

    run_threads(2, work)
    assert names(tmp_path) == ["2", "4"]


@pytest.mark.parametrize("guard", [Guard(), LEAVES])
def test_an_infinite_moment_beside_finite_weights_raises_since_no_round_repairs_it(tmp_path, guard):
    def work(comm):
        params = Arena({"w": np.zeros(2, np.float32)}, comm)
        training = LocalSGD(optim.Adam(params, lr=0.1), period=2, guard=guard)
        with Checkpoints(tmp_path, {"training": training}, comm, when=every(2)) as saves:
            with pytest.raises(NotFiniteError, match="step 4 is not saved.*exp_avg_sq"):
                train(saves, training, 8, spoiled_step=3, value=1e25)
            assert np.isfinite(params["w"]).all()

    run_threads(2, work)
    assert names(tmp_path) == ["2"]


def test_an_infinite_moment_of_the_outer_optimizer_raises(tmp_path):
    params = Arena({"w": np.zeros(2, np.float32)}, solo())
    training = LocalSGD(optim.SGD(params, lr=1.0), period=2, outer=outer.Adam(0.1))
    with Checkpoints(tmp_path, {"training": training}, solo(), when=every(2)) as saves:
        for _ in range(2):
            params.grad["w"][...] = 1e25
            with np.errstate(all="ignore"):
                training.step()
        assert np.isfinite(params["w"]).all()
        with pytest.raises(NotFiniteError, match="outer"):
            saves.save(2)


@pytest.mark.parametrize("form", ["in place", "new arrays", "one vector"])
def test_nan_in_the_plain_arrays_of_an_averager_raises(tmp_path, form):
    w = np.zeros((2, 2))
    state = {"model": w if form == "in place" else np.zeros(4), "epoch": 0}
    averager = ModelAverager(every(100), solo())
    with Checkpoints(tmp_path, {"state": state, "avg": averager}, solo(), when=every(1)) as saves:
        for step, change in enumerate([1.0, np.nan], 1):
            w = np.add(w, change, out=w if form == "in place" else None)
            averager.average_parameters(w)
            state["model"] = w.flatten() if form == "one vector" else w
            if step == 1:
                saves.after(step)
        with pytest.raises(NotFiniteError, match=r"parts\['state'\]\['model'\]"):
            saves.after(2)
    assert names(tmp_path) == ["1"]


def test_asynchronous_training_saves_a_worker_with_nan_once_its_flush_has_repaired_it(tmp_path):
    def work(comm):
        params = Arena({"w": np.zeros(2), "b": np.zeros(2)}, comm)
        inner = optim.SGD(params, lr=0.1, momentum=0.5)
        training = DecoupledDiLoCo(inner, 4, 2, staleness=10**9)
        with training, Checkpoints(tmp_path, {"t": training}, comm, when=every(99)) as saves:
            train(saves, training, 3, spoiled_step=3)
            saves.save(3)

    run_threads(2, work)
    arrays = load_file(tmp_path / "step-000000003" / "rank-00001.safetensors")
    assert arrays and all(np.isfinite(array).all() for array in arrays.values())


def test_a_worker_that_is_left_out_skips_the_saves_until_its_round(tmp_path):
    def work(comm):
        params = Arena({"w": np.zeros(2)}, comm)
        training = LocalSGD(optim.SGD(params, lr=1.0, momentum=0.5), period=8, guard=LEAVES)
        with Checkpoints(tmp_path, {"training": training}, comm, when=every(2), keep=9) as saves:
            train(saves, training, 10, spoiled_step=3)

    run_threads(2, work)
    assert names(tmp_path) == ["2", "8", "10"]


@pytest.mark.parametrize(("steps", "raises"), [(4, True), (5, True), (9, False)])
def test_the_end_raises_if_the_last_step_cannot_be_saved(tmp_path, steps, raises):
    def work(comm):
        params = Arena({"w": np.zeros(2)}, comm)
        training = LocalSGD(optim.SGD(params, lr=1.0), period=8, guard=LEAVES)
        saves = Checkpoints(tmp_path, {"training": training}, comm, when=every(2))
        train(saves, training, steps, spoiled_step=3)
        with suppress(NotFiniteError):
            saves.close()
            return False
        return True

    assert run_threads(2, work) == [raises] * 2


class Signaled:
    """Stands for the signal handler, which only the main thread can have."""

    def told_any(self, comm):
        return True

    def forget(self):
        pass


@pytest.mark.parametrize(("spoiled_step", "error"), [(3, Preempted), (1, NotFiniteError)])
def test_exit_code_75_needs_a_sound_checkpoint(tmp_path, monkeypatch, spoiled_step, error):
    monkeypatch.setattr(checkpoints, "Notice", Signaled)
    monkeypatch.setattr(checkpoints, "require_signals", lambda: None)

    def work(comm):
        params = Arena({"w": np.zeros(2)}, comm)
        training = LocalSGD(optim.SGD(params, lr=1.0), period=8, guard=LEAVES)
        parts = {"training": training}
        saves = Checkpoints(tmp_path, parts, comm, when=every(2), preemption=every(5))
        with pytest.raises(error) as info:
            train(saves, training, 8, spoiled_step)
        return getattr(info.value, "step", None)

    assert run_threads(2, work) == [2 if error is Preempted else None] * 2


class OwnOptimizer:
    def __init__(self, w):
        self.param_groups = [{"params": [w], "lr": 0.1}]
        self.velocity = np.zeros_like(w)

    def state_dict(self):
        return {"velocity": self.velocity, "best": np.array(np.inf), "norms": np.full(9, np.nan)}

    def load_state_dict(self, state):
        pass


def test_the_state_of_an_own_optimizer_is_checked_but_not_its_statistics(tmp_path):
    optimizer = OwnOptimizer(np.zeros(2))
    with Checkpoints(tmp_path, {"optimizer": optimizer}, solo(), when=every(1)) as saves:
        saves.save(1)
        optimizer.velocity[0] = np.inf
        with pytest.raises(NotFiniteError, match="velocity"):
            saves.save(2)


@pytest.mark.parametrize(
    "other",
    [
        {"mask": np.array([0, -np.inf])},
        {"history": np.full(2, np.nan), "epoch": 1},
        {"best": float("inf"), "last": float("nan")},
        {"best weights": {"w": np.full(2, np.nan)}},
        Arena({"mask": np.array([0, -np.inf])}, solo()),
    ],
    ids=["mask", "history", "best loss", "placeholder", "arena"],
)
def test_values_that_are_not_finite_on_purpose_are_saved_also_after_a_resume(tmp_path, other):
    for step in (1, 2):
        params = {"w": np.zeros(2)}
        averager = ModelAverager(every(1), solo())
        parts = {"params": params, "averager": averager, "other": other}
        with Checkpoints(tmp_path, parts, solo(), when=every(1)) as saves:
            saves.load()
            params["w"] += 1
            averager.average_parameters(params)
            assert saves.after(step)
    assert names(tmp_path) == ["1", "2"]


def test_a_program_may_restore_its_weights_before_it_saves(tmp_path):
    state = {"w": np.ones(2)}
    averager = ModelAverager(every(100), solo())
    with Checkpoints(tmp_path, {"state": state, "avg": averager}, solo(), when=every(1)) as saves:
        state["w"] += np.nan
        averager.average_parameters(state)
        state["w"] = np.ones(2)
        assert saves.after(1)


def test_without_a_guard_nothing_is_checked(tmp_path):
    params = Arena({"w": np.zeros(2)}, solo())
    training = LocalSGD(optim.SGD(params, lr=1.0), period=8, guard=None)
    with Checkpoints(tmp_path, {"training": training}, solo(), when=every(1)) as saves:
        params["w"][0] = np.nan
        assert saves.after(1)


def test_loaded_weights_may_keep_their_infinities_but_get_no_more(tmp_path):
    masked = Arena({"w": np.array([0, -np.inf])}, solo())
    with Checkpoints(tmp_path, {"params": masked}, solo(), when=every(1)) as saves:
        saves.save(1)
    params = Arena({"w": np.full(2, np.nan)}, solo())
    with Checkpoints(tmp_path, {"params": params}, solo(), when=every(1)) as saves:
        saves.load()
        saves.save(2)
        params["w"][0] = np.nan
        with pytest.raises(NotFiniteError):
            saves.save(3)


@pytest.mark.parametrize("kind", ["plain", "replaced", "arena", "alias"])
@pytest.mark.parametrize("is_new_each_time", [False, True])
def test_nan_in_a_trained_array_is_not_saved_without_the_averager_among_the_parts(
    tmp_path, kind, is_new_each_time
):
    is_plain = kind in ("plain", "replaced")
    params = {"w": np.zeros(2)} if is_plain else Arena({"w": np.zeros(2)}, solo())
    averager = PeriodicModelAverager(64, comm=solo())
    parts = {"params": {"w": params["w"], "epoch": 0} if kind == "alias" else params}
    parts["history"] = {"loss": np.full(2, np.nan)}
    saves = Checkpoints(tmp_path, parts, solo(), when=every(1))
    refused = pytest.raises(NotFiniteError, match=r"step 3 is not saved.*parts\['params'\]")
    for step, change in enumerate([1.0, 1.0, np.nan], 1):
        if kind == "replaced":
            params["w"] = params["w"] + change
        else:
            params["w"][...] += change
        averager.average_parameters(params)
        if is_new_each_time:
            saves.close()
            saves = Checkpoints(tmp_path, parts, solo(), when=every(1))
        with refused if step == 3 else nullcontext():
            saves.after(step)
    assert saves.load() == 2
    saves.close()


def test_a_new_checkpoints_does_not_take_a_diverged_weight_for_a_mask(tmp_path):
    params = Arena({"w": np.array([-np.inf, 0.0])}, solo())
    with Checkpoints(tmp_path, {"params": params}, solo(), when=every(1)) as saves:
        saves.save(1)
    params["w"][1] = np.inf
    saves = Checkpoints(tmp_path, {"params": params}, solo(), when=every(1))
    with pytest.raises(NotFiniteError):
        saves.save(2)
    saves.close()
