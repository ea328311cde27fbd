"""Destinations whose files or responses could be mistaken for a good backup."""

from __future__ import annotations

import errno
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from dqlite_py.backup.formats import retention, snapshot_file
from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.formats.retention import RetentionPolicy
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotOrigin, SnapshotRefused
from dqlite_py.backup.restore.new_cluster import RestoreSource
from dqlite_py.backup.restore.rewind import RecoveryTarget, write_snapshot_at
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import ObjectArchived
from dqlite_py.cli.main import main
from tests.backup.fake_member import CLUSTER
from tests.backup.segments import BASE, other_database_entry, save, write_old_segment

AGE_FILE = b"age-encryption.org/v1\n"


def add_snapshot(place: Path, name: str, index: int, time_s: float, **fields: object) -> None:
    source = place.parent / f"{name}-{time_s}.sqlite"
    snapshot_file.create_database(str(source))
    origin = replace(SnapshotOrigin("", CLUSTER, index, 1, time_s), **fields)
    path = place / f"{name}-n1-{int(time_s)}.zip"
    snapshot_file.write_snapshot(str(path), origin, [DatabaseSource("etcd", str(source), creation_index=3)])


def newest_index(place: Path, target: RecoveryTarget | None = None) -> int:
    out, warnings = str(place.parent / "out.zip"), []
    manifest = write_snapshot_at(str(place), target or RecoveryTarget(), out, warn=warnings.append)
    return manifest.origin.index


@pytest.fixture
def place(tmp_path: Path) -> Path:
    """A destination with a snapshot at ``BASE`` and two later entries."""
    save(tmp_path / "kept")
    write_old_segment(tmp_path / "kept", BASE + 1, other_database_entry(), other_database_entry())
    return tmp_path / "kept"


def test_a_new_base_does_not_expire_changes_whose_base_is_elsewhere(place: Path) -> None:
    (place / "scheduled-n1-1000.zip").unlink()
    add_snapshot(place, "base", BASE + 50, 3000.0, trigger="base")
    deleted: list[str] = []
    retention.prune_automatic_backups(
        BackupLister(str(place)).list(), CLUSTER, ["n1"], RetentionPolicy(1), 4000, deleted.append
    )
    assert deleted == []
    assert len(list(place.glob("*.changes"))) == 1


def test_prune_keeps_the_changes_that_an_unreadable_snapshot_may_need(place: Path) -> None:
    (place / "by-hand-n1-900.zip.age").write_bytes(AGE_FILE)
    add_snapshot(place, "scheduled", BASE + 50, 3000.0)
    assert main(["snapshot", "prune", "--dir", str(place), "--retention", "1"]) == 0
    assert not (place / "scheduled-n1-1000.zip").exists()
    assert len(list(place.glob("*.changes"))) == 1


def test_an_unreadable_older_snapshot_may_hide_the_real_cluster(place: Path) -> None:
    (place / "scheduled-n1-900.zip.age").write_bytes(AGE_FILE)
    with pytest.raises(SnapshotRefused, match=r"--identity.*--timeline"):
        newest_index(place)
    assert newest_index(place, RecoveryTarget(timeline=CLUSTER)) == BASE + 2


def test_another_site_is_restored_only_by_name_although_it_was_just_reset(place: Path) -> None:
    add_snapshot(place, "base", 5000, 3000.0, cluster_id=8, parent_cluster_id=9)
    for target in (RecoveryTarget(), RecoveryTarget(3000.0)):
        with pytest.raises(SnapshotRefused, match="--timeline"):
            newest_index(place, target)
        with pytest.raises(SnapshotRefused, match="--timeline"):
            newest_index(place, replace(target, own_ids=(10,)))
        assert newest_index(place, replace(target, own_ids=(10,), timeline=8)) == 5000
    assert newest_index(place, RecoveryTarget(own_ids=(CLUSTER,))) == BASE + 2
    with pytest.raises(SnapshotRefused):
        newest_index(place, RecoveryTarget(3000.0, own_ids=(CLUSTER,)))


def test_a_copy_has_the_past_of_its_original_only_up_to_the_branch(place: Path) -> None:
    add_snapshot(place, "base", 5000, 3000.0, cluster_id=8, parent_cluster_id=CLUSTER, branch_index=BASE + 2)
    add_snapshot(place, "later", BASE + 9, 2900.0)
    assert newest_index(place, RecoveryTarget(1000.0, own_ids=(8,))) == BASE
    with pytest.raises(SnapshotRefused, match="--timeline"):
        newest_index(place, RecoveryTarget(2900.0, own_ids=(8,)))
    assert newest_index(place, RecoveryTarget(2900.0, own_ids=(8, CLUSTER))) == BASE + 9  # after a rollback
    assert newest_index(place, RecoveryTarget(own_ids=(CLUSTER,))) == BASE + 9


def test_the_unreadable_snapshot_of_another_site_does_not_stop_a_rollback(place: Path) -> None:
    (place / f"scheduled-n1-{8:016x}-9000.zip.age").write_bytes(AGE_FILE)
    assert newest_index(place, RecoveryTarget(own_ids=(CLUSTER,))) == BASE + 2
    (place / f"scheduled-n1-{CLUSTER:016x}-9000.zip").write_bytes(b"damaged")
    with pytest.raises(SnapshotRefused, match="--until"):
        newest_index(place, RecoveryTarget(own_ids=(CLUSTER,)))


def test_a_rebuild_does_not_take_a_neighbour_for_a_site_whose_snapshots_are_damaged(place: Path) -> None:
    (place / f"scheduled-n1-{8:016x}-900.zip").write_bytes(b"damaged")
    with pytest.raises(SnapshotRefused, match="--timeline"):
        newest_index(place)
    assert newest_index(place, RecoveryTarget(timeline=CLUSTER)) == BASE + 2


def test_a_state_that_was_saved_without_a_quorum_is_restored_only_by_name(place: Path) -> None:
    add_snapshot(place, "scheduled", BASE + 50, 3000.0, stale=True)
    with pytest.raises(SnapshotRefused, match=r"stale.*snapshot file"), RestoreSource(str(place)).open_snapshot(None):
        pass
    named = RestoreSource(str(place / "scheduled-n1-3000.zip"))
    for source in (named, RestoreSource(str(place), expects_stale=True)):
        with source.open_snapshot(None) as snapshot:
            assert snapshot.manifest.origin.index == BASE + 50


def test_a_damaged_snapshot_after_a_rollback_does_not_bring_back_the_abandoned_state(place: Path) -> None:
    (place / f"base-n1-{8:016x}-9000.zip").write_bytes(b"damaged")
    target = RecoveryTarget(own_ids=(8, CLUSTER))
    with pytest.raises(SnapshotRefused, match=r"-9000\.zip"):
        newest_index(place, target)
    assert newest_index(place, replace(target, unix_s=1000.0)) == BASE
    assert newest_index(place, replace(target, timeline=CLUSTER)) == BASE + 2


@pytest.mark.parametrize(("name", "is_restored"), [("n1-900", True), ("n1-9000", False), (f"n1-{8:016x}-900", False)])
def test_only_an_older_snapshot_of_the_same_cluster_may_be_in_an_archive_class(
    place: Path, monkeypatch: pytest.MonkeyPatch, name: str, is_restored: bool
) -> None:
    def read_unless_archived(path: str) -> snapshot_file.SnapshotSummary:
        if path == str(archived):
            raise ObjectArchived(reason=f"cannot read {path}") from OSError(errno.EIO, "archived")
        return read_summary(path)

    (archived := place / f"scheduled-{name}.zip").touch()
    read_summary = snapshot_file.read_summary
    monkeypatch.setattr(snapshot_file, "read_summary", read_unless_archived)
    with nullcontext() if is_restored else pytest.raises(SnapshotRefused, match=archived.name):
        assert newest_index(place) == BASE + 2


def test_a_later_snapshot_with_fewer_changes_makes_the_newest_state_ambiguous(place: Path) -> None:
    add_snapshot(place, "by-hand", BASE - 50, 3000.0)
    with pytest.raises(SnapshotRefused, match="older"):
        newest_index(place)


def test_a_base_from_a_fast_clock_is_continued_by_its_changes(place: Path) -> None:
    add_snapshot(place, "base", BASE + 1, 9000.0)
    assert newest_index(place) == BASE + 2


def test_a_revision_that_an_abandoned_timeline_may_have_needs_a_timeline(place: Path) -> None:
    add_snapshot(place, "base", 5000, 3000.0, cluster_id=8, parent_cluster_id=CLUSTER, branch_index=BASE)
    assert newest_index(place) == 5000
    with pytest.raises(SnapshotRefused, match="several clusters"):
        newest_index(place, RecoveryTarget(revision=1))
    assert newest_index(place, RecoveryTarget(revision=1, timeline=8)) == 5000


def test_a_snapshot_with_an_unreliable_time_does_not_extend_its_timeline(place: Path) -> None:
    add_snapshot(place, "scheduled", BASE + 2, 9000.0, has_reliable_time=False)
    add_snapshot(place, "base", 5000, 3000.0, cluster_id=8, parent_cluster_id=CLUSTER, branch_index=BASE)
    assert newest_index(place) == 5000


def test_a_dangling_link_is_ignored(place: Path) -> None:
    (place / "loop").symlink_to("loop")
    assert newest_index(place) == BASE + 2


def test_plaintext_is_not_written_under_an_encrypted_name(place: Path) -> None:
    out = place.parent / "out.zip.age"
    assert main(["snapshot", "rewind", str(out), "--dir", str(place)]) == 2
    assert not out.exists()


class AlwaysOk(BaseHTTPRequestHandler):
    """A web server, such as a proxy's login page, at the address of an S3 service."""

    protocol_version = "HTTP/1.1"

    def respond(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.send_header("Connection", "close")
        self.end_headers()

    do_PUT = do_POST = respond  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def web_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with HTTPServer(("127.0.0.1", 0), AlwaysOk) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            monkeypatch.setenv(name, "dummy")
        yield
        server.shutdown()
        thread.join()


@pytest.mark.usefixtures("web_server")
def test_an_upload_to_a_server_that_is_not_s3_fails() -> None:
    with pytest.raises(SnapshotRefused, match="S3"):
        storage.store_bytes("s3://backups/file", [b"content"])
