"""The snapshot file: round trips, and rejection of damaged or foreign files."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import zipfile
import zlib
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest

from dqlite_py.admin.transfer.bolt import BoltWriter
from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import (
    DatabaseSource,
    SnapshotFileReader,
    SnapshotManifest,
    SnapshotRefused,
)
from dqlite_py.backup.storage import files as storage
from dqlite_py.cli.main import main
from tests.backup.snapshots import ORIGIN, keyspace, table
from tests.kit.requirements import require_program


@pytest.fixture
def saved(tmp_path: Path) -> Path:
    found = [table(tmp_path / "app", 50_000), keyspace(tmp_path / "etcd")]
    snapshot_file.write_snapshot(str(tmp_path / "saved.zip"), ORIGIN, found)
    return tmp_path / "saved.zip"


def test_a_snapshot_round_trips(saved: Path, tmp_path: Path) -> None:
    with SnapshotFileReader(str(saved)) as found:
        found.verify()
        manifest = found.manifest
        etcd, app = manifest.databases
        found.extract(app, str(tmp_path / "out"))
    assert manifest.origin == ORIGIN
    assert (manifest.revision, manifest.compact_revision) == (5, 3)
    assert (etcd.name, etcd.zip_entry_name, etcd.foreign_keys) == ("etcd", "etcd.sqlite", False)
    assert (app.zip_entry_name, app.quota_bytes) == ("sql/app.sqlite", 1 << 30)
    assert (tmp_path / "out").read_bytes() == (tmp_path / "app").read_bytes()
    assert saved.stat().st_mode & 0o777 == 0o600
    assert not saved.with_name("saved.zip.part").exists()


def test_standard_tools_open_a_snapshot(saved: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(saved) as file:
        assert file.testzip() is None
        file.extractall(tmp_path / "all")
    described = json.loads((tmp_path / "all" / "manifest.json").read_text())
    assert (described["format"], described["cluster_id"], described["index"]) == (1, "abc", 70)
    assert described["time"] == "2023-11-14T22:13:20Z"
    found = sqlite3.connect(tmp_path / "all" / "sql" / "app.sqlite")
    assert found.execute("SELECT count(*), max(text) FROM t").fetchone() == (50_000, "row 9999")
    found.close()


def test_unzip_verifies_it(saved: Path) -> None:
    subprocess.run([require_program("unzip", "unzip"), "-tq", saved], check=True)


@pytest.mark.parametrize("name", ["a b", "../../up", "/root", "ü", "a%2Fb", "..", "con.txt"])
def test_any_name_is_a_safe_path(tmp_path: Path, name: str) -> None:
    path = str(tmp_path / "saved.zip")
    found = [keyspace(tmp_path / "etcd"), table(tmp_path / "x", 1, name)]
    member = snapshot_file.write_snapshot(path, ORIGIN, found).databases[1].zip_entry_name
    assert member.startswith("sql/")
    assert "/" not in member.removeprefix("sql/")
    with zipfile.ZipFile(path) as file:
        assert member in file.namelist()
        file.extractall(tmp_path / "all")
    assert (tmp_path / "all" / member).exists()
    with SnapshotFileReader(path) as read:
        assert read.manifest.databases[1].name == name


def refusal(path: Path) -> str:
    with pytest.raises(SnapshotRefused) as refused, SnapshotFileReader(str(path)) as found:
        found.verify()
    reason: str = refused.value.reason
    assert str(path) in reason
    assert "\n" not in reason
    return reason


def test_a_truncated_file_is_refused(saved: Path) -> None:
    data = saved.read_bytes()
    for length in (0, 10, len(data) // 2, len(data) - 1):
        saved.write_bytes(data[:length])
        assert "truncated" in refusal(saved)


def test_a_changed_byte_is_detected(saved: Path) -> None:
    data = bytearray(saved.read_bytes())
    for at in range(100, len(data) // 2, len(data) // 20):
        changed = data.copy()
        changed[at] ^= 0x10
        saved.write_bytes(changed)
        refusal(saved)


def test_a_substituted_database_is_refused(saved: Path, tmp_path: Path) -> None:
    other = tmp_path / "other.zip"
    with zipfile.ZipFile(saved) as old, zipfile.ZipFile(other, "w") as new:
        for name in old.namelist():
            new.writestr(name, old.read("etcd.sqlite" if name.startswith("sql/") else name))
    assert "sql/app.sqlite" in refusal(other)


@pytest.mark.parametrize(
    ("manifest", "reason"),
    [
        (None, "no manifest.json"),
        ("[]", "not a valid snapshot manifest"),
        ("{", "Expecting"),
        ('{"format": 2}', "format 2"),
    ],
)
def test_a_foreign_file_is_refused(tmp_path: Path, manifest: str | None, reason: str) -> None:
    path = tmp_path / "foreign.zip"
    with zipfile.ZipFile(path, "w") as file:
        file.writestr("readme" if manifest is None else "manifest.json", manifest or "")
    assert reason in refusal(path)


def test_the_error_names_what_is_missing(tmp_path: Path) -> None:
    assert "No such file" in refusal(tmp_path / "absent.zip")
    assert "Is a directory" in refusal(tmp_path)


def test_a_manifest_must_name_databases_once(saved: Path) -> None:
    with SnapshotFileReader(str(saved)) as found:
        fields = json.loads(found.manifest.to_json())
    fields["databases"] = [*fields["databases"], fields["databases"][1]]
    with pytest.raises(ValueError):
        SnapshotManifest.from_json(json.dumps(fields))


def test_only_complete_databases_are_saved(tmp_path: Path) -> None:
    path, etcd = str(tmp_path / "saved.zip"), keyspace(tmp_path / "etcd")
    with pytest.raises(SnapshotRefused, match="etcd"):
        snapshot_file.write_snapshot(path, ORIGIN, [table(tmp_path / "app", 1)])
    (tmp_path / "text").write_text("SQLite?")
    with pytest.raises(SnapshotRefused, match="SQLite"):
        snapshot_file.write_snapshot(path, ORIGIN, [etcd, DatabaseSource("text", str(tmp_path / "text"))])
    with pytest.raises(SnapshotRefused, match=r"absent.*No such file"):
        snapshot_file.write_snapshot(path, ORIGIN, [etcd, DatabaseSource("absent", str(tmp_path / "absent"))])
    open_elsewhere = sqlite3.connect(tmp_path / "app")
    open_elsewhere.execute("INSERT INTO t VALUES(1, 'x')")
    open_elsewhere.commit()
    with pytest.raises(SnapshotRefused, match="in use"):
        snapshot_file.write_snapshot(path, ORIGIN, [etcd, DatabaseSource("app", str(tmp_path / "app"))])
    open_elsewhere.close()
    assert not list(tmp_path.glob("saved*"))


def test_an_older_file_stays_until_the_new_one_is_complete(saved: Path) -> None:
    before = saved.read_bytes()

    with pytest.raises(SnapshotRefused):
        snapshot_file.store_snapshot_stream(str(saved), [before[:-100]])
    assert saved.read_bytes() == before
    assert not saved.with_name("saved.zip.part").exists()


def etcdctl_file(tmp_path: Path) -> Path:
    """Write a file as ``etcdctl snapshot save`` would."""
    keyspace(tmp_path / "etcd")
    data = (tmp_path / "etcd").read_bytes()
    path = tmp_path / "snapshot.db"
    path.write_bytes(data + sha256(data).digest())
    return path


def test_a_file_saved_by_etcdctl_is_accepted(tmp_path: Path) -> None:
    path = etcdctl_file(tmp_path)
    with SnapshotFileReader(str(path)) as found:
        found.verify()
        (etcd,) = found.manifest.databases
        assert (found.manifest.revision, found.manifest.compact_revision) == (5, 3)
        found.extract(etcd, str(tmp_path / "out"))
    assert (tmp_path / "out").read_bytes() == (tmp_path / "etcd").read_bytes()


def test_a_damaged_file_of_etcdctl_is_refused(tmp_path: Path) -> None:
    path = etcdctl_file(tmp_path)
    data = bytearray(path.read_bytes())
    data[6000] ^= 1
    path.write_bytes(data)
    assert "does not match the manifest" in refusal(path)
    for length in (20, 4096, len(data) - 32, len(data) - 1):
        path.write_bytes(data[:length])
        assert f"cannot use {path}" in refusal(path)


def test_an_arbitrary_database_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    connection = sqlite3.connect(path)
    connection.execute("CREATE TABLE kine(id INTEGER PRIMARY KEY)")
    connection.commit()
    connection.close()
    assert f"`dqlite-py import kine {path} NEW.zip`" in refusal(path)


def test_a_bbolt_file_is_distinguished_from_a_damaged_snapshot(tmp_path: Path) -> None:
    path = tmp_path / "snapshot.db"
    with path.open("w+b") as file:
        BoltWriter(file).finish()
    assert f"dqlite-py import etcd {path} NEW.zip" in refusal(path)


def test_snapshot_status_shows_the_contents(saved: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["snapshot", "status", str(saved), "-w", "json"]) == 0
    found = json.loads(capsys.readouterr().out)
    size_bytes = (saved.parent / "app").stat().st_size
    assert found["databases"][1] == {"name": "app", "size_bytes": size_bytes}
    summary = found["time"], found["revision"], found["compact_revision"], found["whole"]
    assert summary == ("2023-11-14T22:13:20Z", 5, 3, True)
    assert main(["snapshot", "status", str(saved)]) == 0
    table = capsys.readouterr().out
    assert "2023-11-14T22:13:20Z" in table
    assert "verified" in table
    data = bytearray(saved.read_bytes())
    data[len(data) // 2] ^= 1
    saved.write_bytes(data)
    assert main(["snapshot", "status", str(saved)]) == 1
    printed = capsys.readouterr()
    assert (printed.out, printed.err.count("\n")) == ("", 1)


def test_a_snapshot_is_found_by_its_name_in_the_directory(
    saved: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    status = ["snapshot", "status", "-w", "json"]
    folder = str(saved.parent)
    assert main([*status, saved.name, "--dir", folder]) == 0
    assert main([*status, saved.name]) == 1  # it is not in the current directory
    assert "--dir" in capsys.readouterr().err
    monkeypatch.setenv("DQLITE_PY_SNAPSHOT_DIR", folder)
    assert main([*status, saved.name]) == 0
    monkeypatch.setenv("DQLITE_PY_SNAPSHOT_DIR", "/nowhere")
    monkeypatch.chdir(folder)
    assert main([*status, saved.name]) == 0
    assert main([*status, str(saved), "--dir", "/nowhere"]) == 0
    assert main([*status, saved.name, "--dir", "/nowhere"]) == 1
    assert f"/nowhere/{saved.name}" in capsys.readouterr().err


def test_writers_of_one_file_exclude_each_other(saved: Path) -> None:
    old = saved.read_bytes()

    def others() -> Iterator[bytes]:
        yield old[:100]
        with pytest.raises(SnapshotRefused, match="process"):
            storage.store_bytes(str(saved), [b"mine"])
        assert saved.read_bytes() == old
        yield old[100:]

    snapshot_file.store_snapshot_stream(str(saved), others())
    assert saved.read_bytes() == old
    assert [path.name for path in saved.parent.iterdir() if path.suffix == ".part"] == []


def test_the_temporary_file_of_a_killed_process_is_reused(saved: Path) -> None:
    Path(f"{saved}.part").write_bytes(bytes(1 << 20))
    storage.store_bytes(str(saved), [b"new"])
    assert saved.read_bytes() == b"new"


@pytest.mark.parametrize("time_s", ["Infinity", "NaN", "1e300", "1e13"])
def test_a_time_that_cannot_be_displayed_is_refused(saved: Path, time_s: str) -> None:
    with SnapshotFileReader(str(saved)) as opened:
        fields = json.loads(opened.manifest.to_json())
    with pytest.raises(ValueError, match=r"not a valid snapshot manifest|NaN|year"):
        SnapshotManifest.from_json(json.dumps(fields | {"unix_time": float(time_s)}))


def test_databases_are_compressed_at_the_fastest_level(saved: Path, tmp_path: Path) -> None:
    data = (tmp_path / "app").read_bytes()
    fast, default = (len(zlib.compress(data, level, -zlib.MAX_WBITS)) for level in (1, 6))
    with zipfile.ZipFile(saved) as file:
        size_bytes = file.getinfo("sql/app.sqlite").compress_size
    assert abs(size_bytes - fast) < abs(size_bytes - default)


def test_a_manifest_without_lineage_fields_has_the_defaults(saved: Path) -> None:
    with SnapshotFileReader(str(saved)) as opened:
        fields = json.loads(opened.manifest.to_json())
    for name in ("stale", "trigger", "parent_id", "branch_index", "auto_restore_index"):
        del fields[name]
    assert SnapshotManifest.from_json(json.dumps(fields)).origin == ORIGIN
    assert snapshot_file.read_summary(str(saved)) == snapshot_file.SnapshotSummary(ORIGIN, 5, ("etcd", "app"), False)
