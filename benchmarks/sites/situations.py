"""Situations in which release 0.1.0 went wrong, each as a test."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

from benchmarks.sites.common import row

_UNEVEN, _BAD = "sites/test_uneven_sites.py::test_", "sites/test_bad_input.py::test_"
_TRAINER = "frameworks/attached_transformers_on_ranks.py::test_"
TESTS = (
    f"{_UNEVEN}a_wait_for_a_store_that_does_not_answer_is_reported",
    f"{_UNEVEN}a_site_without_data_calls_few_rounds_while_another_works",
    f"{_UNEVEN}a_site_that_never_finds_a_round_open_posts_for_the_next",
    f"{_UNEVEN}a_site_whose_link_is_too_slow_names_the_period_that_would_do",
    f"{_UNEVEN}a_run_whose_updates_have_all_grown_a_thousand_times_continues",
    f"{_UNEVEN}the_run_ends_in_time_and_no_healthy_site_is_dropped",
    f"{_BAD}an_update_of_a_deleted_run_does_not_enter_the_next",
    f"{_BAD}a_site_stops_before_it_appends_to_an_entry_that_was_replaced",
    "sites/test_commands.py::test_a_copy_that_lacks_an_entry_is_refused_by_commands_and_jobs",
    "sites/test_training.py::test_a_second_loop_over_a_finished_run_names_epochs",
    "with_torch/methods/test_shared.py::test_the_export_of_a_compiled_model_loads_into_a_plain_one",
    f"{_TRAINER}a_shared_run_lasts_a_part_of_an_epoch_and_evaluates_after_each",
    f"{_TRAINER}a_length_that_a_shared_run_cannot_follow_is_refused",
)


def rows() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.xml")
        command = [".venv-frameworks/bin/pytest", "-m", "long or not long", f"--junitxml={report}"]
        subprocess.run([*command, *(f"tests/{it}" for it in TESTS)], capture_output=True)
        cases = [*ElementTree.parse(report).iter("testcase")]
    ran, failed = set[str](), set[str]()
    for case in cases:
        ran.add(name := case.attrib["name"].partition("[")[0])
        failed.update(name for it in case if it.tag in ("failure", "error", "skipped"))
    passed = len(ran - failed)
    what = "situations that went wrong in 0.1.0, as tests that pass"
    yield row(what, f"{passed} of {len(TESTS)}", "", "all", passed == len(TESTS))
