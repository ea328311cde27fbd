"""``--auto-restore`` when one of the two copies of a timeline is damaged or cannot be read."""

from __future__ import annotations

import asyncio
import errno
import re
import zipfile
from contextlib import closing

import pytest

from dqlite_py.backup.formats.manifest import SnapshotOrigin
from dqlite_py.backup.restore import preflight
from dqlite_py.backup.restore.new_cluster import stage_backup
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.restore.time_input import parse_time
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.lib.config import load
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.server.auto_restore import AutoRestore
from tests.backup.archives import rewind_to
from tests.backup.ephemeral_servers import SETTINGS
from tests.backup.fake_member import CLUSTER, NOON_S, write_empty_snapshot


def save(location, index, cluster_id=CLUSTER, **origin):
    location.mkdir(exist_ok=True)
    path = location / f"base-n1-{NOON_S + index:.0f}.zip"
    write_empty_snapshot(path, SnapshotOrigin("", cluster_id, index, 1, NOON_S + index, **origin))
    return path


def damage(path):
    """Change a byte of the database, so that a listing still accepts the snapshot."""
    with zipfile.ZipFile(path) as archive:
        entry = max(archive.infolist(), key=lambda one: one.file_size)
    content = bytearray(path.read_bytes())
    content[entry.header_offset + entry.compress_size] ^= 0xFF
    path.write_bytes(content)


def restored_index(first, mirror):
    config, disk = load(SETTINGS | {"snapshot-dir": str(first), "snapshot-mirror": str(mirror)}, {}, {}), OsDisk()
    with closing(DataDir.open(disk, str(first.with_name("data")))) as datadir:

        async def stage(source):
            return stage_backup(datadir, disk, source)

        return asyncio.run(AutoRestore(config).stage_newest(stage)).saved_index


@pytest.fixture
def places(tmp_path):
    return tmp_path / "first", tmp_path / "mirror"


@pytest.mark.parametrize(
    ("module", "name"), [(storage, "list_files"), (storage, "open_file"), (preflight, "read_verified_manifest")]
)
def test_damaged_writes_are_not_given_up_while_the_mirror_cannot_be_read(places, monkeypatch, module, name):
    (first, mirror), read = places, getattr(module, name)
    save(first, 10)
    damage(save(first, 20))
    save(mirror, 20)

    def fail_in_mirror(path, *more):
        if path.startswith(str(mirror)):
            raise SnapshotRefused(reason=f"cannot read {path}") from OSError(errno.EIO, "I/O error")
        return read(path, *more)

    with monkeypatch.context() as patch:
        patch.setattr(module, name, fail_in_mirror)
        with pytest.raises(SnapshotRefused, match=f"{mirror}.*--restore {first} --restore-timeline {CLUSTER:x} "):
            restored_index(*places)
    assert restored_index(*places) == 20


@pytest.mark.parametrize("step", [1, -1], ids=["mirror", "first"])
def test_only_an_operator_gives_up_a_further_copy_that_cannot_be_restored(places, step):
    older, further = places[::step]
    save(older, 10)
    damage(save(further, 20))
    with pytest.raises(SnapshotRefused, match=f"{further}.*--restore {older} --restore-timeline {CLUSTER:x} "):
        restored_index(*places)
    save(places[0], 100, CLUSTER + 1, parent_cluster_id=CLUSTER, branch_index=10)  # as that command does
    assert restored_index(*places) == 100


def test_the_alternative_to_a_damaged_timeline_that_only_the_mirror_has_is_its_parent(places):
    first, mirror = places
    save(first, 10)
    damage(save(mirror, 100, CLUSTER + 1, parent_cluster_id=CLUSTER, branch_index=10, auto_restore_index=10))
    with pytest.raises(SnapshotRefused, match=f"--restore {first} instead"):
        restored_index(*places)


def test_only_an_operator_skips_a_file_that_is_damaged_in_both_copies(places):
    for location in places:
        save(location, 10)
        damage(save(location, 20))
    with pytest.raises(SnapshotRefused) as refused:
        restored_index(*places)
    until = re.search(
        rf"--restore {places[0]} --restore-timeline {CLUSTER:x} --restore-until (\S+) ", refused.value.reason
    )[1]
    assert rewind_to(places[0], places[0].with_name("out.zip"), RecoveryTarget(parse_time(until))).origin.index == 10


def test_the_snapshot_of_the_last_server_to_stop_causes_no_warning_although_it_had_no_quorum(places, caplog):
    save(places[0], 10)
    save(places[0], 11, stale=True)
    assert restored_index(*places) == 11
    assert not caplog.records
