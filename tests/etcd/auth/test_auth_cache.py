"""The committed auth state on each member, including after speculation is rolled back."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import apsw
import pytest

from dqlite_py import errors
from dqlite_py.etcd.auth import refusals, tables
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind, decode_command, decode_kv_metadata, encode_command
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.clients.users import add_user, grant_role
from tests.kit.fakes.single_auth import SingleAuth


class AuthMember:
    """One member's state machine. Two members can share a database file to imitate replication."""

    def __init__(self, path: Path) -> None:
        self.session = apsw.Connection(str(path))
        self.machine = EtcdStateMachine()

    @property
    def auth_cache(self) -> AuthCache:
        return self.machine.auth

    def become_leader(self) -> None:
        with self.session:
            self.machine.open(self.session)

    def add_user_batch(self, name: str) -> bytes:
        """Add a user in a batch of one command, and return the batch's entry metadata."""
        command = KvCommand(KvCommandKind.USER_ADD, add_user(name))
        with self.session:
            self.machine.execute(self.session, command)
        return self.machine.entry_metadata()

    def apply(self, note: bytes) -> None:
        self.machine.before_apply(note)
        self.machine.on_applied(1, note)

    def reload_state(self) -> None:
        """Reload the stale state once, as the auth service does in the background."""

        async def load() -> None:
            serial = await self.auth_cache.wait_until_stale()
            self.auth_cache.finish_reload(serial, tables.load_state(self.session))

        asyncio.run(load())


@pytest.fixture
def member(tmp_path: Path) -> Iterator[AuthMember]:
    one = AuthMember(tmp_path / "one")
    one.become_leader()
    yield one
    one.session.close()


def users(member: AuthMember) -> list[str]:
    async def known() -> list[str]:
        return list((await member.auth_cache.committed_state()).users)

    return asyncio.run(known())


def test_a_change_is_invisible_until_it_is_committed(member: AuthMember) -> None:
    note = member.add_user_batch("alice")
    assert users(member) == []
    member.apply(note)
    assert users(member) == ["alice"]


def test_a_rolled_back_change_is_not_mistaken_for_another_leaders(member: AuthMember) -> None:
    lost = member.add_user_batch("alice")
    # Leadership is lost: the tables are rolled back, and another leader's change replaces ours.
    with member.session:
        member.session.execute("DELETE FROM auth_users")
        member.session.execute("DELETE FROM auth")
    other = EtcdStateMachine()
    with member.session:
        other.open(member.session)
        other.execute(member.session, KvCommand(KvCommandKind.USER_ADD, add_user("bob")))
    note = other.entry_metadata()
    assert decode_kv_metadata(note).auth_version != decode_kv_metadata(lost).auth_version
    member.apply(note)
    assert not member.auth_cache.is_auth_disabled  # the state is stale
    member.reload_state()
    assert users(member) == ["bob"]


def test_equal_changes_make_equal_versions_everywhere(tmp_path: Path) -> None:
    notes = []
    for name in ("one", "two"):
        member = AuthMember(tmp_path / name)
        member.become_leader()
        notes.append([member.add_user_batch("alice"), member.add_user_batch("bob")])
    assert notes[0] == notes[1]
    assert notes[0][0] != notes[0][1]


def test_a_refused_request_leaves_no_auth_version_in_the_metadata(member: AuthMember) -> None:
    member.add_user_batch("alice")
    mark = member.machine.capture_savepoint_state()
    with pytest.raises(refusals.UserAlreadyExists):
        member.machine.execute(member.session, KvCommand(KvCommandKind.USER_ADD, add_user("alice")))
    member.machine.restore_savepoint_state(mark)
    assert decode_kv_metadata(member.machine.entry_metadata()).auth_version is None


def test_rolling_back_a_savepoint_undoes_its_user_changes(member: AuthMember) -> None:
    mark = member.machine.capture_savepoint_state()
    member.machine.execute(member.session, KvCommand(KvCommandKind.USER_ADD, add_user("alice")))
    member.machine.restore_savepoint_state(mark)
    assert list(member.auth_cache.writer_state.users) == []
    assert decode_kv_metadata(member.machine.entry_metadata()).auth_version is None


def test_a_reader_of_a_stale_state_waits_for_the_reload(tmp_path: Path) -> None:
    leader, follower = AuthMember(tmp_path / "shared"), AuthMember(tmp_path / "shared")
    leader.become_leader()
    note = leader.add_user_batch("alice")
    follower.apply(note)
    assert not follower.auth_cache.is_auth_disabled

    async def wait() -> list[str]:
        waiting = asyncio.ensure_future(follower.auth_cache.committed_state())
        await asyncio.sleep(0)
        assert not waiting.done()
        serial = await follower.auth_cache.wait_until_stale()
        follower.auth_cache.finish_reload(serial, tables.load_state(follower.session))
        return list((await waiting).users)

    assert asyncio.run(wait()) == ["alice"]


def test_a_reload_that_precedes_the_latest_change_is_discarded(tmp_path: Path) -> None:
    leader, follower = AuthMember(tmp_path / "shared"), AuthMember(tmp_path / "shared")
    leader.become_leader()
    follower.apply(leader.add_user_batch("alice"))

    async def race() -> None:
        serial = await follower.auth_cache.wait_until_stale()
        read = tables.load_state(follower.session)
        follower.apply(leader.add_user_batch("bob"))
        follower.auth_cache.finish_reload(serial, read)

    asyncio.run(race())
    assert not follower.auth_cache.is_auth_disabled
    follower.reload_state()
    assert users(follower) == ["alice", "bob"]


def test_listeners_are_notified_at_apply_and_waiters_after_the_reload(tmp_path: Path) -> None:
    leader, follower = AuthMember(tmp_path / "shared"), AuthMember(tmp_path / "shared")
    leader.become_leader()
    follower.apply(leader.add_user_batch("alice"))
    follower.reload_state()  # loaded, but ``wait_for_change`` has not consumed it
    notifications: list[bool] = []
    follower.auth_cache.subscribe(lambda: notifications.append(True))
    follower.apply(leader.add_user_batch("bob"))
    assert notifications

    async def wait() -> None:
        known = asyncio.ensure_future(follower.auth_cache.wait_for_change())
        await asyncio.sleep(0)
        assert not known.done()  # otherwise watchers would be authorized by the old state
        serial = await follower.auth_cache.wait_until_stale()
        follower.auth_cache.finish_reload(serial, tables.load_state(follower.session))
        await known

    asyncio.run(wait())


def test_users_are_known_after_a_restart(member: AuthMember, tmp_path: Path) -> None:
    member.apply(member.add_user_batch("alice"))
    again = AuthMember(tmp_path / "one")
    again.machine.reload_state(again.session)
    assert users(again) == ["alice"]
    assert again.auth_cache.state == member.auth_cache.state


def test_a_database_without_auth_tables_has_no_users(tmp_path: Path) -> None:
    session = apsw.Connection(str(tmp_path / "old"))
    book = AuthCache()
    book.reload(session)
    assert book.is_auth_disabled
    assert tables.token_hashes(session) == []
    assert tables.token_user(session, b"x") is None


def test_a_request_times_out_if_the_reload_takes_too_long(member: AuthMember, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dqlite_py.etcd.auth.cache.RELOAD_TIMEOUT_S", 0.01)
    member.auth_cache.on_applied(b"unknown!")

    async def wait() -> None:
        with pytest.raises(errors.RequestTimeout):
            await member.auth_cache.committed_state()

    asyncio.run(wait())


def test_a_command_carries_its_caller_to_the_leader() -> None:
    etcd = SingleAuth()
    etcd.populate()
    put = rpc.PutRequest(key=b"a", value=b"v")
    for caller in (None, etcd.alice, etcd.who("ä" * 300)):
        command = KvCommand(KvCommandKind.PUT, put, caller=caller)
        assert decode_command(encode_command(command)) == command
    change = KvCommand(KvCommandKind.USER_GRANT_ROLE, grant_role("a", "b"), caller=etcd.root)
    assert decode_command(encode_command(change)) == change
    whole = encode_command(KvCommand(KvCommandKind.PUT, put, caller=etcd.alice))
    for cut in (1, 5, 12, 14):
        with pytest.raises(errors.NotCapable):
            decode_command(whole[:cut])
