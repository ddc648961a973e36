"""Compiles the C++ part of the device, since torch lets only C++ define memory and streams."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from hashlib import sha256
from pathlib import Path

import torch

SOURCES = Path(__file__).parent


def compiled(devices: int) -> Path:
    """The library for these sources and this torch, which is compiled once and then cached."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "localsgd"
    cache.mkdir(parents=True, exist_ok=True)
    texts = [path.read_text() for path in sorted([*SOURCES.glob("*.h"), *SOURCES.glob("*.cpp")])]
    digest = sha256(repr([texts, torch.__version__, devices]).encode()).hexdigest()[:16]
    library = cache / f"simulated_device_{digest}.so"
    # Ranks wait for the one that compiles it.
    with open(library.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            unfinished = library.with_suffix(".part")
            _compile(unfinished, devices)
            unfinished.rename(library)
    return library


def _compile(library: Path, devices: int) -> None:
    compiler, root = os.environ.get("CXX", "g++"), Path(torch.__file__).parent
    if shutil.which(compiler) is None:
        raise RuntimeError(
            f"the simulated device needs a C++ compiler, got no {compiler}: install g++, or set CXX"
        )
    command = [compiler, "-std=c++20", "-shared", "-fPIC", str(SOURCES / "device.cpp")]
    command += [f"-DDEVICES={devices}", f"-I{root}/include", f"-L{root}/lib", "-lc10"]
    subprocess.run([*command, "-ltorch_cpu", "-o", str(library)], check=True)
