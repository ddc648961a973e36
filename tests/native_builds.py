"""Builds the kernels in several ways, and runs tests/comm/native with each: make test-native.

    .venv/bin/python tests/native_builds.py [BUILD ...]

Every build treats warnings as errors. Missing compilers come from Debian, which needs root.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
WARNINGS = "-Wall -Wextra -Werror"
# They take long to install, so they are kept.
TOOLS = ROOT / "out" / "native"


def require_programs(packages):
    """``packages`` has Debian's package for each program."""
    if missing := [package for program, package in packages.items() if not shutil.which(program)]:
        subprocess.run(["apt-get", "update", "--quiet"], check=True)
        install = ["apt-get", "install", "--yes", "--no-install-recommends"]
        subprocess.run([*install, *missing], check=True)


def pip_install(folder, *arguments):
    if not folder.exists():
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--target", folder]
        subprocess.run([*install, *arguments], check=True)
    return folder


def check(build, run=None, python=(sys.executable,), path=()):
    """Builds a copy of the package with the variables ``build``, and tests it with ``run``."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        built = shutil.ignore_patterns("*.so", "__pycache__")
        for package in ("comm", "localsgd"):
            shutil.copytree(ROOT / package, folder / package, symlinks=True, ignore=built)
        for file in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / file, folder)
        env = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, [folder, *path]))}
        flags = {"CFLAGS": f"{WARNINGS} {build.get('CFLAGS', '')}"}
        command = [*python, "setup.py", "--quiet", "build_ext", "--inplace"]
        subprocess.run(command, cwd=folder, env={**env, **build, **flags}, check=True)
        env.update(run or {}, LOCALSGD_REQUIRE_KERNELS="1")
        env.setdefault("LOCALSGD_SEQUENCES", "2")
        program = (
            "import sys, pytest, localsgd\n"
            f"assert localsgd.__file__.startswith({name!r})\n"
            f"sys.exit(pytest.main(['-q', '--capture=sys', {str(ROOT / 'tests/comm/native')!r}]))"
        )
        subprocess.run([*python, "-c", program], cwd=folder, env=env, check=True)


def sanitizers():
    """gcc with AddressSanitizer and UndefinedBehaviorSanitizer."""
    flags = "-g1 -fsanitize=address,undefined,float-cast-overflow -fno-sanitize-recover=all"
    library = subprocess.getoutput("gcc -print-file-name=libasan.so")
    # Python's own allocator would hide the ends of small blocks, and Python never frees all.
    run = {"LD_PRELOAD": library, "PYTHONMALLOC": "malloc", "ASAN_OPTIONS": "detect_leaks=0"}
    check({"CC": "gcc", "CFLAGS": flags}, run)


def fast_math():
    flags = {"CFLAGS": "-Ofast -march=native -ffp-contract=fast", "LDFLAGS": "-ffast-math"}
    check({"CC": "gcc", **flags})


def clang():
    require_programs({"clang": "clang"})
    check({"CC": "clang", "CFLAGS": "-Ofast -march=native"})


def zig():
    """As on a machine without a compiler."""
    check({"PATH": ""}, path=[pip_install(TOOLS / "zig", "ziglang")])


def aarch64():
    """conda-forge's Python for that processor, emulated."""
    require_programs(
        {"qemu-aarch64": "qemu-user", "aarch64-linux-gnu-gcc": "crossbuild-essential-arm64"}
    )
    version = sysconfig.get_python_version()
    system = TOOLS / f"aarch64-{version}"
    if not system.exists():
        create = ["micromamba", "create", "--quiet", "--yes", "--no-pyc", "--prefix", system]
        create += ["--channel", "conda-forge", "--platform", "linux-aarch64"]
        subprocess.run([*create, f"python={version}"], check=True)
    python = ["qemu-aarch64", "-L", "/usr/aarch64-linux-gnu", system / "bin/python3"]
    wheels = ["--only-binary=:all:", f"--python-version={version}"]
    wheels += [f"--platform=manylinux{tag}_aarch64" for tag in ("2014", "_2_28")]
    wheels += ["numpy", "ml_dtypes", "safetensors", "xxhash", "pytest", "hypothesis", "setuptools"]
    installed = pip_install(system / "wheels", *wheels)
    check({"CC": "aarch64-linux-gnu-gcc"}, python=python, path=[installed])


BUILDS = {build.__name__: build for build in (sanitizers, fast_math, clang, zig, aarch64)}

if __name__ == "__main__":
    for chosen in sys.argv[1:] or BUILDS:
        print(f"== {chosen}", flush=True)
        BUILDS[chosen]()
