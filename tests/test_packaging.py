"""What is installed: the right packages, typed, light to import, and no ``comm`` at the top."""

from __future__ import annotations

import re
import shutil
import sys
import sysconfig
import zipfile
from importlib import metadata
from pathlib import Path

import pytest

import localsgd
from support.watchdog import run_program

ROOT = Path(__file__).parents[1]
HEAVY = ("torch", "mpi4py.MPI", "click", "rich", "matplotlib", "sklearn")


def run(*command: str, cwd: Path) -> str:
    ended = run_program(command, cwd=cwd)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return built_wheel(tmp_path_factory.mktemp("dist"))


def built_wheel(folder: Path) -> Path:
    """A wheel built from the source distribution, as PyPI's users get it."""

    def build(what: str, source: Path) -> None:
        program = f"from setuptools import build_meta as its; its.build_{what}({str(folder)!r})"
        run(sys.executable, "-c", program, cwd=source)

    # Setuptools makes a temporary folder among the sources, which other tools would read.
    generated = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build", "out")
    sources = shutil.copytree(ROOT, folder / "sources", ignore=generated)
    build("sdist", sources)
    (packed,) = folder.glob("*.tar.gz")
    shutil.unpack_archive(packed, folder, filter="data")
    build("wheel", folder / packed.name.removesuffix(".tar.gz"))
    return next(folder.glob("*.whl"))


def test_wheel_holds_every_module_and_no_top_level_comm(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    wanted = {f"localsgd/{path.relative_to(ROOT)}" for path in ROOT.glob("comm/**/*.py")}
    wanted |= {
        str(path.relative_to(ROOT))
        for path in ROOT.glob("localsgd/**/*.py")
        if ROOT / "localsgd" / "comm" not in path.parents
    }
    assert wanted <= names
    assert "localsgd/py.typed" in names
    assert {name.split("/")[0] for name in names if ".dist-info" not in name} == {"localsgd"}


def test_an_installed_wheel_is_light_and_stands_beside_jupyters_comm(
    wheel: Path, tmp_path: Path
) -> None:
    """Unpacked alone on the path, with the environment's other packages behind it.

    Loading it loads nothing heavy, and a group of one does not start MPI.
    """
    zipfile.ZipFile(wheel).extractall(tmp_path)
    program = (
        f"import sys; sys.path.insert(0, {str(tmp_path)!r})\n"
        "import comm, localsgd, localsgd.comm\n"
        f"print([name for name in {HEAVY} if name in sys.modules])\n"
        "assert comm.create_comm and comm.__file__ != localsgd.comm.__file__\n"
        f"assert localsgd.__file__.startswith({str(tmp_path)!r})\n"
        "print(localsgd.world().size, 'mpi4py.MPI' in sys.modules)\n"
        "print(localsgd.run_threads(2, lambda group: group.collect(group.rank)))\n"
    )
    said = run(sys.executable, "-c", program, cwd=tmp_path).splitlines()
    assert said == ["[]", "1 False", "[[0, 1], [0, 1]]"]


def test_the_version_is_that_of_the_installed_package() -> None:
    assert localsgd.__version__ == metadata.version("localsgd")


def kernels_of(wheel: Path, folder: Path) -> str:
    """What ``localsgd info`` would say, after a mean with this wheel."""
    zipfile.ZipFile(wheel).extractall(folder)
    program = (
        "import numpy, localsgd.comm.native\n"
        f"assert localsgd.__file__.startswith({str(folder)!r})\n"
        "def work(comm):\n"
        "    comm.allreduce(values := numpy.full(50_000, 2.0 * comm.rank), 'mean')\n"
        "    assert (values == 1).all()\n"
        "localsgd.run_threads(2, work)\n"
        "print(localsgd.comm.native.describe())\n"
    )
    return run(sys.executable, "-c", program, cwd=folder)


@pytest.mark.long
@pytest.mark.ci
def test_a_wheel_has_the_kernels(wheel: Path, tmp_path: Path) -> None:
    assert kernels_of(wheel, tmp_path).startswith("compiled, with vectors of")


@pytest.mark.long
@pytest.mark.ci
def test_a_used_clone_installs_kernels_that_its_own_scripts_find(tmp_path, monkeypatch):
    """The clone was packed on a Mac, and has the build folder of a release with other files."""
    generated = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "*.so", "failure.txt")
    clone = tmp_path / "clone"
    for name in ("localsgd", "comm"):
        shutil.copytree(ROOT / name, clone / name, symlinks=True, ignore=generated)
    for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, clone)
    (clone / "comm/native/._cast.c").write_bytes(b"\0\5\26\7\0\2\0\0Mac OS X")
    platform = f"{sysconfig.get_platform()}-{sys.implementation.cache_tag}"
    earlier = clone / f"build/lib.{platform}/localsgd/comm/native"
    earlier.mkdir(parents=True)
    (earlier / "removed.c").write_text("typedef int unused;\n")
    program = f"from setuptools import build_meta; build_meta.build_wheel({str(tmp_path)!r})"
    run(sys.executable, "-c", program, cwd=clone)
    installed = tmp_path / "installed"
    assert kernels_of(next(tmp_path.glob("*.whl")), installed).startswith("compiled")
    (clone / "train.py").write_text("from localsgd.comm import native\nprint(native.describe())")
    monkeypatch.setenv("PYTHONPATH", str(installed))
    assert run(sys.executable, "train.py", cwd=clone).startswith("compiled")
    with (clone / "comm/native/cast.c").open("a") as file:
        file.write("\n")
    assert "sources have changed" in run(sys.executable, "train.py", cwd=clone)


@pytest.mark.parametrize(
    ("variables", "reason"),
    [
        ({"LOCALSGD_KERNELS": "0"}, "LOCALSGD_KERNELS was 0"),
        (
            {"CC": "cc", "CFLAGS": "--no-such-option"},
            "the compiler cc failed with: .*no-such-option",
        ),
    ],
)
@pytest.mark.long
@pytest.mark.ci
def test_a_wheel_without_kernels_works_and_says_why(tmp_path, variables, reason):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        wheel = built_wheel(tmp_path)
    said = kernels_of(wheel, tmp_path / "installed")
    assert re.match(f"numpy, because the compiled kernels were not built, since {reason}", said)


def test_the_build_asks_for_zig_only_without_a_compiler(tmp_path, monkeypatch):
    program = "import runpy; print(runpy.run_path('setup.py')['build_requirements']())"
    monkeypatch.delenv("LOCALSGD_KERNELS", raising=False)
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    has_header = Path(sysconfig.get_path("include"), "Python.h").exists()
    assert ("ziglang" in run(sys.executable, "-c", program, cwd=ROOT)) == has_header
    (tmp_path / "clang").touch(0o755)
    assert run(sys.executable, "-c", program, cwd=ROOT) == "[]\n"
