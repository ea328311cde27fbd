"""The oldest SQLite version that a member of an earlier release may have, which formats some floats differently."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from functools import cache

from dqlite_py.replica.sqlite.connections import SQLITE_VERSION
from harness.products import Address, Dqlite, Options
from harness.toolchains import python_packages
from tests.interop.clients import INTEROP
from tests.kit.requirements import requires, unavailable


@cache
def _folder() -> str:
    return str(python_packages("older_sqlite", beside=INTEROP))


def require_older_sqlite() -> None:
    """Skip the test unless both SQLite versions are available."""
    if SQLITE_VERSION.startswith("3.50."):
        requires(unavailable("newer-sqlite", "install a current version of apsw"))
    _folder()


def run_on_older(code: str, *arguments: str) -> str:
    """Run Python code with the older version; return what it prints."""
    return subprocess.run(
        [sys.executable, "-c", code, *arguments],
        env={**os.environ, "PYTHONPATH": _folder()},
        stdout=subprocess.PIPE,
        check=True,
        text=True,
    ).stdout


class OnOlderSqlite(Dqlite):
    """This project's server on the older version."""

    def command(self, own: Address, everyone: Sequence[Address], options: Options, secret: str) -> list[str]:
        """Return the command line; see ``Dqlite``."""
        command = super().command(own, everyone, options, secret)
        return ["env", f"PYTHONPATH={_folder()}", *command]
