"""Systems that lack something: a Python without memfd_create, a home that cannot be written."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from dqlite_py.cli.shell.prompt import OptionalHistory
from dqlite_py.lib.system.memory_file import memory_file


@pytest.mark.parametrize("fault", ["none", "missing", "refused"])
def test_a_memory_file_has_no_name_and_can_be_reopened(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(name: str, flags: int) -> int:
        raise PermissionError

    if fault == "missing":
        monkeypatch.delattr(os, "memfd_create", raising=False)
    elif fault == "refused" and hasattr(os, "memfd_create"):
        monkeypatch.setattr(os, "memfd_create", refuse)
    with memory_file(b"secret") as file:
        assert Path(f"/proc/self/fd/{file.fileno()}").read_bytes() == file.read() == b"secret"
        status = os.fstat(file.fileno())
        assert status.st_nlink == 0
        assert fault == "none" or stat.S_IMODE(status.st_mode) == 0o600


def test_no_other_module_calls_memfd_create() -> None:
    package = Path(sys.modules["dqlite_py"].__path__[0])
    users = [path.name for path in package.rglob("*.py") if "os.memfd_create" in path.read_text()]
    assert users == ["memory_file.py"]


@pytest.mark.parametrize("path", ["/proc/none/sql_history", "/proc/self"])
def test_the_shell_works_without_its_history_file(path: str) -> None:
    program = f"""
from prompt_toolkit import PromptSession
from prompt_toolkit.output import DummyOutput
from {OptionalHistory.__module__} import OptionalHistory
session = PromptSession(history=OptionalHistory({path!r}), output=DummyOutput())
print([session.prompt() for _ in range(2)])
"""
    done = subprocess.run(
        [sys.executable, "-c", program], input="one\rtwo\r", capture_output=True, text=True, timeout=60, check=False
    )
    assert done.stdout == "['one', 'two']\n", done
    assert done.stderr.count(f"The history is not saved: cannot write {path}") == 1
