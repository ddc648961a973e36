"""docs/cluster.md: Ray itself, and the commands of Kubeflow and SkyPilot with their variables."""

from __future__ import annotations

import pytest
import yaml

from internet.places import LEARNED, TRAINING, on_both, places, typed
from support.pages import ROOT, blocks

PAGE = ROOT / "docs/cluster.md"
KUBEFLOW, SKYPILOT = map(yaml.safe_load, blocks(PAGE, "yaml"))
# Ray starts a dozen Pythons, which takes minutes on a busy machine.
RAY_S = 900


def of_kubeflow(rank):
    replicas = KUBEFLOW["spec"]["pytorchReplicaSpecs"]
    nodes = str(sum(kind["replicas"] for kind in replicas.values()))
    first = {"MASTER_ADDR": "h0", "MASTER_PORT": "23456"}
    variables = {**first, **{f"PET_{name}": value for name, value in first.items()}}
    variables.update(WORLD_SIZE=nodes, PET_NNODES=nodes, RANK=str(rank), PET_NODE_RANK=str(rank))
    variables["PET_NPROC_PER_NODE"] = KUBEFLOW["spec"]["nprocPerNode"]
    (container,) = replicas["Worker" if rank else "Master"]["template"]["spec"]["containers"]
    assert (
        str(container["resources"]["limits"]["nvidia.com/gpu"]) == variables["PET_NPROC_PER_NODE"]
    )
    return " ".join(container["command"]), variables


def of_skypilot(rank):
    variables = {"NUM_NODES": "2", "NODE_RANK": str(rank), "NODE_IPS": "10.77.0.1\n10.77.0.2"}
    variables["NUM_GPUS_PER_NODE"] = SKYPILOT["resources"]["accelerators"].partition(":")[2]
    return SKYPILOT["run"], {f"SKYPILOT_{name}": value for name, value in variables.items()}


@pytest.mark.parametrize("engine", [of_kubeflow, of_skypilot])
def test_two_hosts_train_one_model(tmp_path, monkeypatch, engine):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(TRAINING)
    (line, first), (_, second) = engine(0), engine(1)
    with places(2) as hosts:
        ended = on_both(hosts, line, [first, second])
    assert [(it.returncode, it.stdout.strip()) for it in ended] == [(0, LEARNED), (0, "")], ended


@pytest.mark.limit_s(RAY_S + 100)
def test_ray_trains_one_model(tmp_path, monkeypatch):
    """On a host without a route out, since Ray asks the addresses of clouds' metadata."""
    monkeypatch.chdir(tmp_path)
    recipe = (ROOT / "examples/ray_train.py").read_text()
    # Ray would otherwise count the cores of this machine.
    start = "import ray; ray.init(num_cpus=3, include_dashboard=False, object_store_memory=1e8)\n"
    (tmp_path / "train.py").write_text(start + recipe)
    with places(1) as hosts:
        assert "default" not in typed(hosts, 0, "ip route").stdout
        quiet = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_DEDUP_LOGS": "0", "HOME": str(tmp_path)}
        # Ray would lower its workers' priority so far that they starve on a busy machine.
        ended = typed(hosts, 0, "python train.py", limit_s=RAY_S, RAY_worker_niceness="0", **quiet)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.count("2 workers learned [[1.0, 2.0, 3.0]]") == 2
