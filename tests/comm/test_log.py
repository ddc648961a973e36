"""Messages go through the logger ``localsgd``."""

from __future__ import annotations

import logging

import pytest

from localsgd.comm.groups.respawn import Respawn

pytestmark = pytest.mark.main


def test_messages_go_to_standard_error_unless_the_level_hides_them(capsys, caplog):
    Respawn().give_up("100 % failed")
    assert capsys.readouterr().err == "localsgd: 100 % failed; no more are started\n"
    with caplog.at_level(logging.ERROR, "localsgd"):
        Respawn().give_up("hidden")
    assert capsys.readouterr().err == ""
