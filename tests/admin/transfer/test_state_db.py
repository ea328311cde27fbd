"""Import of k3s's state.db into a snapshot, and export of a snapshot as a state.db."""

from __future__ import annotations

import shutil
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from dqlite_py.admin.transfer import keyspace as made
from dqlite_py.admin.transfer import kine
from dqlite_py.admin.transfer.bolt import MAGIC
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader
from dqlite_py.cli.main import main
from dqlite_py.etcd.kv import leases, store
from dqlite_py.pb import rpc_pb2
from tests.admin.transfer.kine_writer import EVENT_TTL_S, KineWriter, list_at_revision
from tests.admin.transfer.reading import keyspace, refusal
from tests.kit.requirements import MOUNTS, requires

ROWS, COMPACTED = 3000, 1200
EVENT = "/registry/events/default/event-"


@pytest.fixture
def played(tmp_path: Path) -> KineWriter:
    """A database in use, compacted once, with changes since."""
    writer = KineWriter(tmp_path / "state.db", seed=11)
    writer.write_random_rows(COMPACTED + 500)
    writer.compact(COMPACTED)
    writer.write_random_rows(ROWS)
    yield writer
    writer.close()


def list_keyspace(session: apsw.Connection, revision: int) -> list[tuple]:
    """Return what the keyspace lists at a revision, as ``listed`` does."""
    ttls = dict(leases.load_leases(session))
    bound = store.first_row_id_after_revision(revision)
    rows = store.select_range(session, b"\0", store.OPEN_RANGE_END, bound, with_value=True)
    return [
        (row.key.decode(), row.mod_revision, row.create_revision, ttls.get(row.lease, 0), row.value) for row in rows
    ]


def as_etcd(rows: list[tuple]) -> list[tuple]:
    """Rename kube-apiserver's compaction key as kine does in its responses."""
    named = [
        ("compact_rev_key", *numbers, value.partition(b"|")[2])
        if name == "compact_rev_key_apiserver"
        else (name, *numbers, value)
        for name, *numbers, value in rows
    ]
    return sorted(named)


def test_every_revision_reads_as_it_would_from_kine(played, tmp_path, capsys) -> None:
    source = tmp_path / "state.db"
    assert main(["import", "kine", str(source), str(tmp_path / "out.zip")]) == 0
    output = capsys.readouterr().out
    assert f"{played.live_key_count()} keys" in output
    assert f"revision {ROWS}" in output
    assert f"compacted at {COMPACTED}" in output

    with closing(keyspace(tmp_path / "out.zip", tmp_path)) as session:
        assert store.current_revision(session) == ROWS
        assert store.get_meta(session, store.META_COMPACT_FINISHED, 0) == COMPACTED
        for revision in (COMPACTED, COMPACTED + 1, 2000, ROWS - 1, ROWS):
            expected = list(list_at_revision(played.connection, revision))
            assert list_keyspace(session, revision) == as_etcd(expected), revision


def test_versions_are_counted_and_keys_are_attached_to_leases(played, tmp_path) -> None:
    played.create("/registry/pods/mine", b"1")
    played.update("/registry/pods/mine", b"2")
    played.update("/registry/pods/mine", b"3")
    played.apiserver_compacts(COMPACTED)
    assert main(["import", "kine", str(tmp_path / "state.db"), str(tmp_path / "out.zip")]) == 0

    query = "SELECT value FROM kine WHERE name='compact_rev_key_apiserver' ORDER BY id DESC"
    version, _, value = played.connection.execute(query).fetchone()[0].partition(b"|")
    with closing(keyspace(tmp_path / "out.zip", tmp_path)) as session:
        mine = store.find_latest_key_row(session, b"/registry/pods/mine", store.UNBOUNDED_ID, with_value=True)
        marker = store.find_latest_key_row(session, b"compact_rev_key", store.UNBOUNDED_ID, with_value=True)
        assert mine is not None
        assert marker is not None
        assert (mine.version, mine.create_revision, mine.mod_revision) == (3, ROWS + 1, ROWS + 3)
        assert (marker.version, marker.value) == (int(version), value)

        hanging = set(leases.all_attached_keys(session))
        events = {key.encode() for key, *_ in list_keyspace(session, ROWS) if key.startswith(EVENT)}
        assert hanging == events
        assert {ttl_s for _, ttl_s in leases.load_leases(session)} == {EVENT_TTL_S}


def test_a_manually_written_row_is_read_as_kine_would_read_it(played, tmp_path) -> None:
    played.connection.execute("INSERT INTO kine(name, created, value) VALUES('/mine', 1, 'text')")
    assert main(["import", "kine", str(tmp_path / "state.db"), str(tmp_path / "out.zip")]) == 0
    with closing(keyspace(tmp_path / "out.zip", tmp_path)) as session:
        mine = store.find_latest_key_row(session, b"/mine", store.UNBOUNDED_ID, with_value=True)
    assert mine is not None
    assert (mine.value, mine.lease, mine.create_revision) == (b"text", 0, ROWS + 1)


def test_an_export_is_readable_only_by_its_owner(played, tmp_path) -> None:
    there = tmp_path / "there.zip"
    assert main(["import", "kine", str(tmp_path / "state.db"), str(there)]) == 0
    for kind in ("kine", "etcd"):
        back = tmp_path / f"{kind}.db"
        assert main(["export", kind, str(there), str(back)]) == 0
        assert back.stat().st_mode & 0o777 == 0o600


def test_the_database_may_be_in_use_and_gets_no_side_files(played, tmp_path) -> None:
    stopped = tmp_path / "stopped"
    stopped.mkdir()
    for ending in ("", "-wal"):  # as after a crash or a copy: all changes are in the WAL
        shutil.copy(f"{tmp_path}/state.db{ending}", f"{stopped}/state.db{ending}")
    before = {path: path.read_bytes() for path in stopped.iterdir()}
    for folder in (tmp_path, stopped):
        assert main(["import", "kine", f"{folder}/state.db", f"{tmp_path}/{folder.name}.zip"]) == 0
    assert {path: path.read_bytes() for path in stopped.iterdir()} == before
    played.create("/registry/pods/next", b"")

    found = []
    for folder in (tmp_path, stopped):
        with SnapshotFileReader(f"{tmp_path}/{folder.name}.zip") as archive:
            found.append((archive.manifest.revision, archive.manifest.databases[0].sha256))
    assert found[0] == found[1]


def test_an_import_and_export_look_the_same_to_kine(played, tmp_path) -> None:
    played.delete(next(name for name, *_ in list_at_revision(played.connection, ROWS) if "pods" in name))
    played.add_gap_row()  # the newest revision is not a key change
    there, back = tmp_path / "there.zip", tmp_path / "back.db"
    assert main(["import", "kine", str(tmp_path / "state.db"), str(there)]) == 0
    assert main(["export", "kine", str(there), str(back)]) == 0

    # kine forgets the predecessors of rows that only compaction reads.
    changes = f"""SELECT id, name, created, deleted, create_revision, lease, value,
        CASE created WHEN 0 THEN prev_revision END, CASE created WHEN 0 THEN old_value END
        FROM kine WHERE id > {COMPACTED} AND name NOT LIKE 'gap-%' ORDER BY id"""
    numbers = """SELECT MAX(id), (SELECT prev_revision FROM kine WHERE name='compact_rev_key')
        FROM kine"""
    with closing(sqlite3.connect(back)) as returned:
        for query in (changes, numbers):
            expected = played.connection.execute(query).fetchall()
            assert returned.execute(query).fetchall() == expected
        for revision in (COMPACTED, ROWS):
            expected = list(list_at_revision(played.connection, revision))
            assert list(list_at_revision(returned, revision)) == expected


def test_keys_that_changed_together_get_revisions_of_their_own(tmp_path) -> None:
    """A lease expires, and then a transaction puts two keys. kine can represent neither."""
    changes = store.KeyWriter()
    with made.create_keyspace(str(tmp_path)) as session:
        leases.insert_lease(session, 7, 60)

        def put(*keys: bytes, lease: int = 0) -> None:
            changes.begin_request()
            for key in keys:
                changes.put(session, rpc_pb2.PutRequest(key=key, value=key, lease=lease))

        put(b"a", lease=7)
        put(b"b", lease=7)
        put(b"c")
        changes.begin_request()
        changes.revoke_lease(session, 7)
        put(b"d")
        assert kine.split_multi_key_revisions(session) == 5
        rows = [written.row for written in kine.export_rows(session, 5)]
        assert [(row.id, row.name) for row in rows] == [(1, kine.COMPACT_MARKER_KEY), (4, b"c"), (6, b"d")]

        put(b"e", b"f")
        put(b"c")
        assert kine.split_multi_key_revisions(session) == 8
        rows = [written.row for written in kine.export_rows(session, 8)]
        found = {row.name: (row.id, row.create_revision or row.id) for row in rows[1:]}
        assert found == {b"c": (8, 4), b"d": (6, 6), b"e": (7, 7), b"f": (9, 7)}


def test_the_current_revision_survives_the_removal_of_its_changes(tmp_path) -> None:
    """One lease expired last, and another is being revoked, so its keys must still expire."""
    changes = store.KeyWriter()
    with made.create_keyspace(str(tmp_path)) as session:
        for lease in (7, 8):
            leases.insert_lease(session, lease, 60)
        for key, lease in ((b"a", 7), (b"b", 7), (b"c", 8)):
            changes.begin_request()
            changes.put(session, rpc_pb2.PutRequest(key=key, lease=lease))
        leases.mark_expired(session, 8)
        changes.begin_request()
        changes.revoke_lease(session, 7)
        written = [one.row for one in kine.export_rows(session, kine.split_multi_key_revisions(session))]
        found = [(row.id, row.name, row.deleted, row.lease) for row in written]
        assert found == [(1, kine.COMPACT_MARKER_KEY, 0, 0), (4, b"c", 0, 1), (5, b"gap-5", 1, 0)]


def test_a_file_that_is_not_a_kine_database_is_refused_in_one_line(played, tmp_path, capsys) -> None:
    out = tmp_path / "out.zip"
    played.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    whole = (tmp_path / "state.db").read_bytes()

    def made(name: str, statement: str) -> None:
        with closing(sqlite3.connect(tmp_path / name)) as connection:
            connection.execute(statement)

    (tmp_path / "text.db").write_text("no database " * 100)
    (tmp_path / "etcd.db").write_bytes(bytes(16) + MAGIC.to_bytes(4, "little") + bytes(1000))
    (tmp_path / "cut.db").write_bytes(whole[: len(whole) // 2])
    (tmp_path / "empty.db").write_bytes(b"")
    made("other.db", "CREATE TABLE notes(id)")
    made("early.db", "CREATE TABLE key_value(id)")
    made("strange.db", "CREATE TABLE kine(id INTEGER PRIMARY KEY, name, created, deleted, flags)")
    expected = {
        "text.db": "not a SQLite database",
        "etcd.db": "`dqlite-py import etcd`",
        "cut.db": "is damaged",
        "empty.db": "has no table kine",
        "other.db": "has no table kine",
        "early.db": "k3s before 0.10",
        "strange.db": "columns: create_revision, flags",
        "absent.db": "No such file or directory",
    }
    for name, text in expected.items():
        assert text in refusal(["import", "kine", str(tmp_path / name), str(out)], capsys), name
    assert sorted(path.name for path in tmp_path.iterdir() if path.name.startswith(".")) == []
    assert not out.exists()

    out.write_text("mine")
    line = refusal(["import", "kine", str(tmp_path / "state.db"), str(out)], capsys)
    assert "already exists" in line
    assert out.read_text() == "mine"


def test_a_full_disk_is_one_line_and_leaves_nothing(played, tmp_path, capsys) -> None:
    state, whole, snapshot = (tmp_path / name for name in ("state.db", "whole.zip", "etcd.db"))
    assert main(["import", "kine", str(state), str(whole)]) == 0
    assert main(["export", "etcd", str(whole), str(snapshot)]) == 0
    small = tmp_path / "small"
    small.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(small)]
    requires(MOUNTS)
    subprocess.run(mount, check=True)
    try:
        for arguments in (
            ["import", "kine", str(state)],
            ["import", "etcd", str(snapshot)],
            ["export", "kine", str(whole)],
            ["export", "etcd", str(whole)],
        ):
            line = refusal([*arguments, str(small / "out")], capsys)
            assert "cannot write " in line, arguments
            assert list(small.iterdir()) == [], arguments
    finally:
        subprocess.run(["umount", "--lazy", str(small)], check=True)
