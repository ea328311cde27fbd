"""``--help`` groups commands and flags by topic, and shows the true default of each flag."""

from __future__ import annotations

import re

import pytest

from dqlite_py.cli.commands import COMMAND_SECTIONS
from dqlite_py.cli.main import main
from dqlite_py.cli.server import build_options
from dqlite_py.lib.config import SETTINGS, Topic


def help_sections(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> dict[str, list[str]]:
    """Return the flags or commands that ``--help`` lists, by heading."""
    assert main([*arguments, "--help"]) == 0
    sections = re.findall(r"^(\S.*):\n((?: .*\n)+)", capsys.readouterr().out, re.MULTILINE)
    return {heading: re.findall(r"^  (\S+)", body, re.MULTILINE) for heading, body in sections}


def test_each_setting_is_listed_once_under_its_topic(capsys: pytest.CaptureFixture[str]) -> None:
    sections = help_sections(["server"], capsys)
    assert list(sections) == ["Options", *(topic.value for topic in Topic)]
    assert sections["Options"] == ["--config-file", "--check-config", "--version", "-h,"]
    for topic in Topic:
        assert sections[topic.value] == [f"--{setting.name}" for setting in SETTINGS if setting.topic is topic]
    assert "--restore" in sections[Topic.RECOVERY.value]


def test_commands_are_listed_by_topic(capsys: pytest.CaptureFixture[str]) -> None:
    sections = help_sections([], capsys)
    del sections["Options"]
    assert sections == {heading: list(commands) for heading, commands in COMMAND_SECTIONS.items()}


def test_exactly_the_flags_with_a_value_have_a_placeholder() -> None:
    assert [setting.name for setting in SETTINGS if bool(setting.placeholder) == setting.is_switch] == []


def test_no_flag_shows_a_default_of_the_wrong_kind() -> None:
    help_texts = {option.opts[0]: getattr(option, "help", "") for option in build_options()}
    for setting in SETTINGS:
        shown = "".join(re.findall(r"\[default: (.*?)\]", help_texts[f"--{setting.name}"]))
        assert (shown in ("true", "false")) == setting.is_switch, setting.name
        if not setting.default_text:  # passing the default that is shown must change nothing
            assert setting.parse(setting.name, shown) == setting.parse(setting.name, setting.default), setting.name
    assert help_texts["--quota-backend-bytes"].endswith("[default: 2 GiB]")


def test_witness_is_pointed_out_as_a_flag_of_the_server(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["witness", "--help"]) == 2
    assert "dqlite-py server --witness" in capsys.readouterr().err
