"""Manual pages, and completion in shells."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import click
import pytest

from dqlite_py.cli.commands import COMMANDS
from dqlite_py.cli.main import main
from dqlite_py.cli.manual import render_pages
from tests.kit.requirements import require_program


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("man1")
    assert main(["manual", str(made)]) == 0
    return made


def test_each_command_has_a_page(folder: Path) -> None:
    names = {path.name for path in folder.iterdir()}
    assert {"dqlite-py.1", *(f"dqlite-py-{name}.1" for name in COMMANDS)} <= names
    page = (folder / "dqlite-py-member-add.1").read_text()
    assert ".SH SYNOPSIS\n.B dqlite\\-py member add\n" in page


def test_a_page_has_the_short_help_option_of_its_command() -> None:
    # A new command, because one that has shown its help has cached the option.
    command = click.Command("server", context_settings={"help_option_names": ["-h", "--help"]})
    assert ".B \\-h, \\-\\-help\n" in next(render_pages(command, "server", None))


def test_groff_finds_no_fault_and_shows_what_help_says(folder: Path) -> None:
    groff = require_program("groff", "groff-base")
    pages = sorted(map(str, folder.iterdir()))
    checked = subprocess.run([groff, "-man", "-ww", "-z", *pages], capture_output=True, text=True, check=False)
    assert (checked.returncode, checked.stderr) == (0, "")
    shown = subprocess.run(
        [groff, "-man", "-Tascii", "-P-cbou", folder / "dqlite-py-completion.1"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert '\n       eval "$(dqlite-py completion bash)"          in ~/.bashrc\n' in shown.stdout


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_a_completion_script_is_printed(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["completion", shell]) == 0
    assert f"_DQLITE_PY_COMPLETE={shell}_complete" in capsys.readouterr().out


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_the_shell_parses_its_completion_script(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    path = require_program(shell, shell)
    assert main(["completion", shell]) == 0
    subprocess.run([path, "-n"], input=capsys.readouterr().out, text=True, check=True)


def test_bash_completes_a_flag(tmp_path: Path) -> None:
    typed = """
        eval "$(dqlite-py completion bash)"
        COMP_WORDS=(dqlite-py server --snapshot-ret) COMP_CWORD=2
        _dqlite_py_completion dqlite-py
        echo "${COMPREPLY[@]}"
    """
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-c", typed],
        env={**os.environ, "PATH": path},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.stdout, done.stderr) == ("--snapshot-retention\n", "")
