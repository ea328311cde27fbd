"""Resolution of --data-dir, and the errors for a directory that no server could use."""

from __future__ import annotations

import os
from pathlib import Path
from threading import Event

import pytest

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import data_directory, load


def directory(path: object) -> str:
    return load({"data-dir": str(path)}, {}, {}).member.data_dir


def refusal(path: object) -> str:
    with pytest.raises(InvalidSetting) as refused:
        directory(path)
    assert refused.value.setting == "data-dir"
    assert "\n" not in refused.value.reason
    return refused.value.reason


def test_a_file_in_place_of_the_snapshot_directory_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "backup"
    file.touch()
    (tmp_path / "data-snapshots").touch()
    data = {"data-dir": str(tmp_path / "data")}
    for flags, named in (
        ({"snapshot-dir": str(file)}, file),
        ({"snapshot-dir": f"{file}/edge/daily"}, file),
        ({"snapshot-schedule": "@daily"}, tmp_path / "data-snapshots"),
        ({"snapshot-changes": "1m"}, tmp_path / "data-snapshots"),
    ):
        with pytest.raises(InvalidSetting) as refused:
            load(data | flags, {}, {})
        assert refused.value.setting == "snapshot-dir"
        assert str(named) in refused.value.reason
        assert "directory" in refused.value.reason
    for fine in (tmp_path, tmp_path / "new" / "one", "s3://backups/edge"):
        assert load(data | {"snapshot-dir": str(fine)}, {}, {}).snapshots.directory == str(fine)
    load(data, {}, {})  # nothing is saved there


def test_a_file_in_place_of_the_snapshot_directory_does_not_block_a_restart(tmp_path: Path) -> None:
    file = tmp_path / "backup"
    file.touch()
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "identity.json").touch()
    flags = {"data-dir": str(tmp_path / "data"), "snapshot-dir": str(file)}
    assert load(flags, {}, {}).snapshots.directory == str(file)


def test_every_spelling_of_a_directory_resolves_to_one_path(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    there = tmp_path / "disk" / "data"
    there.mkdir(parents=True)
    (tmp_path / "link").symlink_to(there)
    (tmp_path / "parent").symlink_to("disk")
    for way in ("disk/data", "./disk//data/", "new/../disk/data", "link", "link/", "parent/data"):
        assert directory(way) == str(there), way
    assert load({"name": "n1"}, {}, {}).member.data_dir == str(tmp_path / "n1.dqlite")


def test_a_link_to_a_missing_disk_is_refused(tmp_path: Path) -> None:
    link = tmp_path / "data"
    link.symlink_to(tmp_path / "disk" / "data")
    assert f"{tmp_path}/disk/data" in refusal(link)
    assert f"{tmp_path}/disk/data" in refusal(link / "member")


def test_a_path_that_is_not_a_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert "is a file, not a directory" in refusal(tmp_path / "file")
    assert "Not a directory" in refusal(tmp_path / "file" / "data")
    assert "too long" in refusal(tmp_path / ("n" * 256))
    assert "480 bytes" in refusal(tmp_path / "/".join(["n" * 200] * 3))


def test_a_directory_of_another_user_is_refused(tmp_path: Path, monkeypatch) -> None:
    closed = {str(tmp_path)}
    allowed = os.access
    monkeypatch.setattr(os, "access", lambda path, mode: path not in closed and allowed(path, mode))
    assert "not writable" in refusal(tmp_path)
    assert str(tmp_path) in refusal(tmp_path / "new")
    (tmp_path / "own" / "raft").mkdir(parents=True)
    closed = {str(tmp_path / "own" / "raft")}
    assert "own/raft is not writable" in refusal(tmp_path / "own")


def test_an_existing_member_is_not_sent_to_another_directory(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(os, "access", lambda _path, _mode: False)
    assert data_directory.OTHER_DIRECTORY_ADVICE in refusal(tmp_path)
    (tmp_path / "identity.json").touch()
    assert data_directory.OWNER_ADVICE in refusal(tmp_path)


def test_only_a_new_member_needs_free_space(tmp_path: Path, monkeypatch) -> None:
    found = os.statvfs(tmp_path)
    full = os.statvfs_result((found.f_bsize, found.f_frsize, *found[2:4], 0, *found[5:]))
    monkeypatch.setattr(os, "statvfs", lambda _: full)
    message = refusal(tmp_path)
    assert str(tmp_path) in message
    assert "0 MiB" in message
    assert "18" in message
    (tmp_path / "identity.json").touch()
    assert directory(tmp_path) == str(tmp_path)


def test_a_hanging_disk_is_logged(tmp_path: Path, monkeypatch) -> None:
    warned, lines, looked_up = Event(), [], os.path.realpath

    def warning(line: str) -> None:
        lines.append(line)
        warned.set()

    monkeypatch.setattr(data_directory, "SLOW_DISK_WARNING_S", 0.0)
    monkeypatch.setattr(data_directory.log, "warning", warning)
    monkeypatch.setattr(os.path, "realpath", lambda path: warned.wait(20.0) and looked_up(path))
    assert directory(tmp_path) == str(tmp_path)
    assert [str(tmp_path) in line for line in lines] == [True]
