"""``localsgd export`` for the folders of an ordinary job."""

import os
import shlex
import shutil
import signal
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
    ModelAverager,
    PeriodicModelAverager,
    StreamingAverager,
    Telemetry,
    every,
    optim,
    run_threads,
    solo,
)
from localsgd.arrays import Variance
from localsgd.cli import model_file
from localsgd.cli.commands import localsgd

pytestmark = pytest.mark.main

RELEASED = Path(__file__).parents[1] / "released"


def invoke(*words):
    return CliRunner().invoke(localsgd, [*map(str, words)])


def exported(folder, tmp_path, *options):
    ended = invoke("export", folder, tmp_path / "model.safetensors", *options)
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


def test_export_takes_a_dict_with_an_averaged_array_whole(tmp_path):
    def work(comm):
        layer = {"w": np.zeros(1, bfloat16), "mask": np.array([-np.inf, 0.1], np.float32)}
        averager = PeriodicModelAverager(100, warmup_steps=9, comm=comm)
        state = {"layer": layer, "losses": np.zeros(comm.rank + 1), "epoch": 3}
        with Checkpoints(tmp_path, {"state": state, "averager": averager}, when=every(1)) as saves:
            layer["w"] += comm.rank
            averager.average_parameters(layer["w"])
            saves.after(1)

    run_threads(2, work)
    mask = [-np.inf, np.float32(0.1)]
    assert exported(tmp_path, tmp_path) == {"layer.w": [0.5], "layer.mask": mask, "losses": [0]}
    assert exported(tmp_path, tmp_path, "--part", "state.layer") == {"w": [0.5], "mask": mask}
    lines = invoke("export", tmp_path, tmp_path / "model").output.splitlines()
    assert lines[1:] == [
        "parts taken: state",
        "parts left out: averager",
        "entries left out, which safetensors cannot hold: epoch",
    ]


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


def test_export_takes_the_previous_checkpoint_and_names_the_damage(tmp_path):
    train(tmp_path / "run")
    with (tmp_path / "run/step-000000004/rank-00002.safetensors").open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"x")
    skipped, taken, *_ = invoke("export", tmp_path / "run", tmp_path / "model").output.splitlines()
    assert "rank-00002.safetensors is damaged" in skipped and "the model of step 2" in taken


def test_export_reads_the_folder_that_it_is_given_whatever_its_name(tmp_path):
    train(tmp_path / "run")
    shutil.copytree(tmp_path / "run/step-000000002", tmp_path / "run/step-000000004.set-aside")
    assert exported(tmp_path / "run/step-000000004.set-aside", tmp_path)["w"] == [2, 2]


@pytest.mark.parametrize("is_among_parts", [True, False])
def test_a_flush_a_resume_on_fewer_ranks_and_an_export_give_one_model(tmp_path, is_among_parts):
    def parts_of(comm):
        values = {"mean": np.zeros(1), "var": np.ones(1), "queue": np.zeros(1)}
        rules = {"var": Variance(mean="mean"), "queue": "first"}
        parts = {"params": {"w": np.zeros(1)}, "buffers": Buffers(values, rules, comm)}
        averager = ModelAverager(every(100), comm)
        return parts | ({"averager": averager} if is_among_parts else {}), averager

    def model_in(parts):
        return {name: it.tolist() for name, it in {**parts["params"], **parts["buffers"]}.items()}

    def work(comm):
        parts, averager = parts_of(comm)
        with Checkpoints(tmp_path, parts, comm, when=every(1)) as saves:
            for array in (parts["params"]["w"], *map(parts["buffers"].get, ("mean", "queue"))):
                array[...] = [9, 4, 8][comm.rank]
            averager.record_samples([0, 300, 100][comm.rank])
            averager.average_parameters(parts["params"], [parts["buffers"]])
            saves.after(1)
        averager.flush(parts["params"], [parts["buffers"]])
        return model_in(parts)

    expected = {"w": [5], "mean": [5], "var": [1 + 0.75 * 1 + 0.25 * 9], "queue": [4]}
    assert run_threads(3, work)[0] == exported(tmp_path, tmp_path) == expected
    parts, _ = parts_of(solo())
    with (
        Checkpoints(tmp_path, parts, solo(), when=every(1)) as saves,
        pytest.warns(match="3 ranks"),
    ):
        saves.load()
    assert model_in(parts) == expected


def test_export_applies_the_running_round_as_a_flush_does(tmp_path):
    def work(comm):
        params = Arena({"a": np.zeros(2), "b": np.zeros(2)}, comm)
        averager = StreamingAverager(4, 2, comm, delay=2, mixing=0.5)
        averager.begin(params)
        parts = {"params": params, "averager": averager}
        with Checkpoints(tmp_path, parts, comm, when=every(100)) as saves:
            for step in range(1, 6):
                for array in params.values():
                    array += step * comm.rank
                averager.record_samples(step if comm.rank else 2)
                averager.average_parameters(params)
                saves.after(step)
        averager.flush(params)
        return {name: pytest.approx(array.tolist()) for name, array in params.items()}

    assert run_threads(2, work)[0] == exported(tmp_path, tmp_path)


def test_export_refuses_the_mean_of_groups_that_train_different_models(tmp_path):
    def work(comm):
        params = Arena({"w": np.full(1, float(comm.rank % 2))}, comm.split(comm.rank % 2))
        with Checkpoints(tmp_path, {"params": params}, comm, when=every(1)) as saves:
            saves.save(1)

    run_threads(4, work)
    ended = invoke("export", tmp_path, tmp_path / "model")
    assert ended.exit_code == 1 and "groups of 2 of the 4 workers" in ended.output


def test_export_asks_for_the_part_if_several_may_be_the_model(tmp_path):
    parts = {"state": {"w": np.ones(1), "epoch": 0}, "momentum": {"w": np.zeros(1)}}
    with Checkpoints(tmp_path, parts, solo(), when=every(1)) as saves:
        saves.save(1)
    ended = invoke("export", tmp_path, tmp_path / "model")
    assert ended.exit_code == 1 and "as in --part state" in ended.output
    assert exported(tmp_path, tmp_path, "--part", "state") == {"w": [1]}
    ended = invoke("export", tmp_path, tmp_path / "model", "--part", "other")
    assert "--part must be among ['state', 'momentum'], got 'other'" in ended.output


def test_a_signal_while_the_file_is_written_leaves_nothing_behind(tmp_path, monkeypatch):
    def interrupted(arrays, metadata):
        yield b"begun"
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(model_file, "content_of", interrupted)
    (tmp_path / ".model.draft-of-a-killed-export").touch()
    with pytest.raises(SystemExit, match="143"):
        model_file.write_model({}, tmp_path / "model", {})
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "folder", sorted(RELEASED.glob("*/checkpoints/*")), ids=lambda path: "/".join(path.parts[-3:])
)
def test_a_checkpoint_of_each_release_exports_or_names_a_part_that_does(tmp_path, folder):
    ended = invoke("export", folder, tmp_path / "model")
    advice = shlex.split(ended.output.partition("as in ")[2]) if ended.exit_code else []
    assert exported(folder, tmp_path, *advice)


def test_a_folder_without_a_model_or_a_run_is_refused(tmp_path):
    for command in (["status", tmp_path], ["export", tmp_path, tmp_path / "model"]):
        ended = invoke(*command)
        assert ended.exit_code == 1 and "has no checkpoint" in ended.output
    with Checkpoints(tmp_path, {"notes": {"epoch": 1}}, solo(), when=every(1)) as saves:
        saves.save(1)
    assert "no model among its parts ['notes']" in invoke(*command).output
