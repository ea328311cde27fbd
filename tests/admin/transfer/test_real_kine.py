"""The real kine writes a database for an import, and opens the result of an export."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.cli.main import main
from dqlite_py.etcd.kv import leases, store
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient
from harness.ports import free_ports
from harness.processes import eventually, spawn
from harness.toolchains import go_program
from tests.admin.transfer.kine_writer import EVENT_TTL_S, KineWriter
from tests.admin.transfer.reading import keyspace
from tests.interop.clients import INTEROP

pytestmark = pytest.mark.process
PACKAGE = "github.com/k3s-io/kine"
Compare, Op = rpc.Compare, rpc.RequestOp
ALL = (b"/registry/", b"/registry0")


@pytest.fixture(scope="module")
def program(request: pytest.FixtureRequest) -> Path:
    return go_program("kine", PACKAGE, build=request.config.getoption("--long"), beside=INTEROP)


@contextmanager
def running(program: Path, state: Path) -> Iterator[EtcdClient]:
    """Run kine on a database as k3s does, and yield a client of it."""
    address = f"127.0.0.1:{next(free_ports())}"
    command = [
        str(program),
        f"--endpoint=sqlite://{state}?_journal_mode=WAL&cache=shared&_txlock=immediate",
        f"--listen-address=tcp://{address}",
        "--metrics-bind-address=0",
        "--compact-min-retain=0",
    ]
    with state.with_suffix(".log").open("wb") as log:
        process = spawn(command, log)
    try:
        with closing(EtcdClient(address)) as client:
            eventually(client.revision, "kine answers", 60.0)
            yield client
    finally:
        process.kill()
        process.wait(10.0)


def write(client: EtcdClient, key: bytes, value: bytes | None, seen: int, lease: int = 0) -> int:
    """Write as kube-apiserver does, only if the key is unchanged; return the new revision."""
    put = rpc.PutRequest(key=key, value=value or b"", lease=lease)
    then = Op(request_put=put)
    if value is None:
        then = Op(request_delete_range=rpc.DeleteRangeRequest(key=key))
    compare = Compare(key=key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=seen)
    otherwise = [Op(request_range=rpc.RangeRequest(key=key))] if seen else []
    answer = client.txn(rpc.TxnRequest(compare=[compare], success=[then], failure=otherwise))
    assert answer.succeeded, (key, seen)
    return int(answer.header.revision)


def pairs(found: Any) -> list[tuple[Any, ...]]:
    return [(one.key, one.mod_revision, one.create_revision, one.value) for one in found]


def test_a_real_kine_database_round_trips(program: Path, tmp_path: Path) -> None:
    state, there, back = (tmp_path / name for name in ("state.db", "there.zip", "back.db"))
    with running(program, state) as kine:
        ttl_s = kine.grant(3600).ID
        seen = {b"/registry/pods/%d" % number: 0 for number in range(30)}
        for turn in range(4):
            for key in seen:
                seen[key] = write(kine, key, b"%d" % turn, seen[key])
        write(kine, b"/registry/events/1", b"", 0, lease=ttl_s)
        compacted = write(kine, b"/registry/pods/7", None, seen.pop(b"/registry/pods/7"))
        kine.compact(compacted - 40)
        newest = write(kine, b"/registry/pods/7", b"again", 0)
        assert main(["import", "kine", str(state), str(there)]) == 0
        expected = [pairs(kine.range(*ALL, revision=revision).kvs) for revision in (compacted - 40, compacted, newest)]

    with closing(keyspace(there, tmp_path)) as session:
        assert store.current_revision(session) == newest
        assert store.get_meta(session, store.META_COMPACT_REVISION, 0) == compacted - 40
        assert [ttl for _, ttl in leases.load_leases(session)] == [3600]
        for revision, answer in zip((compacted - 40, compacted, newest), expected, strict=True):
            rows = store.select_range(session, *ALL, store.first_row_id_after_revision(revision), with_value=True)
            assert pairs(map(store.to_key_value, rows)) == answer, revision

    assert main(["export", "kine", str(there), str(back)]) == 0
    with running(program, back) as kine:
        for revision, answer in zip((compacted - 40, compacted, newest), expected, strict=True):
            assert pairs(kine.range(*ALL, revision=revision).kvs) == answer, revision
        key = b"/registry/pods/3"
        assert write(kine, key, b"on", seen[key]) == newest + 1
        assert write(kine, key, None, newest + 1) == newest + 2
        assert write(kine, b"/registry/pods/new", b"", 0) == newest + 3


def test_a_running_kine_is_imported_through_its_api(program: Path, tmp_path: Path, capsys) -> None:
    state, there = tmp_path / "state.db", tmp_path / "there.zip"
    with closing(KineWriter(state, seed=7)) as writer:
        writer.write_random_rows(900)  # several pages of keys
    with running(program, state) as kine:
        revision = write(kine, b"/registry/gone", None, write(kine, b"/registry/gone", b"", 0))
        assert main(["import", "kine", f"http://{kine.address}", str(there)]) == 0
        expected = pairs(kine.range(b"/", b"0").kvs)
    assert "no history" in capsys.readouterr().err
    with closing(keyspace(there, tmp_path)) as session:
        rows = store.select_range(session, b"\0", store.OPEN_RANGE_END, store.UNBOUNDED_ID, with_value=True)
        assert pairs(map(store.to_key_value, rows)) == expected
        assert store.current_revision(session) == revision
        assert store.get_meta(session, store.META_COMPACT_REVISION, 0) == revision
        assert {ttl_s for _, ttl_s in leases.load_leases(session)} == {EVENT_TTL_S}
