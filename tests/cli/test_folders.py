"""``localsgd status`` and ``export`` for the folders of an ordinary job."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner
from ml_dtypes import bfloat16
from safetensors.numpy import load_file

from localsgd import (
    Arena,
    Buffers,
    Checkpoints,
    LocalSGD,
    PeriodicModelAverager,
    Telemetry,
    every,
    optim,
    run_threads,
    solo,
)
from localsgd.cli.commands import localsgd

pytestmark = pytest.mark.main

RELEASED = Path(__file__).parents[1] / "released"


def invoke(*words):
    return CliRunner().invoke(localsgd, [*map(str, words)])


def exported(folder, tmp_path):
    ended = invoke("export", folder, tmp_path / "model.safetensors")
    assert ended.exit_code == 0, ended.output
    arrays = load_file(tmp_path / "model.safetensors")
    return {name: array.tolist() for name, array in arrays.items()}


def train(folder, parts_of=lambda params, training: {"params": params, "training": training}):
    """Three workers, of which rank r moves by r in each step, save after steps 2 and 4."""

    def work(comm):
        params = Arena({"w": np.zeros(2), "b": np.ones(1)}, comm)
        training = LocalSGD(optim.SGD(params, lr=1.0), 100)
        parts = parts_of(params, training)
        with (
            Checkpoints(folder, parts, when=every(2)) as saves,
            Telemetry(folder / "telemetry", training) as telemetry,
        ):
            for step in range(1, 5):
                params.grad["w"][...] = -comm.rank
                training.step()
                telemetry.log(loss=1 / step, val_loss=float(comm.rank))
                saves.after(step)

    run_threads(3, work)


def test_export_writes_the_mean_of_the_newest_or_the_named_checkpoint(tmp_path):
    train(tmp_path / "run")
    assert exported(tmp_path / "run", tmp_path) == {"w": [4, 4], "b": [1]}
    assert exported(tmp_path / "run/step-000000002", tmp_path) == {"w": [2, 2], "b": [1]}


def test_export_finds_the_weights_that_only_the_training_has_saved(tmp_path):
    history = {"loss": np.zeros(3)}
    train(tmp_path / "run", lambda params, training: {"training": training, "history": history})
    assert exported(tmp_path / "run", tmp_path) == {"w": [4, 4], "b": [1]}


def test_export_takes_the_arrays_of_an_averager_from_a_dict_with_other_entries(tmp_path):
    def work(comm):
        layer = {"w": np.zeros(1, bfloat16), "mask": np.array([-np.inf, 0.1], np.float32)}
        averager = PeriodicModelAverager(100, warmup_steps=9, comm=comm)
        state = {"layer": layer, "losses": np.zeros(comm.rank + 1), "epoch": 3}
        with Checkpoints(tmp_path, {"state": state, "averager": averager}, when=every(1)) as saves:
            layer["w"] += comm.rank
            averager.average_parameters(layer["w"])
            saves.after(1)

    run_threads(2, work)
    assert exported(tmp_path, tmp_path) == {"layer.w": [0.5]}


def test_export_names_several_models_and_keeps_equal_values_and_buffers(tmp_path):
    def work(comm):
        first = Arena({"w": np.array([-np.inf, 0.1])}, comm)
        second = Arena({"w": np.zeros(1)}, comm)
        second["w"] += 3 * comm.rank
        buffers = Buffers({"count": np.full(1, 7 + comm.rank)}, comm=comm)
        training = LocalSGD(optim.SGD(second, lr=1.0), 100, buffers=buffers)
        parts = {"first": first, "second": second, "training": training}
        with Checkpoints(tmp_path, parts, when=every(1)) as saves:
            saves.save(0)

    run_threads(3, work)
    expected = {"first.w": [-np.inf, 0.1], "second.w": [3], "count": [7]}
    assert exported(tmp_path, tmp_path) == expected


def test_export_refuses_a_damaged_checkpoint(tmp_path):
    train(tmp_path / "run")
    shutil.rmtree(tmp_path / "run/step-000000002")
    (tmp_path / "run/step-000000004/rank-00001.safetensors").write_bytes(b"damaged")
    ended = invoke("export", tmp_path / "run", tmp_path / "model")
    assert ended.exit_code == 1 and "rank-00001.safetensors" in ended.output
    assert not (tmp_path / "model").exists()


@pytest.mark.parametrize("folder", sorted(RELEASED.glob("*/checkpoints/numpy")), ids=str)
def test_export_reads_the_checkpoints_of_releases(tmp_path, folder):
    shutil.copytree(folder, tmp_path / "run")
    assert exported(tmp_path / "run", tmp_path)


def test_a_folder_without_a_model_or_a_run_is_refused(tmp_path):
    for command in (["status", tmp_path], ["export", tmp_path, tmp_path / "model"]):
        ended = invoke(*command)
        assert ended.exit_code == 1 and "has no checkpoint" in ended.output
    with Checkpoints(tmp_path, {"notes": {"epoch": 1}}, solo(), when=every(1)) as saves:
        saves.save(1)
    assert "no model among its parts ['notes']" in invoke(*command).output
