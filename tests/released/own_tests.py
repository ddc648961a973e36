"""Runs a release's main tests, and its slow tests of losses, against today's editable source.

    .venv-frameworks/bin/python tests/released/own_tests.py [COMMIT [PATH ...]]

It takes them from git, so the clone needs that commit. Each test that fails must be excused below.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LAST_RELEASE = "b0020e2a"
MAIN = "main and not long and not faults"
# Files whose other tests compare losses, or what the ranks have learned.
OF_LOSSES = (
    "tests/auto/test_auto_flushes.py",
    "tests/auto/test_auto_stability.py",
    "tests/auto/with_torch/test_auto_embeddings.py",
    "tests/auto/with_torch/test_auto_in_use.py",
    "tests/auto/with_torch/test_loss_curves.py",
    "tests/test_examples.py",
    "tests/wrap/frameworks/test_wrap.py",
    "tests/wrap/test_habits.py",
    "tests/wrap/test_interventions.py",
    "tests/wrap/test_penalties.py",
    "tests/wrap/test_programs.py",
    "tests/wrap/test_stability.py",
    "tests/wrap/test_unusual_optimizers.py",
)
NO_TESTS = 5  # an exit code of pytest

# By the release and the reason: parts of the ids of that release's tests that may fail.
EXCUSED: dict[str, dict[str, list[str]]] = {
    "f481296f": {
        "it tests how numba compiles, or when numpy takes its place": [
            "tests/comm/test_compiled.py",
            "tests/comm/test_loading_loops.py",
            "tests/comm/test_loop_cache.py",
            "test_loops_are_compiled_once_that_pays_off_and_no_caller_waits",
            "test_a_rule_gives_the_bits_of_the_update[3-True-False]",
            "test_the_passes_give_the_bits_of_numpy[2+1-float32-setting0-True]",
            "test_one_loop_has_the_bits_of_mean_and_update",
            "test_a_mean_that_overflows_is_an_error_in_all_ways[float32-True]",
            "test_a_step_in_which_a_loop_is_compiled_is_not_timed",
            "test_exact_gradients_and_their_probe_compile_nothing",
            "test_one_message_recommends_numba_for_a_large_model",
            "test_the_size_of_a_pass_decides_whether_the_codec_is_compiled",
            "test_a_large_model_in_8_bits_asks_for_compiled_loops_and_sends_few_messages",
        ],
        "a load names the arrays that it replaces, and a flat dict follows every load": [
            "test_entries_that_start_as_one_object_get_their_own_values",
            "test_an_array_stays_with_a_model_whose_state_is_a_copy",
            "test_dicts_of_two_folders_that_begin_with_one_object_get_their_own",
            "test_two_dicts_of_a_model_that_is_trained_in_place_both_follow_it",
            "test_loading_one_part_leaves_the_array_of_another",
            "test_a_slice_of_a_mapped_file_is_replaced_and_a_whole_one_is_filled",
        ],
        "the error about period advises after=": [
            "test_the_schedule_can_be_replaced_and_the_period_alone_cannot",
            "test_a_method_gets_another_period_by_another_schedule",
        ],
        "a near tie does not end local steps": [
            "test_after_their_trial_they_must_still_cost_a_tenth_less_than_gradients[0.92-False]",
        ],
        "Participation(1) warns": [
            "test_all_give_to_flushes_means_and_steps_together",
            "test_it_goes_with_outer_steps_as_in_federated_optimization",
            "test_all_give_in_synchronous_steps_whatever_the_sample_of_workers",
            "test_participation_reaches_the_rounds",
        ],
        "one torch averager for two models warns": [
            "test_an_averager_of_two_optimizers_counts_the_steps_of_both",
        ],
        "moving shared parameters warns": [
            "test_parameters_and_buffers_that_went_to_another_process_are_averaged_still",
        ],
    }
}
# Changes to the files of 0.9.0: what they import from the removed compiler, and a fixture that
# would skip a whole file without numba.
REPLACED = {
    "tests/conftest.py": (
        "from localsgd.comm import compiled",
        "from without_numba import compiled",
    ),
    "tests/engine/test_fused_rounds.py": ("@pytest.fixture(autouse=True)\ndef only_", "def only_"),
}


def unpack(commit: str, folder: Path) -> None:
    """Writes the release's files, with today's packages in place of its own."""
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    for path in (ROOT / "localsgd", ROOT / "comm", *ROOT.glob(".venv*")):
        shutil.rmtree(folder / path.name, ignore_errors=True)
        (folder / path.name).symlink_to(path)
    for name in ("pyproject.toml", "setup.py"):
        shutil.copy(ROOT / name, folder)
    shutil.copy(Path(__file__).with_name("without_numba.py"), folder / "tests")
    for name, (old, new) in REPLACED.items():
        if (path := folder / name).exists():
            path.write_text(path.read_text().replace(old, new))


def failures(folder: Path, marks: str, paths: Sequence[str]) -> list[str]:
    """The ids of the tests that fail, and the files that cannot be imported."""
    pytest = Path(sys.executable).with_name("pytest")
    options = [
        "-q",
        "-rfE",
        "--tb=line",
        "--color=no",
        "--show-capture=no",
    ]
    chosen = ["-m", marks, "--continue-on-collection-errors", *paths]
    ended = subprocess.run(
        [pytest, *options, *chosen], cwd=folder, stdout=subprocess.PIPE, text=True, check=False
    )
    print(ended.stdout)
    failed = re.findall(r"^(?:FAILED|ERROR) (tests\S*)", ended.stdout, re.MULTILINE)
    if ended.returncode not in (bool(failed), NO_TESTS):
        sys.exit(f"pytest has ended with code {ended.returncode}")
    return failed


def excuse_of(commit: str, test: str) -> str | None:
    excused = EXCUSED.get(commit, {})
    reasons = (reason for reason, parts in excused.items() if any(part in test for part in parts))
    return next(reasons, None)


def main(commit: str = LAST_RELEASE, *paths: str) -> int:
    with tempfile.TemporaryDirectory() as folder:
        unpack(commit, Path(folder))
        failed = failures(Path(folder), MAIN, paths)
        for path in OF_LOSSES:
            if Path(folder, path).exists() and path.startswith(paths or ""):
                failed += failures(Path(folder), f"not faults and not ({MAIN})", [path])
    for test in failed:
        print(f"{test}: {excuse_of(commit, test) or 'NOT EXCUSED'}")
    return int(not all(excuse_of(commit, test) for test in failed))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
