"""Runs small jobs without importing torch for each rank, which takes longer than they do.

This file also runs as a server, which imports some modules, forks the ranks of one job after the
other, and ends with the tests. It never computes, so it has no threads that a fork would lose.
Variables that a module reads when it is imported must be given to the server.
"""

from __future__ import annotations

import atexit
import faulthandler
import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from importlib import import_module
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).parents[1])

from support.watchdog import JOB_S

# Every optimizer imports the compiler.
TORCH = ("torch._dynamo",)
_VARIABLES = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "HF_HUB_DISABLE_TELEMETRY": "1"}
_SERVERS = {}


def free_port():
    """For a minute, only a server that asks for this very port gets it.

    A closed connection holds it. Otherwise another test could take it while ranks import torch.
    """
    with (
        socket.create_server(("127.0.0.1", 0)) as free,
        socket.create_connection(free.getsockname()),
    ):
        free.accept()[0].close()
        return str(free.getsockname()[1])


def torchrun_variables(hosts):
    """The variables of each rank under torchrun, on hosts such as ``"2+1"``."""
    sizes, port = [int(it) for it in str(hosts).split("+")], free_port()
    places = [(host, local) for host, size in enumerate(sizes) for local in range(size)]
    return [
        {
            "RANK": str(rank),
            "WORLD_SIZE": str(len(places)),
            "LOCAL_RANK": str(local),
            "LOCAL_WORLD_SIZE": str(sizes[host]),
            "GROUP_RANK": str(host),
            "GROUP_WORLD_SIZE": str(len(sizes)),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": port,
            "TORCHELASTIC_RUN_ID": port,
            **({"LOCALSGD_HOSTS": hosts} if len(sizes) > 1 else {}),
        }
        for rank, (host, local) in enumerate(places)
    ]


def fork_ranks(words, ranks, *, cwd=".", imports=TORCH, prefix=(), finalize=True, limit_s=JOB_S):
    """Runs ``python *words`` for each dict of variables; returns a ``CompletedProcess`` for each.

    Args:
        words: a script, or ``-m`` and a module, with its arguments.
        cwd: one folder, or a list with that of each rank.
        prefix: a command that starts the server, such as ``localsgd wrap``.
        finalize: whether a rank that succeeds ends as Python does, or by ``os._exit``.
        limit_s: after this time the ranks print their stacks and are killed.
    """
    command = (*map(str, prefix), sys.executable, "-u", __file__, *imports)
    if command not in _SERVERS:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        _SERVERS[command] = subprocess.Popen(command, env={**os.environ, **_VARIABLES}, **pipes)
    server, folders = _SERVERS[command], cwd if isinstance(cwd, list) else [cwd] * len(ranks)
    with tempfile.TemporaryDirectory() as outputs:
        requests = [
            [[*map(str, words)], variables, os.path.abspath(folder), f"{outputs}/{rank}", finalize]
            for rank, (variables, folder) in enumerate(zip(ranks, folders, strict=True))
        ]
        print(json.dumps([requests, limit_s]), file=server.stdin, flush=True)
        answer = server.stdout.readline()
        assert answer, f"the server has ended: {command}"
        codes, is_late = json.loads(answer)
        ended = [
            subprocess.CompletedProcess(
                words, code, *(_output_in(Path(outputs, f"{rank}.{it}")) for it in (1, 2))
            )
            for rank, code in enumerate(codes)
        ]
    assert not is_late, f"{words} hung:\n" + "\n".join(it.stdout + it.stderr for it in ended)
    return ended


def _output_in(path):
    """Triton 3.9 ends with a report of the objects that the server's ``gc.freeze`` has kept."""
    return path.read_text().partition("nanobind: leaked")[0]


def run_job(words, hosts=None, *, variables=None, **options):
    """The output of a job that must succeed: as under torchrun, or one plain process."""
    ranks = torchrun_variables(hosts) if hosts else [{}]
    ended = fork_ranks(words, [{**it, **(variables or {})} for it in ranks], **options)
    assert not any(it.returncode for it in ended), "\n".join(it.stdout + it.stderr for it in ended)
    return "".join(it.stdout for it in ended)


@atexit.register
def _end_servers():
    for server in _SERVERS.values():
        server.communicate()


def _serve(modules):
    """Returns only in a rank, with its request."""
    # Modules may print.
    answers = os.dup(1)
    os.dup2(2, 1)
    for module in modules:
        import_module(module)
    # Each new training collects garbage, which would take longer than its steps.
    gc.freeze()
    while line := sys.stdin.readline():
        (requests, limit_s), ranks = json.loads(line), []
        for request in requests:
            if not (child := os.fork()):
                os.close(answers)
                os.setpgid(0, 0)
                return request
            ranks.append(child)
        os.write(answers, f"{json.dumps(_wait(ranks, limit_s))}\n".encode())
    os._exit(0)


def _wait(ranks, limit_s):
    """The exit codes, and whether the time ran out; kills all that is left of the ranks."""
    codes, end_s = {}, time.monotonic() + limit_s
    try:
        while running := [it for it in ranks if it not in codes]:
            # The input is readable if the tests have ended.
            if select.select([0], [], [], 0.02)[0] or time.monotonic() > end_s:
                for rank in running:
                    os.kill(rank, signal.SIGRTMIN)
                time.sleep(1)
                break
            for rank in running:
                if (ended := os.waitpid(rank, os.WNOHANG))[0]:
                    codes[rank] = os.waitstatus_to_exitcode(ended[1])
    finally:
        for rank in ranks:
            with suppress(ProcessLookupError):
                os.killpg(rank, signal.SIGKILL)
    return [codes.get(it) for it in ranks], bool(running)


def _run_rank(words, variables, folder, output, finalize):
    for number, path in enumerate([os.devnull, f"{output}.1", f"{output}.2"]):
        os.dup2(os.open(path, os.O_CREAT | os.O_RDWR), number)
    faulthandler.register(signal.SIGRTMIN)
    os.chdir(folder)
    os.environ.update(variables)
    # New processes draw different numbers.
    import_module("torch").default_generator.seed(), import_module("numpy").random.seed()
    if words[0] == "-m":
        sys.argv, sys.path[0] = words[1:], folder
        names = runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[0] = words, str(Path(words[0]).resolve().parent)
        names = runpy.run_path(words[0], run_name="__main__")
    if not finalize:
        os._exit(0)
    return names


if __name__ == "__main__":
    # A program's variables live until Python ends.
    _NAMES = _run_rank(*_serve(sys.argv[1:]))
