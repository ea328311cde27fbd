"""Zipped etcd snapshots, and the users and roles that older versions of etcd stored."""

from __future__ import annotations

import zipfile
from collections.abc import Sequence
from contextlib import closing
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from random import Random

import pytest

from dqlite_py.admin.transfer.bolt import BoltWriter
from dqlite_py.admin.transfer.keyspace import REVISION_LIMIT
from dqlite_py.cli.main import main
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.auth.state import AuthState
from dqlite_py.pb import kv_pb2
from dqlite_py.pb.auth_pb2 import Permission, Role, User
from tests.admin.transfer.reading import keyspace, refusal

READ, WRITE, READWRITE = Permission.READ, Permission.WRITE, Permission.READWRITE
NAME = "etcd-snapshot-n1-1700000000"


def snapshot(roles: Sequence[Role] = (), users: Sequence[User] = (), revision: int = 2) -> bytes:
    """Return an etcd snapshot with one key."""
    file = BytesIO()
    writer = BoltWriter(file)
    pair = kv_pb2.KeyValue(key=b"a", value=b"1", create_revision=revision, version=1)
    writer.add_bucket(b"key", [(revision.to_bytes(8, "big") + b"_" + bytes(8), pair.SerializeToString())])
    writer.add_bucket(b"authRoles", [(role.name, role.SerializeToString()) for role in roles])
    writer.add_bucket(b"authUsers", [(user.name, user.SerializeToString()) for user in users])
    writer.finish()
    return file.getvalue() + sha256(file.getvalue()).digest()


def zipped(entries: dict[str, bytes], method: int = zipfile.ZIP_DEFLATED) -> bytes:
    file = BytesIO()
    with zipfile.ZipFile(file, "w", method) as archive:
        for name, content in entries.items():
            archive.writestr(name, content)
    return file.getvalue()


def command(content: bytes, directory: Path) -> list[str]:
    (directory / "source").write_bytes(content)
    return ["import", "etcd", str(directory / "source"), str(directory / "out.zip")]


def imported_auth(content: bytes, directory: Path) -> AuthState:
    assert main(command(content, directory)) == 0
    with closing(keyspace(directory / "out.zip", directory)) as session:
        return tables.load_state(session)


ZIPS = {
    "as k3s writes it": zipped({NAME: snapshot()}),
    "stored": zipped({NAME: snapshot()}, zipfile.ZIP_STORED),
    "with other entries": zipped({"d/": b"", f"d/{NAME}": snapshot(), "__MACOSX/._d": b"\0" * 99}),
    "with a path that leaves the directory": zipped({f"../../{NAME}": snapshot()}),
}


@pytest.mark.parametrize("form", ZIPS)
def test_a_zipped_snapshot_is_imported(form: str, tmp_path: Path, capsys) -> None:
    assert main(command(ZIPS[form], tmp_path)) == 0
    assert "1 key at revision 2" in capsys.readouterr().out
    assert {path.name for path in tmp_path.iterdir()} == {"source", "out.zip"}


BAD_ZIPS = {
    "contains no etcd snapshot": zipped({"notes.txt": b"text"}),
    "contains 2 etcd snapshots": zipped({"a": snapshot(), "b": snapshot()}),
    "needs no import": zipped({"manifest.json": b"{}"}),
    "--skip-hash-check": zipped({NAME: snapshot()[:9000]}),
    "cannot unpack": zipped({NAME: snapshot()})[:-30],
}


@pytest.mark.parametrize("message", BAD_ZIPS)
def test_an_unusable_zip_file_is_refused_with_its_cause(message: str, tmp_path, capsys) -> None:
    line = refusal(command(BAD_ZIPS[message], tmp_path), capsys)
    assert message in line
    assert str(tmp_path / "source") in line


def test_import_kine_points_a_zipped_snapshot_to_import_etcd(tmp_path: Path, capsys) -> None:
    _, _, *paths = command(zipped({NAME: snapshot()}), tmp_path)
    assert "`dqlite-py import etcd`" in refusal(["import", "kine", *paths], capsys)


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in (1, 2))])
def test_a_damaged_zip_file_gives_the_data_or_one_error(seed: int, tmp_path, capsys) -> None:
    random, whole, refused = Random(seed), zipped({NAME: snapshot()}), 0
    for _ in range(400 if seed else 30):
        damaged = bytearray(whole)
        damaged[random.randrange(len(whole))] ^= 1 << random.randrange(8)
        length = random.choice((len(whole), len(whole), random.randrange(len(whole))))
        code = main(command(damaged[:length], tmp_path))
        printed = capsys.readouterr()
        assert len(printed.err.splitlines()) == 1
        assert ("1 key at revision 2" in printed.out) == (code == 0)
        refused += code == 1
        (tmp_path / "out.zip").unlink(missing_ok=code != 0)
    assert refused


@pytest.mark.parametrize(("key", "range_end"), [(b"/a/", b"/a/"), (b"b", b"a"), (b"", b"")])
def test_an_empty_range_is_left_out_with_a_warning(key, range_end, tmp_path, capsys) -> None:
    granted = [Permission(key=key, range_end=range_end), Permission(key=b"c", permType=WRITE)]
    state = imported_auth(snapshot([Role(name=b"auditors", keyPermission=granted)]), tmp_path)
    assert state.roles == {"auditors": ((b"c", b"", WRITE),)}
    assert "warning: role 'auditors'" in capsys.readouterr().err


def test_older_forms_of_a_permission_give_the_same_access(tmp_path: Path, capsys) -> None:
    granted = [
        Permission(key=b"", range_end=b"b", permType=READ),
        Permission(key=b"k", range_end=b"l", permType=WRITE),
        Permission(key=b"k", range_end=b"l", permType=READ),
    ]
    state = imported_auth(snapshot([Role(name=b"r", keyPermission=granted)]), tmp_path)
    assert state.roles == {"r": ((b"\0", b"b", READ), (b"k", b"l", READWRITE))}
    assert "warning" not in capsys.readouterr().err


def test_a_grant_of_a_missing_role_is_left_out_with_a_warning(tmp_path: Path, capsys) -> None:
    state = imported_auth(snapshot(users=[User(name=b"ann", roles=["gone", "root"])]), tmp_path)
    assert state.users["ann"].roles == ("root",)
    assert "warning: user 'ann': role 'gone'" in capsys.readouterr().err


def test_a_role_that_cannot_be_imported_is_named(tmp_path: Path, capsys) -> None:
    line = refusal(command(snapshot([Role(name=b"caf\xe9")]), tmp_path), capsys)
    assert r"cannot import role 'caf\xe9'" in line


def test_the_highest_revision_is_readable_and_the_next_is_refused(tmp_path: Path, capsys) -> None:
    refusal(command(snapshot(revision=REVISION_LIMIT), tmp_path), capsys)
    assert main(command(snapshot(revision=REVISION_LIMIT - 1), tmp_path)) == 0
    assert "1 key at revision" in capsys.readouterr().out
