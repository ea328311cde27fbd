"""Random exports, checked by bbolt itself, by a real etcd that compacts them, and by an import.

EXPORT_SEEDS sets the number of seeds of the long tests, and EXPORT_SEED the first one.
"""

from __future__ import annotations

import os
import struct
from contextlib import closing
from pathlib import Path

import pytest

from dqlite_py.admin.transfer.bolt import MAX_KEY_BYTES, PAGE_BYTES, BoltReader, BoltWriter
from dqlite_py.admin.transfer.etcd_file import ETCD_3_5_LEASE_IDS
from dqlite_py.cli.main import main
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.kv import leases, store
from harness.processes import Cluster, run
from harness.products import NEWER_ETCD, OLDER_ETCD, Etcd, etcd_binary
from harness.toolchains import go_program
from tests.admin.transfer.random_keyspace import RandomKeyspace
from tests.admin.transfer.reading import keyspace, refusal
from tests.interop.clients import INTEROP
from tests.kit.requirements import real_etcd, requires

FIRST_SEED = int(os.environ.get("EXPORT_SEED", "0"))
LONG_SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("EXPORT_SEEDS", "40")))
BRANCH_PAGE = 0x01


def seeds(quick: int) -> list[object]:
    """Return the seeds as parameters; only the first ``quick`` run without --long."""
    long = (pytest.param(seed, marks=pytest.mark.long) for seed in LONG_SEEDS[quick:])
    return [*LONG_SEEDS[:quick], *long]


@pytest.fixture(scope="module")
def bbolt(may_build: bool) -> str:
    return str(go_program("bbolt", ".", build=may_build, beside=INTEROP))


def exported(model: RandomKeyspace, directory: Path) -> Path:
    model.save(directory / "ours.zip")
    assert main(["export", "etcd", str(directory / "ours.zip"), str(directory / "etcd.db")]) == 0
    return directory / "etcd.db"


def children_of_branch_pages(path: Path) -> list[int]:
    content, offset, counts = path.read_bytes(), 0, []
    while offset + PAGE_BYTES <= len(content):
        _, kind, count, overflow = struct.unpack_from("<QHHI", content, offset)
        if kind == BRANCH_PAGE:
            counts.append(count)
        offset += (1 + overflow) * PAGE_BYTES
    return counts


@pytest.mark.parametrize("key_bytes", [1000, 2100, MAX_KEY_BYTES])
def test_every_branch_page_has_two_children_at_any_size(key_bytes: int, tmp_path: Path) -> None:
    path = tmp_path / "tree.db"
    for count in range(2, 40):
        elements = [(number.to_bytes(key_bytes, "big"), bytes(2100)) for number in range(count)]
        with path.open("w+b") as file:
            writer = BoltWriter(file)
            writer.add_bucket(b"bucket", elements)
            writer.finish()
            file.flush()
            assert list(BoltReader(file).bucket(b"bucket")) == elements
        assert min(children_of_branch_pages(path)) >= 2, count


@pytest.mark.process
@pytest.mark.parametrize("seed", seeds(quick=3))
def test_bbolt_accepts_an_export_and_can_delete_all_of_it(seed, bbolt, tmp_path) -> None:
    model = RandomKeyspace(seed)
    done = run([bbolt, str(exported(model, tmp_path))], 120.0)
    assert done.returncode == 0, done.stderr[:500]
    counts = {name: int(count) for name, count in map(str.split, done.stdout.splitlines())}
    assert len(model.live) <= counts["key"] <= len(model.changes)
    assert counts["lease"] == len(model.leases)
    assert (counts["authRoles"], counts["authUsers"]) == (len(model.roles), len(model.users))


@pytest.mark.parametrize("seed", seeds(quick=4))
def test_an_export_imports_as_it_was(seed: int, tmp_path: Path) -> None:
    model = RandomKeyspace(seed)
    auth = model.save(tmp_path / "ours.zip")
    ours, theirs, back = (str(tmp_path / name) for name in ("ours.zip", "etcd.db", "back.zip"))
    assert main(["export", "etcd", ours, theirs]) == 0
    assert main(["import", "etcd", theirs, back]) == 0
    with closing(keyspace(Path(back), tmp_path)) as session:
        rows = store.select_range(session, b"\0", store.OPEN_RANGE_END, store.UNBOUNDED_ID, with_value=True)
        assert {row.key: store.to_key_value(row) for row in rows} == model.live
        assert store.current_revision(session) == model.revision
        assert dict(leases.load_leases(session)) == model.leases
        imported = tables.load_state(session)
    assert (imported.users, imported.roles) == (auth.users, auth.roles)


@pytest.mark.process
@pytest.mark.parametrize("version", [OLDER_ETCD, pytest.param(NEWER_ETCD, marks=pytest.mark.long)])
@pytest.mark.parametrize("seed", seeds(quick=1))
def test_etcd_serves_and_compacts_an_export(seed, version, tmp_path, capsys, may_build: bool) -> None:
    requires(real_etcd(version, build=may_build))
    model = RandomKeyspace(seed)
    snapshot = str(exported(model, tmp_path))
    usual = {lease for lease in model.leases if lease in ETCD_3_5_LEASE_IDS}
    assert ("do not load lease" in capsys.readouterr().err) == (usual != set(model.leases))
    loaded = usual if version == OLDER_ETCD else set(model.leases)
    with Cluster(Etcd(version), 1, directory=tmp_path) as cluster:
        (server,) = cluster.members
        flags = [one for one in server.command if one.startswith(("--name", "--initial", "--data"))]
        done = run([etcd_binary("etcdutl", version), "snapshot", "restore", snapshot, *flags], 60.0)
        assert done.returncode == 0, done.stderr
        cluster.start()
        client = server.client
        assert client.revision() == model.revision
        assert set(client.leases()) == loaded
        for lease in loaded:
            response = client.time_to_live(lease, keys=True)
            attached = {key for key, pair in model.live.items() if pair.lease == lease}
            assert (response.grantedTTL, set(response.keys)) == (model.leases[lease], attached)
        client.compact(client.put(b"after the export", b"").header.revision)
        client.delete(b"after the export")
        assert {pair.key: pair for pair in client.range(b"\0", b"\0").kvs} == model.live
        client.delete(b"\0", b"\0")
        client.compact(client.put(b"last", b"1").header.revision)
        assert [pair.key for pair in client.range(b"\0", b"\0").kvs] == [b"last"]


def test_a_revision_without_a_change_is_kept_by_compacting(tmp_path: Path, capsys) -> None:
    model = RandomKeyspace(0)
    model.revision += 5
    back = tmp_path / "back.zip"
    assert main(["import", "etcd", str(exported(model, tmp_path)), str(back)]) == 0
    printed = capsys.readouterr()
    assert "warning" in printed.err
    assert f"revision {model.revision}" in printed.err
    assert f"at revision {model.revision}, compacted at {model.revision}" in printed.out


def test_a_name_that_etcd_cannot_store_is_refused(tmp_path: Path, capsys) -> None:
    model = RandomKeyspace(0)
    model.compact_revision = model.revision
    model.users = {"u" * (MAX_KEY_BYTES + 1)}
    model.save(tmp_path / "ours.zip")
    line = refusal(["export", "etcd", str(tmp_path / "ours.zip"), f"{tmp_path}/etcd.db"], capsys)
    assert "cannot export user 'uuu" in line
    assert not (tmp_path / "etcd.db").exists()
