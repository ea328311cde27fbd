"""A way to run programs under ``dqlite-py run``."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

# Runs a command that is subject to file modes, as an ordinary user's is, even if root runs the tests.
_DROP_CAPABILITIES = """
import ctypes, os, sys
PR_CAPBSET_DROP, CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH = 24, 1, 2
for capability in (CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH):
    assert ctypes.CDLL(None).prctl(PR_CAPBSET_DROP, capability, 0, 0, 0) == 0
os.execvp(sys.argv[1], sys.argv[1:])
"""
_AS_ORDINARY_USER = [] if os.geteuid() else [sys.executable, "-I", "-S", "-c", _DROP_CAPABILITIES]


class Programs:
    """Runs commands in a directory, with the files in ``databases`` redirected."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.databases: dict[str, str] = {}  # the URL of each path
        self.environment = dict(os.environ)

    def command(self, *program: str) -> list[str]:
        options = [f"--database={path}={url}" for path, url in self.databases.items()]
        return [*_AS_ORDINARY_USER, sys.executable, "-m", "dqlite_py", "run", *options, "--", *program]

    def run(self, *program: str, redirected: bool = True) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.command(*program) if redirected else [*_AS_ORDINARY_USER, *program],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )

    def python(self, *arguments: str, redirected: bool = True) -> str:
        """Run Python, assert that it succeeds, and return its output."""
        done = self.run(sys.executable, *arguments, redirected=redirected)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@pytest.fixture
def programs(tmp_path: Path) -> Programs:
    return Programs(tmp_path)
