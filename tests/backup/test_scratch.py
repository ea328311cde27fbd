"""Temporary directories of killed processes are removed, and those in use are kept."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from dqlite_py.backup.formats import scratch

HOLDER_PROGRAM = """
import sys
from dqlite_py.backup.formats import scratch
with scratch.temporary_directory(sys.argv[1]) as path:
    open(path + "/data", "w").close()
    print(path, flush=True)
    sys.stdin.read()
"""


def test_a_new_directory_removes_those_of_killed_processes(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLDER_PROGRAM, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        theirs = Path(other.stdout.readline().decode().strip())
        with scratch.temporary_directory(str(tmp_path)) as mine:
            assert (theirs / "data").exists()
            assert {str(one) for one in tmp_path.iterdir()} == {str(theirs), mine}
        other.kill()
        other.wait(30)
    assert list(tmp_path.iterdir()) == [theirs]
    with scratch.temporary_directory(str(tmp_path)) as mine:
        assert [str(one) for one in tmp_path.iterdir()] == [mine]
    assert not list(tmp_path.iterdir())


def test_a_concurrent_cleanup_skips_a_directory_that_is_being_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove = shutil.rmtree

    def removing(path: str) -> None:
        monkeypatch.setattr(shutil, "rmtree", remove)
        with scratch.temporary_directory(str(tmp_path)):
            remove(path)

    monkeypatch.setattr(shutil, "rmtree", removing)
    with scratch.temporary_directory(str(tmp_path)) as made:
        (Path(made) / "some").write_bytes(b"1")
    assert not list(tmp_path.iterdir())
