"""The migration of an etcd that was killed has every write that it had acknowledged."""

from __future__ import annotations

import shutil
from contextlib import closing, nullcontext
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from dqlite_py.admin.progress import progress_bar
from dqlite_py.admin.transfer.fitted_import import SourceFile, import_for_server
from dqlite_py.admin.transfer.keyspace import TransferRefused
from dqlite_py.admin.transfer.limits import ServerLimits
from dqlite_py.etcd.kv import leases, store
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.processes import Cluster
from harness.products import Etcd
from tests.admin.transfer.reading import keyspace
from tests.kit.requirements import ETCD

pytestmark = [pytest.mark.process, pytest.mark.requires(ETCD)]
LAST = b"the last value " * 200


class State(NamedTuple):
    revision: int
    pairs: list[Any]
    leases: set[int]


def write_randomly(client: Any, random: Random, granted: set[int]) -> None:
    for _ in range(60):
        key, lease = b"key/%d" % random.randrange(12), random.randrange(1, 4)
        update = rpc.TxnRequest()
        update.compare.add(key=key, target=rpc.Compare.VERSION, result=rpc.Compare.GREATER, version=1)
        update.success.add(request_delete_range=rpc.DeleteRangeRequest(key=key))
        update.failure.add(request_put=rpc.PutRequest(key=key, value=random.randbytes(40)))
        match random.randrange(6):
            case 0:
                client.revoke(lease) if lease in granted else client.grant(600, lease)
                granted ^= {lease}
            case 1 | 2:
                with nullcontext() if lease in granted else pytest.raises(RpcFailed):  # the log has refused writes too
                    client.put(key, random.randbytes(900), lease=lease)
            case 3:
                client.delete(key, key + b"9")
            case _:
                client.txn(update)


def killed_etcd(folder: Path, seed: int) -> State:
    """Leave the files of a killed member in ``folder``, and return the state that it had acknowledged."""
    random, granted = Random(seed), set[int]()
    with Cluster(Etcd(), 1) as cluster:
        (server,) = cluster.start().members
        member = server.address.data_dir / "member"
        write_randomly(server.client, random, granted)
        server.client.compact(server.client.revision())
        server.terminate()
        shutil.copy(member / "snap/db", folder / "db")  # etcd would commit later writes within 100 ms
        server.start()
        write_randomly(server.client, random, granted)
        server.client.put(b"last", LAST)
        state = State(server.client.revision(), list(server.client.range(b"\0", b"\0").kvs), granted)
        server.kill()
        shutil.copy(member / "snap/db", folder / "killed-db")
        shutil.copytree(member / "wal", folder / "wal", ignore=shutil.ignore_patterns("*.tmp"))
    return state


def imported(folder: Path, database: str = "db") -> State:
    source, snapshot = SourceFile("etcd", str(folder / database), True, str(folder / "wal")), folder / "out.zip"
    for path in (snapshot, folder / "etcd.sqlite"):
        path.unlink(missing_ok=True)
    import_for_server(source, str(snapshot), ServerLimits(-1, 1 << 20, frozenset()), str(folder), progress_bar)
    with closing(keyspace(snapshot, folder)) as session:
        rows = store.select_range(session, b"\0", store.OPEN_RANGE_END, store.UNBOUNDED_ID, with_value=True)
        pairs = list(map(store.to_key_value, rows))
        return State(store.current_revision(session), pairs, {*dict(leases.load_leases(session))})


@pytest.mark.parametrize("seed", range(3))
def test_the_import_has_the_writes_that_only_the_log_has(tmp_path: Path, seed: int) -> None:
    acknowledged = killed_etcd(tmp_path, seed)
    assert imported(tmp_path) == imported(tmp_path, "killed-db") == acknowledged


@pytest.mark.parametrize("alarm", [rpc.NOSPACE, rpc.CORRUPT])
@pytest.mark.parametrize("is_stored", [False, True])
def test_writes_that_an_alarm_has_barred_are_left_out(tmp_path: Path, alarm: int, is_stored: bool) -> None:
    with Cluster(Etcd(), 1) as cluster:
        (server,) = cluster.start().members
        member, member_id = server.address.data_dir / "member", server.client.status().header.member_id
        for key in (b"kept", b"deleted"):
            server.client.put(key, b"acknowledged")
        activation = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=member_id, alarm=alarm)
        if is_stored:
            server.client.call(activation)
        server.terminate()
        shutil.copy(member / "snap/db", tmp_path / "db")
        server.start()
        if not is_stored:
            server.client.call(activation)
        put = rpc.PutRequest(key=b"kept", value=b"refused")
        for request in (put, rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)]), rpc.LeaseGrantRequest(TTL=99)):
            with pytest.raises(RpcFailed):
                server.client.call(request)
        with pytest.raises(RpcFailed) if alarm == rpc.CORRUPT else nullcontext():
            server.client.delete(b"deleted")
        server.client.call(rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=member_id, alarm=alarm))
        server.client.put(b"later", b"acknowledged")
        acknowledged = State(server.client.revision(), list(server.client.range(b"\0", b"\0").kvs), set())
        server.kill()
        shutil.copytree(member / "wal", tmp_path / "wal", ignore=shutil.ignore_patterns("*.tmp"))
    assert imported(tmp_path) == acknowledged


def test_a_torn_write_is_left_out_and_damage_is_refused(tmp_path: Path) -> None:
    acknowledged = killed_etcd(tmp_path, 0)
    (file,) = (tmp_path / "wal").iterdir()
    content = file.read_bytes()
    sector = (content.index(LAST) + 1024) // 512 * 512
    for torn in (content[:sector], content[:sector] + bytes(512) + content[sector + 512 :]):
        file.write_bytes(torn)
        assert imported(tmp_path) == (acknowledged.revision - 1, acknowledged.pairs[:-1], acknowledged.leases)
    file.write_bytes(content.replace(LAST, LAST.upper()))
    with pytest.raises(TransferRefused, match=file.name):
        imported(tmp_path)
    file.unlink()
    with pytest.raises(TransferRefused, match="wal"):
        imported(tmp_path)
