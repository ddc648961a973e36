"""Input that is far too large or too deep is refused in one line that names the limit."""

from __future__ import annotations

import json
import shlex
import sys

import pytest

from localsgd import Checkpoints, every, solo
from support.watchdog import run_program

PLAN = "plan --parameters 1M --step-time 1"
SIMULATE = "simulate --network 1Gbit/s"
HUGE = "9" * 400
COMMANDS = {
    "run --hosts n[1-99999999] missing.py": "more than 100,000 hosts",
    "run --hosts a[1-999]b[1-999]c[1-999] missing.py": "more than 100,000 hosts",
    "run --hosts node[1-50000] missing.py": "at most 131,071 characters",
    "run --hosts a:99999999 missing.py": "at most 1,000,000 slots",
    "run --hostfile large/rank-0.jsonl missing.py": "at most 16,000,000 characters",
    "run --hostfile deep/rank-0.jsonl missing.py": "more than 10,000 characters",
    "run -n 99999999 missing.py": "1000000",
    "run -n 5000 a.py": "at most 4,096 on one host",
    f"run -n 4 --layout {HUGE}+1 a.py": "must hold 4 ranks",
    f"new {HUGE}": "too long",
    "join large/rank-0.jsonl a.py": "must be written by localsgd run --door",
    "replay deep a.py": "at most 100 levels",
    "replay large a.py": "at most 16,000,000 characters",
    "replay many missing.py": "at most 1,000,000",
    "bench --largest-mib 99999999": "65536",
    f"{PLAN} --machine deep/rank-0.jsonl": "at most 100 levels",
    f"{PLAN} --machine large/rank-0.jsonl": "at most 16,000,000 characters",
    f"{PLAN} --network 1Gbit/s --workers {HUGE}": "at most 1,000,000",
    f"{PLAN} --network 1Gbit/s --workers 2 --steps {HUGE}": "steps must be at most",
    f"{PLAN} --network 1Gbit/s --workers 2 --parameters 1e307": "parameters must be at most",
    f"{PLAN} --network {HUGE * 2} --workers 2": "at most 500 characters",
    f"{SIMULATE} --workers 100000000 a.py": "at most 16,384",
    f"{SIMULATE} --workers 4 --hosts 99999999999x1 a.py": "at most 1,000,000",
    f"{SIMULATE} --workers 2 large/rank-0.jsonl": "at most 16,000,000 bytes",
    f"{SIMULATE} --workers 2 deep/rank-0.jsonl": "must be a Python program",
    "report deep": "at most 100 levels",
    "report large": "at most 16,000,000 characters",
}
# In one process with little memory, in which no job can start.
PROGRAM = """
import json, resource, sys
from click.testing import CliRunner
from localsgd.cli import launching
from localsgd.cli.commands import localsgd

launching.run_job = launching.HostWatch = None
resource.setrlimit(resource.RLIMIT_AS, (1_500_000_000, 1_500_000_000))
ends = [CliRunner().invoke(localsgd, x, catch_exceptions=False) for x in json.loads(sys.argv[1])]
print(json.dumps([[end.exit_code, end.output] for end in ends]))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs a limit of the address space")
def test_commands_refuse_it_with_little_memory(tmp_path, monkeypatch):
    monkeypatch.setenv("OPENBLAS_NUM_THREADS", "1")
    (tmp_path / "a.py").touch()
    texts = {
        "deep": "[" * 200_000 + "]" * 200_000 + "\n",
        "many": '{"size": 99999999}\n',
        "large": "",
    }
    for folder, text in texts.items():
        (tmp_path / folder).mkdir()
        for name in ("rank-0.jsonl", "owner-0.jsonl"):
            with (tmp_path / folder / name).open("w") as file:
                # A file of zeros takes no space.
                file.truncate(file.write(text) or 4 << 30)
    words = json.dumps(list(map(shlex.split, COMMANDS)))
    ended = run_program([sys.executable, "-c", PROGRAM, words], cwd=tmp_path)
    assert ended.returncode == 0, ended.stderr
    for (command, limit), (code, said) in zip(
        COMMANDS.items(), json.loads(ended.stdout), strict=True
    ):
        assert code != 0 and limit in said and said.count("\n") == 1, (command, said)


def test_a_configuration_that_contains_itself_is_refused(tmp_path):
    settings = {}
    settings["parent"] = settings
    with pytest.raises(ValueError, match="configuration must have at most 100 levels"):
        Checkpoints(tmp_path, {"x": {}}, solo(), when=every(1), configuration=settings)
