"""The permissions that each request needs, checked against the state that it runs on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from dqlite_py.etcd.auth import refusals
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.kv import leases, ranges
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.range_encoding import EncodedRangeResponse, LazyRangeResponse
from dqlite_py.etcd.lease.service import LeaseStore
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.clients.users import READ, WRITE, add_user, grant, grant_role
from tests.kit.fakes.single_auth import SingleAuth
from tests.kit.fakes.single_etcd import op_delete, op_put, op_range, op_txn

RequestSender = Callable[[SingleAuth, Caller | None], Any]


@pytest.fixture
def etcd() -> SingleAuth:
    """Bob may read the keys from r to s and write those from w to x. Carol has no role."""
    etcd = SingleAuth()
    etcd.populate(enable=False)
    for name, role in (("bob", "rw"), ("carol", "")):
        etcd.change(add_user(name, "x"))
        if role:
            etcd.change(rpc.AuthRoleAddRequest(name=role))
            etcd.change(grant_role(name, role))
    etcd.change(grant("rw", b"r", b"s", READ))
    etcd.change(grant("rw", b"w", b"x", WRITE))
    etcd.put(b"rk", b"v")
    etcd.put(b"wk", b"v")
    etcd.grant(1)
    etcd.grant(2)
    etcd.put(b"wl", b"v", lease=1)
    etcd.put(b"zl", b"v", lease=2)  # bob may not write this key of lease 2
    etcd.change(rpc.AuthEnableRequest())
    return etcd


def range_(*interval: bytes, **fields: Any) -> RequestSender:
    key, end = (*interval, b"")[:2]
    request = rpc.RangeRequest(key=key, range_end=end, **fields)

    async def read_on_loop(etcd: SingleAuth, caller: Caller | None) -> Any:
        return await etcd.kv.range(request, caller)

    return lambda etcd, caller: etcd.run(read_on_loop(etcd, caller))


def put(key: bytes, **fields: Any) -> RequestSender:
    request = rpc.PutRequest(key=key, **fields)
    return lambda etcd, caller: etcd.run(etcd.kv.put(request, caller))


def delete(key: bytes, end: bytes = b"", **fields: Any) -> RequestSender:
    request = rpc.DeleteRangeRequest(key=key, range_end=end, **fields)
    return lambda etcd, caller: etcd.run(etcd.kv.delete_range(request, caller))


def txn(*success: rpc.RequestOp, **fields: Any) -> RequestSender:
    request = rpc.TxnRequest(success=success, **fields)
    return lambda etcd, caller: etcd.run(etcd.kv.txn(request, caller))


def compare(key: bytes, end: bytes = b"") -> list[rpc.Compare]:
    return [rpc.Compare(key=key, range_end=end, target=rpc.Compare.MOD, result=rpc.Compare.GREATER)]


def grant_lease(lease: int) -> RequestSender:
    request = rpc.LeaseGrantRequest(ID=lease, TTL=100)
    return lambda etcd, caller: etcd.run(LeaseStore(etcd.replica, etcd.machine).grant(request, caller))


def revoke(lease: int) -> RequestSender:
    request = rpc.LeaseRevokeRequest(ID=lease)
    return lambda etcd, caller: etcd.run(LeaseStore(etcd.replica, etcd.machine).revoke(request, caller))


def renew(lease: int) -> RequestSender:
    return lambda etcd, caller: etcd.run(LeaseStore(etcd.replica, etcd.machine).authorize_renewal(lease, caller))


def list_lease_keys(*keys: bytes) -> RequestSender:
    return lambda etcd, caller: etcd.run(LeaseStore(etcd.replica, etcd.machine).authorize_key_read(keys, caller))


def list_leases(etcd: SingleAuth, caller: Caller | None) -> Any:
    return etcd.run(LeaseStore(etcd.replica, etcd.machine).authorize_list(caller))


PERMITTED_FOR_BOB: dict[str, RequestSender] = {
    "read": range_(b"rk"),
    "read an interval": range_(b"r", b"s"),
    "read serializably": range_(b"r", b"s", serializable=True),
    "count": range_(b"r", b"s", count_only=True),
    "put": put(b"wk"),
    "put on a lease with keys of his": put(b"wk", lease=1),
    "delete": delete(b"w", b"x"),
    "compare": txn(compare=compare(b"rk")),
    "reads in a transaction": txn(op_range(b"rk"), compare=compare(b"rk")),
    "writes in a transaction": txn(op_put(b"wa"), op_delete(b"wk")),
    "nested": txn(op_txn(success=[op_put(b"wa")], compare=compare(b"rk"))),
    "empty transaction": txn(),
    "grant a lease": grant_lease(5),
    "revoke a lease with keys of his": revoke(1),
    "renew a lease with keys of his": renew(1),
    "renew a lease that there is not": renew(99),
    "see keys of a lease": list_lease_keys(b"rk"),
    "see a lease without keys": list_lease_keys(),
}
DENIED_FOR_BOB: dict[str, RequestSender] = {
    "read": range_(b"wk"),
    "read from a key on": range_(b"rk", b"\0"),
    "read more than is his": range_(b"r", b"t"),
    "read everything": range_(b"\0", b"\0"),
    "count everything": range_(b"\0", b"\0", count_only=True),
    "read serializably": range_(b"wk", serializable=True),
    "put": put(b"rk"),
    "put and see what was there": put(b"wk", prev_kv=True),
    "put on a lease with a key of others": put(b"wk", lease=2),
    "delete": delete(b"rk"),
    "delete more than is his": delete(b"w", b"\0"),
    "delete and see what was there": delete(b"wk", prev_kv=True),
    "compare": txn(compare=compare(b"wk")),
    "compare an interval": txn(compare=compare(b"rk", b"\0")),
    "the branch that is not taken": txn(failure=[op_put(b"rk")], compare=compare(b"rk")),
    "nested compare": txn(op_txn(compare=compare(b"wk"))),
    "nested branch": txn(op_txn(failure=[op_txn(success=[op_put(b"zz")])])),
    "read in a transaction": txn(op_range(b"wk")),
    "put in a transaction": txn(op_put(b"rk")),
    "put in a transaction and see": txn(op_put(b"wk", prev_kv=True)),
    "put in a transaction on a lease with a key of others": txn(op_put(b"wk", lease=2)),
    "delete in a transaction": txn(op_delete(b"rk")),
    "delete in a transaction and see": txn(op_delete(b"wk", prev_kv=True)),
    "revoke a lease with a key of others": revoke(2),
    "renew a lease with a key of others": renew(2),
    "see a key of a lease": list_lease_keys(b"rk", b"zl"),
    "list leases": list_leases,
}
ALL_REQUESTS = {
    **PERMITTED_FOR_BOB,
    **{f"not for bob: {name}": send_request for name, send_request in DENIED_FOR_BOB.items()},
}


@pytest.mark.parametrize("send_request", PERMITTED_FOR_BOB.values(), ids=PERMITTED_FOR_BOB)
def test_permitted_requests_succeed(etcd: SingleAuth, send_request: RequestSender) -> None:
    send_request(etcd, etcd.who("bob"))


@pytest.mark.parametrize("send_request", DENIED_FOR_BOB.values(), ids=DENIED_FOR_BOB)
def test_denied_requests_have_no_effect(etcd: SingleAuth, send_request: RequestSender) -> None:
    revision = etcd.machine.revision
    with pytest.raises(refusals.PermissionDenied):
        send_request(etcd, etcd.who("bob"))
    assert etcd.machine.revision == revision
    assert LeaseStore(etcd.replica, etcd.machine).load(etcd.replica.session) == [(1, 60), (2, 60)]


@pytest.mark.parametrize("send_request", ALL_REQUESTS.values(), ids=ALL_REQUESTS)
def test_root_may_make_every_request(etcd: SingleAuth, send_request: RequestSender) -> None:
    send_request(etcd, etcd.root)


@pytest.mark.parametrize("send_request", ALL_REQUESTS.values(), ids=ALL_REQUESTS)
@pytest.mark.parametrize("forwarded", [False, True])
def test_an_anonymous_caller_may_make_no_request(
    etcd: SingleAuth, send_request: RequestSender, forwarded: bool
) -> None:
    etcd.replica.forwards = forwarded
    for caller in (None, Caller("", 0)):
        with pytest.raises(refusals.UserEmpty):
            send_request(etcd, caller)


REQUESTS_WITHOUT_KEYS = {
    "empty transaction",
    "grant a lease",
    "renew a lease that there is not",
    "see a lease without keys",
}


@pytest.mark.parametrize("name", ALL_REQUESTS)
def test_a_user_without_roles_may_make_only_requests_without_keys(etcd: SingleAuth, name: str) -> None:
    if name in REQUESTS_WITHOUT_KEYS:
        ALL_REQUESTS[name](etcd, etcd.who("carol"))
        return
    with pytest.raises(refusals.PermissionDenied):
        ALL_REQUESTS[name](etcd, etcd.who("carol"))


REQUESTS_WITH_KEYS = [name for name in PERMITTED_FOR_BOB if name not in REQUESTS_WITHOUT_KEYS]


@pytest.mark.parametrize("name", REQUESTS_WITH_KEYS)
def test_a_caller_authenticated_before_a_change_gets_old_revision(etcd: SingleAuth, name: str) -> None:
    before = etcd.who("bob")
    etcd.change(add_user("dave", "x"), etcd.root)
    with pytest.raises(refusals.AuthOldRevision):
        PERMITTED_FOR_BOB[name](etcd, before)


def test_a_denied_lease_list_leaves_no_statement_open(etcd: SingleAuth) -> None:
    with pytest.raises(refusals.PermissionDenied) as caught:
        list_leases(etcd, etcd.who("bob"))
    # The exception is still referenced, and with it every frame of its traceback.
    etcd.replica.session.execute("VACUUM")  # fails while any statement is active
    assert caught.value


def test_attached_keys_lists_the_keys_of_all_leases(etcd: SingleAuth) -> None:
    assert list(leases.all_attached_keys(etcd.replica.session)) == [b"wl", b"zl"]
    with etcd.replica.session as session:
        for lease in (-5, 3, 1 << 62):
            for number in range(900):
                leases.move_key_between_leases(session, b"k%04d" % number, 0, lease)
    assert len(list(leases.all_attached_keys(etcd.replica.session))) == 2702


def test_a_command_is_authorized_by_the_state_that_it_executes_on(etcd: SingleAuth) -> None:
    bob = etcd.who("bob")
    revoked = rpc.AuthUserRevokeRoleRequest(name="bob", role="rw")
    results = etcd.replica.write_batch(
        [
            KvCommand(KvCommandKind.PUT, rpc.PutRequest(key=b"wk"), caller=bob),
            KvCommand(KvCommandKind.USER_REVOKE_ROLE, revoked, caller=etcd.root),
            KvCommand(KvCommandKind.PUT, rpc.PutRequest(key=b"wk"), caller=bob),
            KvCommand(KvCommandKind.PUT, rpc.PutRequest(key=b"wk"), caller=bob._replace(revision=1000)),
        ]
    )
    assert isinstance(results[2], refusals.AuthOldRevision)
    assert isinstance(results[3], refusals.PermissionDenied)
    assert results[0].header.revision == etcd.machine.revision


def test_a_command_authorized_by_the_keys_of_a_lease_does_not_run_inline(etcd: SingleAuth) -> None:
    put_, bob = rpc.PutRequest(key=b"wk", lease=1), etcd.who("bob")
    nested = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put_)])
    for kind, request in ((KvCommandKind.PUT, put_), (KvCommandKind.TXN, nested)):
        assert etcd.machine.can_run_inline(KvCommand(kind, request))
        assert not etcd.machine.can_run_inline(KvCommand(kind, request, caller=bob))
    plain = KvCommand(KvCommandKind.PUT, rpc.PutRequest(key=b"wk"), caller=bob)
    assert etcd.machine.can_run_inline(plain)
    assert not etcd.machine.can_run_inline(KvCommand(KvCommandKind.AUTH_ENABLE, rpc.AuthEnableRequest()))


def test_enabling_applies_to_the_rest_of_its_batch(etcd: SingleAuth) -> None:
    etcd.change(rpc.AuthDisableRequest(), etcd.root)
    put_ = KvCommand(KvCommandKind.PUT, rpc.PutRequest(key=b"wk"))
    enable = KvCommand(KvCommandKind.AUTH_ENABLE, rpc.AuthEnableRequest())
    results = etcd.replica.write_batch([put_, enable, put_])
    assert isinstance(results[2], refusals.UserEmpty)
    assert results[0].header.revision


@pytest.mark.parametrize("kind", [KvCommandKind.COMPACT, KvCommandKind.ALARM])
def test_maintenance_is_allowed_for_root_and_for_members(etcd: SingleAuth, kind: KvCommandKind) -> None:
    request = {KvCommandKind.COMPACT: rpc.CompactionRequest(revision=2), KvCommandKind.ALARM: rpc.AlarmRequest()}
    for caller, refusal in ((etcd.who("bob"), refusals.PermissionDenied), (Caller("", 0), refusals.UserEmpty)):
        with pytest.raises(refusal):
            etcd.run(etcd.replica.write(KvCommand(kind, request[kind], caller=caller)))
    etcd.run(etcd.replica.write(KvCommand(kind, request[kind])))


def test_a_read_fails_if_users_change_during_it(etcd: SingleAuth, monkeypatch: pytest.MonkeyPatch) -> None:
    bob, read = etcd.who("bob"), etcd.replica.read_inline
    revoked = rpc.AuthUserRevokeRoleRequest(name="bob", role="rw")

    def overtaken(query: Any) -> Any:
        monkeypatch.setattr(etcd.replica, "read_inline", read)
        command = KvCommand(KvCommandKind.USER_REVOKE_ROLE, revoked, caller=etcd.root)
        etcd.replica.write_batch([command])
        return read(query)

    monkeypatch.setattr(etcd.replica, "read_inline", overtaken)
    with pytest.raises(refusals.AuthOldRevision):
        range_(b"rk")(etcd, bob)


def test_a_read_during_which_authentication_is_enabled_needs_a_user(
    etcd: SingleAuth, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd.change(rpc.AuthDisableRequest(), etcd.root)
    read = etcd.replica.read_inline

    def overtaken(query: Any) -> Any:
        monkeypatch.setattr(etcd.replica, "read_inline", read)
        etcd.replica.write_batch([KvCommand(KvCommandKind.AUTH_ENABLE, rpc.AuthEnableRequest())])
        return read(query)

    monkeypatch.setattr(etcd.replica, "read_inline", overtaken)
    with pytest.raises(refusals.UserEmpty):
        range_(b"rk")(etcd, None)


def test_lease_keys_are_withheld_while_the_auth_state_is_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = SingleAuth()
    etcd.populate(enable=False)
    tables = LeaseStore(etcd.replica, etcd.machine)
    etcd.run(tables.authorize_key_read([b"a"], None))

    async def hear() -> None:
        await etcd.auth.apply_change(rpc.AuthEnableRequest(), None)

    monkeypatch.setattr(etcd.replica, "read_barrier", hear)
    with pytest.raises(refusals.UserEmpty):
        etcd.run(tables.authorize_key_read([b"a"], None))


def test_a_leader_authorizes_membership_changes_without_a_barrier() -> None:
    etcd = SingleAuth()
    etcd.run(etcd.auth.state_for_authorizing_change())
    assert not etcd.replica.barriers
    etcd.replica.is_leader = False
    etcd.run(etcd.auth.state_for_authorizing_change())
    assert etcd.replica.barriers == 1


@pytest.mark.parametrize("streamed", [False, True])
def test_a_streamed_range_continues_while_users_change(
    etcd: SingleAuth, monkeypatch: pytest.MonkeyPatch, streamed: bool
) -> None:
    monkeypatch.setattr(ranges, "MAX_BUFFERED_RESPONSE_BYTES", 1)
    monkeypatch.setattr(ranges, "RANGE_CHUNK_ROWS", 1)
    names = [b"r%d" % number for number in range(5)]
    for name in names:
        etcd.run(etcd.kv.put(rpc.PutRequest(key=name), etcd.root))
    request = rpc.RangeRequest(key=b"r", range_end=b"s")
    revoked = rpc.AuthUserRevokeRoleRequest(name="bob", role="rw")
    added = iter(range(100))

    async def add_somebody() -> None:
        await etcd.auth.user_add(add_user(f"user{next(added)}", "x"), etcd.root)

    async def take() -> bytes:
        pieces: list[bytes] = []
        if streamed:

            async def send_part(piece: EncodedRangeResponse) -> None:
                pieces.append(b"".join(piece.serialize()))
                await add_somebody()

            await etcd.kv.range_stream(request, etcd.who("bob"), send_part)
            return b"".join(pieces)
        found = await etcd.kv.range_encoded(request, etcd.who("bob"), allow_lazy=True)
        assert isinstance(found, LazyRangeResponse)
        async for part in found.serialize().parts:
            pieces += part
            await add_somebody()
        return b"".join(pieces)

    found = rpc.RangeResponse.FromString(etcd.run(take()))
    assert [pair.key for pair in found.kvs] == [*names, b"rk"]
    monkeypatch.setattr(etcd.auth, "user_add", lambda *_: etcd.auth.apply_change(revoked, etcd.root))
    with pytest.raises(refusals.PermissionDenied):
        etcd.run(take())
