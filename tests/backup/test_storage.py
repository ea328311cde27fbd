"""Directories as backup destinations: local disks, network shares, and invalid locations."""

from __future__ import annotations

import builtins
import errno
import fcntl
import os
import random
import stat
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotRefused
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import NO_RECIPIENTS
from dqlite_py.backup.storage.files import FileMissing
from tests.backup.destination_model import DestinationModel, new_key
from tests.backup.snapshots import ORIGIN, keyspace
from tests.kit.requirements import MOUNTS, requires

OPERATIONS: tuple[Callable[[str], object], ...] = (
    storage.create_destination,
    storage.list_files,
    storage.probe_destination,
    storage.unlink,
    storage.read_bytes,
    lambda place: storage.store_bytes(place, [b"data"]),
    lambda place: storage.remove_unfinished_writes(place, lambda _: True),
    snapshot_file.read_summary,
    snapshot_file.delete_snapshot,
    SnapshotFileReader,
)


@pytest.mark.parametrize(
    "place",
    [
        *("gs://backups/site", "gs:/backups/site", " az://x", "file:///backup", "S3://backups"),
        *("s3:/backups", "s3:backups", "s3://", "s3:///x", "s3a://x", "s3://host:9000/backups"),
        *("sftp://user:hunter2@host/x", "s3://key:hunter2/x@backups", "s3://b/x?secret=hunter2"),
    ],
)
def test_every_operation_refuses_an_unsupported_url(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "botocore.exceptions", None)  # no request, even if accepted
    for operation in OPERATIONS:
        with pytest.raises(SnapshotRefused, match="s3://BUCKET/PREFIX") as refused:
            operation(place)
        assert "hunter2" not in refused.value.reason
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", ["2026-12-25T10:00", "a:b", "./gs:/x", "with space", "ü"])
def test_an_unusual_directory_name_is_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.chdir(tmp_path)
    storage.create_destination(name)
    storage.probe_destination(name)
    assert list((tmp_path / name).iterdir()) == []


def test_a_missing_directory_is_empty_and_a_missing_file_is_reported(tmp_path: Path) -> None:
    assert storage.list_files(f"{tmp_path}/absent") == []
    assert storage.remove_unfinished_writes(f"{tmp_path}/absent", lambda _: True) == []
    storage.unlink(f"{tmp_path}/absent")
    for operation in (storage.read_bytes, storage.probe_destination, SnapshotFileReader):
        with pytest.raises(FileMissing):
            operation(f"{tmp_path}/absent")


def test_a_listing_skips_a_file_that_vanishes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "abc":
        (tmp_path / name).write_text(name)
    entries = sorted(os.scandir(tmp_path), key=lambda entry: entry.name)
    (tmp_path / "b").unlink()
    monkeypatch.setattr(os, "scandir", lambda _: nullcontext(entries))
    assert storage.list_files(str(tmp_path)) == [("a", 1), ("c", 1)]


def test_a_check_returns_although_the_mount_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    responds = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _: responds.wait(60))
    with pytest.raises(SnapshotRefused, match=r"0\.05 s"):
        storage.probe_destination(str(tmp_path), timeout_s=0.05)
    responds.set()
    for thread in threading.enumerate():
        if thread.name == "backup-probe":
            thread.join()
    assert list(tmp_path.iterdir()) == []


def test_only_own_abandoned_files_are_removed(tmp_path: Path) -> None:
    abandoned = ["a.zip.part", "a.zip.lock.part", "b.zip.age.json", "c.zip.age.json.part"]
    abandoned.append("d.zip.tmp-0123456789abcdef.part")
    retained = ["foreign.zip.part", "foreign.zip.age.json", "e.zip.age", "e.zip.age.json", ".part"]
    for name in (*abandoned, *retained):
        (tmp_path / name).touch()
    own = {"a.zip", "b.zip.age", "c.zip.age", "d.zip", "e.zip.age", "running.zip"}
    with storage.open_atomic_writer(f"{tmp_path}/running.zip") as write:
        write(b"data")
        removed = storage.remove_unfinished_writes(str(tmp_path), own.__contains__)
    assert removed == ["a.zip", "b.zip.age", "c.zip.age.json", "d.zip"]
    assert sorted(os.listdir(tmp_path)) == sorted([*retained, "running.zip"])


def is_open(path: str) -> bool:
    return any(
        os.path.realpath(f"/proc/self/fd/{number}") == os.path.realpath(path) for number in os.listdir("/proc/self/fd")
    )


def emulate_share(monkeypatch: pytest.MonkeyPatch, *, has_locks: bool) -> None:
    """Impose the restrictions of an SMB mount, or of an NFS mount without a lock daemon."""
    real_open, flock, fsync = builtins.open, fcntl.flock, os.fsync

    def failing(code: int) -> OSError:
        return OSError(code, os.strerror(code))

    def open_unless_locked(path: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(path, str) and os.path.isfile(path):
            with real_open(path, "rb") as probe:
                try:
                    flock(probe, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    raise failing(errno.EACCES) from None
        return real_open(path, *arguments, **options)

    def unless_open(function: Callable[..., None]) -> Callable[..., None]:
        def guarded(*paths: str) -> None:
            if any(map(is_open, paths)):
                raise failing(errno.EBUSY)
            function(*paths)

        return guarded

    def fsync_files_only(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise failing(errno.EINVAL)
        fsync(descriptor)

    def unsupported(*_: object) -> None:
        raise failing(errno.ENOLCK)

    monkeypatch.setattr(builtins, "open", open_unless_locked)
    monkeypatch.setattr(os, "fsync", fsync_files_only)
    for name in ("replace", "unlink"):
        monkeypatch.setattr(os, name, unless_open(getattr(os, name)))
    for name in ("chmod", "fchmod", "link"):
        monkeypatch.setattr(os, name, unsupported)
    if not has_locks:
        monkeypatch.setattr(fcntl, "flock", unsupported)


@pytest.mark.parametrize("has_locks", [True, False])
def test_snapshots_are_saved_on_a_network_share(tmp_path: Path, has_locks: bool) -> None:
    sources, share = [keyspace(tmp_path / "etcd")], f"{tmp_path}/share"
    with pytest.MonkeyPatch.context() as monkeypatch:
        emulate_share(monkeypatch, has_locks=has_locks)
        storage.create_destination(share)
        storage.probe_destination(share)
        for name, recipients in [("a.zip", NO_RECIPIENTS), ("b.zip.age", new_key()[0])] * 2:
            snapshot_file.write_snapshot(f"{share}/{name}", ORIGIN, sources, recipients=recipients)
            snapshot_file.verify_stored_snapshot(f"{share}/{name}")
    assert sorted(os.listdir(share)) == ["a.zip", "b.zip.age", "b.zip.age.json"]


def test_concurrent_writers_do_not_mix_their_data_without_locks(tmp_path: Path) -> None:
    path = f"{tmp_path}/file"
    with pytest.MonkeyPatch.context() as monkeypatch:
        emulate_share(monkeypatch, has_locks=False)
        with storage.open_atomic_writer(path) as write:
            write(b"first, ")
            storage.store_bytes(path, [b"second"])
            assert storage.read_bytes(path) == b"second"
            write(b"finished last")
    assert storage.read_bytes(path) == b"first, finished last"


def test_a_disk_that_returns_other_data_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sources = [keyspace(tmp_path / "etcd")]
    monkeypatch.setattr(os, "fsync", lambda descriptor: os.pwrite(descriptor, b"damage", 300))
    with pytest.raises(SnapshotRefused, match="differs"):
        snapshot_file.write_snapshot(f"{tmp_path}/a.zip", ORIGIN, sources)
    assert os.listdir(tmp_path) == ["etcd"]


def test_a_full_disk_keeps_the_old_snapshot(tmp_path: Path) -> None:
    sources, disk = [keyspace(tmp_path / "etcd")], tmp_path / "disk"
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", disk]
    requires(MOUNTS)
    subprocess.run(mount, check=True)
    try:
        recipients, identities = new_key()
        path = f"{disk}/a.zip.age"
        snapshot_file.write_snapshot(path, ORIGIN, sources, recipients=recipients)
        with pytest.raises(OSError, match="No space"):
            (disk / "filler").write_bytes(bytes(1 << 20))
        for target in (path, f"{disk}/b.zip.age"):
            with pytest.raises(SnapshotRefused, match="No space left"):
                snapshot_file.write_snapshot(target, ORIGIN, sources, recipients=recipients)
        with pytest.raises(SnapshotRefused, match=r"No space left.*MiB free"):
            SnapshotFileReader(path, identities, scratch_dir=str(disk))
        snapshot_file.verify_stored_snapshot(path)
        assert sorted(os.listdir(disk)) == ["a.zip.age", "a.zip.age.json", "filler"]
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


@contextmanager
def failing_system_calls(generator: random.Random) -> Iterator[None]:
    """Fail a random system call, and in half of the cases all later ones too, like a kill."""
    calls_left, is_fatal = generator.randrange(30), generator.random() < 0.5

    def failing(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            nonlocal calls_left
            calls_left -= 1
            if calls_left == -1 or (calls_left < 0 and is_fatal):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return function(*arguments)

        return call

    with pytest.MonkeyPatch.context() as monkeypatch:
        for name in ("open", "fsync", "replace", "unlink"):
            monkeypatch.setattr(os, name, failing(getattr(os, name)))
        yield


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 40))])
def test_a_directory_under_faults_matches_the_model(tmp_path: Path, seed: int) -> None:
    model = DestinationModel(f"{tmp_path}/backup", tmp_path, seed, failing_system_calls)
    model.run(steps=150)
    assert min(model.outcomes["succeeded"], model.outcomes["failed"]) > 10
