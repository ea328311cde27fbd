"""Runs ``dqlite-py sql`` in this process, as in a pipe."""

from __future__ import annotations

import sys
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from typing import NamedTuple

import pytest

from dqlite_py.cli.main import main
from tests.kit.fakes.sql import FakeSql


def arguments_for(service: FakeSql, *arguments: str) -> list[str]:
    return ["sql", f"--endpoints={service.address}", *arguments]


class ShellResult(NamedTuple):
    returncode: int
    stdout: str
    stderr: str


def sql(service: FakeSql, *arguments: str, typed: str = "") -> ShellResult:
    """Run the command within this process, as in a pipe."""
    output, errors = StringIO(), StringIO()
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(output), redirect_stderr(errors):
        patch.setattr(sys, "stdin", StringIO(typed))
        # A busy machine must neither add a notice to the output nor cut a dry run short.
        patch.setattr("dqlite_py.cli.connection_monitor.NOTICE_DELAY_S", 60)
        patch.setattr("dqlite_py.cli.shell.state.DRY_RUN_TIMEOUT_S", 60)
        code = main(arguments_for(service, *arguments))
    return ShellResult(code, output.getvalue(), errors.getvalue())
