"""Atomic replacement of a file."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from dqlite_py.lib.system.disk import atomic_write


def test_a_failed_write_leaves_the_old_file_and_no_temporary_one(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with pytest.raises(KeyboardInterrupt), atomic_write(str(path), f"{path}.new") as file:
        file.write(b"new")
        raise KeyboardInterrupt
    assert (os.listdir(tmp_path), path.read_bytes()) == (["file"], b"old")


def test_a_file_in_a_write_only_directory_is_replaced_durably(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_open, synced = os.open, []

    def open_without_read_permission(path: str, *arguments: int) -> int:  # permission bits do not restrict root
        if path == str(tmp_path):
            raise PermissionError(errno.EACCES, "Permission denied")
        return real_open(path, *arguments)

    path = tmp_path / "file"
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", open_without_read_permission)
        patch.setattr(os, "sync", lambda: synced.append(path.read_bytes()))
        with atomic_write(str(path), f"{path}.new") as file:
            file.write(b"new")
    assert synced == [b"new"]
