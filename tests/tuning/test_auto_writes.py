"""In local steps, numpy's ``AutoSGD`` does not mistake a program's own writes for progress."""

from copy import deepcopy

import ml_dtypes
import numpy as np
import pytest

from localsgd import Arena, AutoSGD, NotFiniteError, optim, run_threads

pytestmark = pytest.mark.main

HOSTS = "1+1+1+1"
RESTART = "rounds start again"


@pytest.fixture(autouse=True)
def slow_link(monkeypatch, caplog):
    monkeypatch.setenv("LOCALSGD_SLOW_LINK", "1")
    caplog.set_level("INFO", "localsgd")


def begin(comm, start, lr):
    params = Arena({"w": start, "empty": start[:0]}, comm)
    return params, AutoSGD(optim.SGD(params, lr=lr), synchronous=False)


def test_a_lasso_finds_its_solution():
    """That of |w - target|² / 2 + 0.3 |w| is the target minus 0.3."""

    def work(comm):
        params, training = begin(comm, np.zeros(2), 0.02)
        w = params["w"]
        for _ in range(1203):
            params.grad["w"] += w - [1.0, 0.5]
            training.step()
            w[:] = np.sign(w) * np.maximum(np.abs(w) - 0.02 * 0.3, 0)
        training.flush()
        assert training.setting.period and training.setting.lr_factor == 1
        return w.copy()

    np.testing.assert_allclose(run_threads(4, work, hosts=HOSTS), [[0.7, 0.2]] * 4, atol=0.02)


@pytest.mark.parametrize("dtype", [np.float64, ml_dtypes.bfloat16])
@pytest.mark.parametrize("then", ["nothing", "flush", "restart"])
def test_weights_that_are_reset_to_the_optimum_stay_there(then, dtype, caplog):
    def work(comm):
        params, training = begin(comm, np.zeros(8, dtype), 0.005)
        for step in range(1, 161):
            params.grad["w"] += params["w"] - dtype(1)
            training.step()
            if step == 50:
                params["w"] = np.ones(8, dtype)
                getattr(training, then, list)()
            assert step < 50 or (params["w"] == 1).all()

    run_threads(4, work, hosts=HOSTS)
    assert caplog.text.count(RESTART) == (then != "restart")


def resumed_and_whole(comm, saved_step):
    """The weights of a job with a write after step 50, whose round fails from step 56 to 58."""

    def train(params, training, last_step):
        while training.steps < last_step:
            params.grad["w"] += params["w"] - comm.rank
            training.step()
            if training.steps == 50:
                params["w"] = np.full(8, 5.0)

    params, training = begin(comm, np.zeros(8), 0.005)
    train(params, training, saved_step)
    loaded, resumed = begin(comm, np.zeros(8), 0.005)
    loaded.flat = params.flat
    resumed.load_state_dict(deepcopy(training.state_dict()))
    train(params, training, 120)
    train(loaded, resumed, 120)
    return loaded.flat.tolist(), params.flat.tolist()


@pytest.mark.parametrize("saved_step", [51, 70])
def test_a_job_that_is_resumed_after_a_write_continues_bit_for_bit(saved_step):
    for resumed, whole in run_threads(4, resumed_and_whole, saved_step, hosts=HOSTS):
        assert resumed == whole


def test_a_job_that_is_resumed_during_the_failed_round_restarts_in_the_next(caplog):
    run_threads(4, resumed_and_whole, 57, hosts=HOSTS)
    assert f"after step 66, {RESTART}" in caplog.text


def test_flushes_skipped_steps_and_frozen_layers_are_no_writes(caplog):
    def work(comm):
        params = Arena({"w": np.zeros(8), "head": np.zeros(8)}, comm)
        training = AutoSGD(optim.SGD([params.subset(["w"])], lr=0.005), synchronous=False)
        for step in range(1, 121):
            params.grad.flat[:] = params.flat - comm.rank
            if step % 7 == comm.rank:
                training.skip_step()
            else:
                training.step()
            if step % 25 == 0:
                training.flush()
            if step == 60:
                training.add_param_group({"params": params.subset(["head"])})
        assert training.setting.lr_factor < 1

    run_threads(4, work, hosts=HOSTS)
    assert RESTART not in caplog.text


def test_nan_in_the_weights_is_still_an_error():
    def work(comm):
        params, training = begin(comm, np.zeros(8), 0.005)
        training.step()
        params["w"] = np.full(8, np.nan if comm.rank else 9.0)
        for _ in range(64):
            training.step()

    with pytest.raises(NotFiniteError):
        run_threads(4, work, hosts=HOSTS)
