"""Mistakes in the command line of ``service restore``, which it refuses before it looks for a service."""

from __future__ import annotations

import pytest

from dqlite_py.cli.main import main


def test_the_second_word_of_an_unquoted_time_is_not_taken_for_a_backup(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["service", "restore", "--dry-run", "--until", "yesterday", "14:02"]) == 2
    assert "--until 'yesterday 14:02'" in capsys.readouterr().err


def test_an_option_without_its_value_does_not_take_the_next_option(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["service", "restore", "--dry-run", "--k3s-token", "--dry-run"]) == 2
    assert "--k3s-token needs a value" in capsys.readouterr().err
