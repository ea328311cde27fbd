"""A slow sync is logged with the path of its file."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.lib.system import disk


@pytest.mark.parametrize(("slow_s", "is_logged"), [(0.0, True), (60.0, False)])
def test_slow_syncs_are_logged(tmp_path: Path, monkeypatch, caplog, slow_s, is_logged) -> None:
    monkeypatch.setattr(disk, "SLOW_SYNC_S", slow_s)
    path = str(tmp_path / "file")
    file = disk.OsDisk().open(path, create=True)
    file.fdatasync()
    file.close()
    disk.OsDisk().sync_dir(str(tmp_path))
    assert [record.path for record in caplog.records] == [path, str(tmp_path)] * is_logged


def test_a_slow_sync_succeeds_when_its_path_is_unknown(tmp_path: Path, monkeypatch, caplog) -> None:
    def no_proc(path: str) -> str:
        raise FileNotFoundError(path)

    monkeypatch.setattr(disk, "SLOW_SYNC_S", 0.0)
    monkeypatch.setattr(disk.os, "readlink", no_proc)
    disk.OsDisk().sync_dir(str(tmp_path))
    assert [record.path for record in caplog.records] == [""]
