"""Simple tokens: their users, their lifetime, and what invalidates them."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.auth import refusals, tables
from dqlite_py.etcd.auth.cache import build_store_token_request
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.kv.commands import ExpireTokensRequest, KvCommand, KvCommandKind, encode_command
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.clients.users import add_user
from tests.kit.fakes.single_auth import TTL_S, SingleAuth


@pytest.fixture
def etcd() -> SingleAuth:
    etcd = SingleAuth()
    etcd.populate()
    return etcd


def report_and_expire(etcd: SingleAuth) -> None:
    etcd.run(etcd.tokens.report_usage_and_expire())


def is_known(etcd: SingleAuth, token: str) -> bool:
    try:
        etcd.caller_of(token)
    except refusals.InvalidAuthToken:
        return False
    return True


def test_a_token_has_etcds_form_and_identifies_its_user(etcd: SingleAuth) -> None:
    token = etcd.log_in("alice", "wonder")
    assert re.fullmatch(r"[A-Za-z]{16}\.\d+", token)
    assert etcd.caller_of(token) == Caller("alice", etcd.book.state.revision)
    assert etcd.log_in("alice", "wonder") != token


def test_a_token_uses_the_current_auth_revision(etcd: SingleAuth) -> None:
    token = etcd.log_in("alice", "wonder")
    etcd.change(add_user("bob", "x"), etcd.root)
    assert etcd.caller_of(token) == Caller("alice", etcd.book.state.revision)


@pytest.mark.parametrize("token", ["", ".", "x", "x.5", "abcdefghijklmnop.1", "abc.99999999999999"])
def test_a_token_that_was_never_issued_is_refused(etcd: SingleAuth, token: str) -> None:
    assert not is_known(etcd, token)


def test_the_database_does_not_contain_the_token_text(etcd: SingleAuth) -> None:
    letters = etcd.log_in("alice", "wonder").partition(".")[0]
    assert letters.encode() not in etcd.replica.session.serialize("main")
    assert letters not in str(etcd.replica.written)


def test_a_lagging_member_catches_up_before_it_validates_a_token(etcd: SingleAuth) -> None:
    token = etcd.log_in("alice", "wonder")
    letters = token.partition(".")[0]
    barriers = etcd.replica.barriers
    etcd.caller_of(f"{letters}.{etcd.replica.applied_index}")
    assert etcd.replica.barriers == barriers
    assert not is_known(etcd, f"x.{etcd.replica.applied_index + 1}")
    assert etcd.replica.barriers == barriers + 1


def test_login_needs_an_existing_user_and_its_password(etcd: SingleAuth) -> None:
    etcd.change(add_user("machine", options={"no_password": True}), etcd.root)
    for name, password in (("alice", "x"), ("nobody", "wonder"), ("", ""), ("alice", "w" * 80)):
        with pytest.raises(refusals.WrongPassword):
            etcd.log_in(name, password)
    with pytest.raises(refusals.NoPasswordUser):
        etcd.log_in("machine", "")
    etcd.change(rpc.AuthDisableRequest(), etcd.root)
    with pytest.raises(refusals.AuthNotEnabled):
        etcd.log_in("alice", "wonder")


def test_a_huge_login_is_refused_without_waiting_for_a_check(etcd: SingleAuth, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("dqlite_py.etcd.auth.passwords.PasswordHasher.check_password")
    for name, password in (("alice", "w" * 100_000), ("n" * 100_000, "wonder")):
        with pytest.raises(refusals.WrongPassword):
            etcd.log_in(name, password)


def test_a_user_whose_password_was_taken_away_cannot_log_in(etcd: SingleAuth) -> None:
    etcd.change(rpc.AuthUserChangePasswordRequest(name="alice"), etcd.root)
    for password in ("", "wonder"):
        with pytest.raises(refusals.WrongPassword):
            etcd.log_in("alice", password)


@pytest.mark.parametrize(
    "change",
    [
        rpc.AuthUserDeleteRequest(name="alice"),
        rpc.AuthUserChangePasswordRequest(name="alice", password="new"),
        rpc.AuthDisableRequest(),
    ],
)
def test_changes_that_invalidate_a_users_tokens(etcd: SingleAuth, change: object) -> None:
    alices, roots = etcd.log_in("alice", "wonder"), etcd.log_in("root", "secret")
    assert is_known(etcd, alices)
    etcd.change(change, etcd.root)
    assert not is_known(etcd, alices)
    assert is_known(etcd, roots) is (not isinstance(change, rpc.AuthDisableRequest))


def test_a_recreated_user_does_not_inherit_tokens(etcd: SingleAuth) -> None:
    token = etcd.log_in("alice", "wonder")
    etcd.change(rpc.AuthUserDeleteRequest(name="alice"), etcd.root)
    etcd.change(add_user("alice", "wonder"), etcd.root)
    assert not is_known(etcd, token)


def test_a_token_invalidated_during_its_lookup_is_not_cached(etcd: SingleAuth, monkeypatch: pytest.MonkeyPatch) -> None:
    token = etcd.log_in("alice", "wonder")
    read, changes = etcd.replica.read_committed, [rpc.AuthUserChangePasswordRequest(name="alice")]

    async def overtaken(query: Any) -> Any:
        found = await read(query)
        if changes:
            await etcd.auth.user_change_password(changes.pop(), etcd.root)
        return found

    monkeypatch.setattr(etcd.replica, "read_committed", overtaken)
    is_known(etcd, token)  # concurrent with the change, so either result is valid
    assert not changes
    assert not is_known(etcd, token)


def test_login_restarts_if_users_change_during_the_password_check(
    etcd: SingleAuth, monkeypatch: pytest.MonkeyPatch
) -> None:
    passwords = etcd.auth.passwords
    match, changes = passwords.check_password, [rpc.AuthUserChangePasswordRequest]

    async def overtaken(stored: bytes | None, password: str, **who: str) -> bool:
        found = await match(stored, password, **who)
        if changes:
            request = changes.pop()(name="alice", password="new")
            await etcd.auth.user_change_password(request, etcd.root)
        return found

    monkeypatch.setattr(passwords, "check_password", overtaken)
    with pytest.raises(refusals.WrongPassword):  # the password has changed meanwhile
        etcd.log_in("alice", "wonder")


def test_a_token_from_an_outdated_login_is_not_stored(etcd: SingleAuth) -> None:
    before = etcd.alice
    etcd.change(add_user("bob", "x"), etcd.root)
    with pytest.raises(refusals.AuthOldRevision):
        etcd.run(etcd.commands.store_token_hash(before, b"h" * 32))
    with pytest.raises(refusals.AuthOldRevision):
        request = build_store_token_request("alice", b"h" * 32)
        etcd.run(etcd.replica.write(KvCommand(KvCommandKind.AUTHENTICATE, request)))
    assert tables.token_hashes(etcd.replica.session) == []


def test_an_unused_token_expires_and_a_used_one_stays(etcd: SingleAuth) -> None:
    idle, used = etcd.log_in("alice", "wonder"), etcd.log_in("alice", "wonder")
    for _ in range(30):
        assert is_known(etcd, used)
        report_and_expire(etcd)
        etcd.now_s += TTL_S / 10
    assert not is_known(etcd, idle)
    assert is_known(etcd, used)
    assert len(tables.token_hashes(etcd.replica.session)) == 1


def test_many_tokens_expire_in_commands_of_bounded_size(etcd: SingleAuth) -> None:
    with etcd.replica.session:
        for number in range(2500):
            tables.add_token(etcd.replica.session, number.to_bytes(32, "big"), "alice")
    report_and_expire(etcd)
    etcd.now_s = 2 * TTL_S
    etcd.replica.written.clear()
    report_and_expire(etcd)
    assert tables.token_hashes(etcd.replica.session) == []
    assert max(command.size_bytes for command in etcd.replica.written) <= 32_000


def test_a_token_expires_soon_after_its_ttl(etcd: SingleAuth) -> None:
    token = etcd.log_in("alice", "wonder")
    while tables.token_hashes(etcd.replica.session):
        report_and_expire(etcd)
        etcd.now_s += TTL_S / 10
    assert TTL_S <= etcd.now_s <= 1.4 * TTL_S
    assert not is_known(etcd, token)


def test_a_failed_usage_report_is_retried(etcd: SingleAuth) -> None:
    token = etcd.log_in("alice", "wonder")
    report_and_expire(etcd)  # the leader learns of the token

    async def fail(*_: object) -> bytes:
        raise errors.NoLeader

    call, etcd.replica.call_leader = etcd.replica.call_leader, fail  # type: ignore[method-assign]
    etcd.now_s = 0.9 * TTL_S
    assert is_known(etcd, token)
    with pytest.raises(errors.NoLeader):
        report_and_expire(etcd)
    etcd.replica.call_leader = call  # type: ignore[method-assign]
    etcd.now_s = 1.2 * TTL_S
    report_and_expire(etcd)
    assert is_known(etcd, token)


def test_a_new_leader_gives_every_token_a_full_ttl(etcd: SingleAuth) -> None:
    token = etcd.log_in("alice", "wonder")
    report_and_expire(etcd)
    etcd.now_s = TTL_S
    etcd.replica.lose_leadership()
    report_and_expire(etcd)  # another member leads, so nothing expires
    etcd.now_s = 2 * TTL_S
    etcd.replica.gain_leadership()
    report_and_expire(etcd)
    assert is_known(etcd, token)


def test_only_the_leader_accepts_usage_reports(etcd: SingleAuth) -> None:
    etcd.replica.lose_leadership()
    with pytest.raises(errors.NotLeader):
        asyncio.run(etcd.replica.call_leader("auth.touch", b"h" * 32, 1.0))


def test_an_expiry_is_never_forwarded() -> None:
    command = KvCommand(KvCommandKind.TOKEN_EXPIRE, ExpireTokensRequest((b"h" * 32,)))
    assert command.is_leader_bound
    assert command.size_bytes == 32
    with pytest.raises(errors.LeaderChanged):
        encode_command(command)
