"""The log and the disk seam on the real file system."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dqlite_py.lib.seams import replace_file
from dqlite_py.lib.system.disk import OsDisk, OsFile
from dqlite_py.raft import ConfState, Entry, EntryKind, HardState
from dqlite_py.replica.journal import AppendBatch, LogManifest, RaftStorage
from tests.kit.models.log_model import SMALL, START, read_all


def test_a_log_survives_restarts_rolls_and_compaction(tmp_path: Path) -> None:
    path = str(tmp_path / "raft")
    manifest = START
    written: list[Entry] = []
    for _ in range(4):
        storage = RaftStorage.open(OsDisk(), path, manifest, SMALL)
        assert read_all(storage) == tuple(written[manifest.index :])
        while storage.prepare_spare():
            pass
        for _ in range(20):
            index = len(written) + 1
            entry = Entry(1, index, EntryKind.NORMAL, b"%d" % index * 300)
            written.append(entry)
            result = storage.write([AppendBatch((entry,), HardState(1, 1, index - 1))])
            storage.publish(result)
        manifest = LogManifest(1, len(written) - 5, 1, ConfState((1,)))
        storage.publish_compact(storage.compact(manifest))()
        assert read_all(storage) == tuple(written[-5:])
        storage.close()
    assert len(list((tmp_path / "raft").iterdir())) < 6


def test_dropping_segments_does_not_block_on_closing_their_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing a removed file frees its blocks, which is slow on a busy disk."""
    storage = RaftStorage.open(OsDisk(), str(tmp_path / "raft"), START, SMALL)
    for index in range(1, 21):
        entry = Entry(1, index, EntryKind.NORMAL, bytes(3000))
        storage.publish(storage.write([AppendBatch((entry,), HardState(1, 1, index - 1))]))
    closed: list[int] = []
    close = OsFile.close

    def noted_close(file: OsFile) -> None:
        closed.append(id(file))
        close(file)

    monkeypatch.setattr(OsFile, "close", noted_close)
    compaction = storage.compact(LogManifest(1, 18, 1, ConfState((1,))))
    closed.clear()
    rest = storage.publish_compact(compaction)
    assert not closed
    rest()
    assert len(closed) == len(compaction.dropped_sequences) > 0
    storage.close()


def test_a_process_killed_without_close_loses_nothing_written(tmp_path: Path) -> None:
    path = str(tmp_path / "raft")
    storage = RaftStorage.open(OsDisk(), path, START, SMALL)
    entry = Entry(2, 1, EntryKind.NORMAL, b"kept")
    storage.write([AppendBatch((entry,), HardState(2, 3, 0))])
    reopened = RaftStorage.open(OsDisk(), path, START, SMALL)
    assert read_all(reopened) == (entry,)
    assert reopened.initial_state()[0] == HardState(2, 3, 0)
    reopened.close()
    storage.close()


def test_files_behave_as_the_seam_promises(tmp_path: Path) -> None:
    disk = OsDisk()
    directory = str(tmp_path / "a" / "b")
    disk.mkdir(directory)
    disk.mkdir(directory)
    path = f"{directory}/file"
    file = disk.open(path, create=True)
    with pytest.raises(FileExistsError):
        disk.open(path, create=True)
    file.pwrite(b"hello", 3)
    file.fdatasync()
    assert file.pread(100, 0) == b"\0\0\0hello"
    file.truncate(4)
    assert file.size() == 4
    file.close()
    file.close()
    replace_file(disk, path, b"new")
    assert disk.read(path) == b"new"
    assert disk.listdir(directory) == ["file"]
    disk.mkdir(f"{directory}/sub")
    (tmp_path / "kept").write_text("")
    os.symlink(tmp_path, f"{directory}/sub/link")
    with pytest.raises(NotADirectoryError):
        disk.rmtree(f"{directory}/sub/link")
    disk.rmtree(directory)
    disk.rmtree(directory)
    assert disk.exists(f"{tmp_path}/kept")
    assert not disk.exists(directory)
    with pytest.raises(FileNotFoundError):
        disk.open(path)


def test_threads_create_the_same_directory_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Concurrent queries do so for their first large results, and a disk error would stop the server."""
    both_found_it_missing = threading.Barrier(2, timeout=30)
    mkdir = os.mkdir
    synced: list[str] = []

    def simultaneous_mkdir(path: str, mode: int) -> None:
        both_found_it_missing.wait()
        mkdir(path, mode)

    disk = OsDisk()
    monkeypatch.setattr(os, "mkdir", simultaneous_mkdir)
    monkeypatch.setattr(disk, "sync_dir", synced.append)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(disk.mkdir, [str(tmp_path / "export")] * 2))
    assert (tmp_path / "export").is_dir()
    assert synced == [str(tmp_path)] * 2


def test_a_file_is_not_accepted_as_an_existing_directory(tmp_path: Path) -> None:
    (tmp_path / "export").write_text("")
    with pytest.raises(FileExistsError):
        OsDisk().mkdir(str(tmp_path / "export"))
