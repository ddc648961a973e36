"""A real S3 server on loopback: SeaweedFS, which ``make`` installs from conda-forge."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from localsgd.sites import Bucket

BUCKET, _KEY, _SECRET = "runs", "dummy-key", "dummy-secret"
_PORTS = [
    f"{it}.port{grpc}" for it in ("s3", "master", "volume", "filer") for grpc in ("", ".grpc")
]
_START_S = 90.0


def program() -> str | None:
    """The server's program: the one that ``make`` has installed, or one on the path."""
    installed = Path(__file__).parents[1] / ".venv-seaweedfs" / "bin"
    return shutil.which("weed", path=f"{installed}{os.pathsep}{os.environ['PATH']}")


@dataclass(frozen=True)
class Server:
    """A running server with the bucket ``BUCKET``."""

    process: subprocess.Popen[bytes]
    port: int

    @property
    def environment(self) -> dict[str, str]:
        """The variables with which a client uses this server, and looks for no credentials."""
        return {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": _KEY,
            "AWS_SECRET_ACCESS_KEY": _SECRET,
            "AWS_EC2_METADATA_DISABLED": "true",
            "NO_PROXY": "127.0.0.1",
        }

    def store(self, run: str, secret: str = _SECRET) -> Bucket:
        """The store of a run."""
        return Bucket(
            f"s3://{BUCKET}/{run}",
            endpoint=f"http://127.0.0.1:{self.port}",
            region="us-east-1",
            access_key_id=_KEY,
            secret_access_key=secret,
            client_options={"allow_http": True},
        )


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [each.getsockname()[1] for each in sockets]


@contextmanager
def seaweed() -> Iterator[Server]:
    """Starts a server whose ports are all on 127.0.0.1, without telemetry."""
    weed = program()
    if weed is None:
        raise FileNotFoundError("SeaweedFS is not installed: run make .venv-seaweedfs/ready")
    # Another process may take a port before the server does.
    for _ in range(3):
        with tempfile.TemporaryDirectory(prefix="weed-") as name:
            folder, ports = Path(name), _free_ports(len(_PORTS))
            keys = [{"accessKey": _KEY, "secretKey": _SECRET}]
            user = {"name": "test", "credentials": keys, "actions": ["Admin", "Read", "Write"]}
            (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
            command = [
                *(weed, "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
                *("-master.telemetry=false", "-master.peers=none", "-volume.max=32"),
                *("-s3", "-s3.ip.bind=127.0.0.1", f"-s3.config={folder}/s3.json"),
                *("-s3.port.iceberg=0", "-master.volumeSizeLimitMB=1024"),
                *(f"-{it}.localSocket={folder}/{it}.sock" for it in ("s3", "filer")),
                *(f"-{option}={port}" for option, port in zip(_PORTS, ports, strict=True)),
            ]
            with (folder / "log").open("wb") as log:
                process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
            try:
                server, deadline = Server(process, ports[0]), time.monotonic() + _START_S
                while process.poll() is None and time.monotonic() < deadline:
                    with suppress(OSError):
                        # The first write also creates the bucket.
                        server.store("ready").create("ready/0", b"0" * 4096)
                        break
                    time.sleep(0.2)
                else:
                    output = (folder / "log").read_text(errors="replace")
                    continue
                yield server
                return
            finally:
                process.kill()
                process.wait()
    raise RuntimeError(f"SeaweedFS did not start: {output[-2000:]}")
