"""A transaction outlives its login token, but not its user's permission, password or account."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

import dqlite_py
from dqlite_py.etcd.auth.jwt_tokens import JwtTokens
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.sql.session import transaction
from harness.etcd_client import EtcdClient, Login
from tests.kit import single_member
from tests.kit.clients.users import add_user, grant, grant_role

KEY = b"dqlite/sql/shop"
ENDINGS = {
    "permission": [rpc.AuthRoleRevokePermissionRequest(role="clerk", key=KEY)],
    "password": [rpc.AuthUserChangePasswordRequest(name="ann", password="other")],
    "user": [rpc.AuthUserDeleteRequest(name="ann")],
    "new user": [rpc.AuthUserDeleteRequest(name="ann"), add_user("ann", "other"), grant_role("ann", "clerk")],
}
COUNT = "SELECT count(*) FROM entry"


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A member with signed tokens, and a connection of the user ann that cannot replay a transaction."""
    skipped_s, initialize = [], JwtTokens.__init__

    def with_skipping_clock(self, keys, *, ttl_s, wall_s):
        initialize(self, keys, ttl_s=ttl_s, wall_s=lambda: wall_s() + sum(skipped_s))

    def change_users(*requests):
        with closing(EtcdClient(member.http_url.removeprefix("http://"), login=Login("root", "secret"))) as root:
            for request in requests:
                root.call(request)

    (tmp_path / "key").write_text("k" * 32)
    monkeypatch.setattr(JwtTokens, "__init__", with_skipping_clock)
    monkeypatch.setattr(transaction, "MAX_REPLAY_BYTES", 0)
    monkeypatch.setitem(single_member.FLAGS, "auth-token", f"jwt,sign-method=HS256,priv-key={tmp_path / 'key'},ttl=1h")
    monkeypatch.setitem(single_member.FLAGS, "bcrypt-cost", 4)
    with (
        single_member.SingleMember(tmp_path) as member,
        closing(member.node.connect("shop", create=True, autocommit=True)) as own,
    ):
        own.execute("CREATE TABLE entry (data)")
        change_users(add_user("ann", "first"), rpc.AuthRoleAddRequest(name="clerk"), grant("clerk", KEY))
        change_users(grant_role("ann", "clerk"), add_user("root", "secret"), grant_role("root", "root"))
        change_users(rpc.AuthEnableRequest())
        with closing(dqlite_py.connect(member.url("shop"), user="ann", password="first", autocommit=True)) as ann:
            yield SimpleNamespace(ann=ann, own=own, change_users=change_users, expire=lambda: skipped_s.append(7200))


@pytest.mark.parametrize("changes", [[], [add_user("bob", "second")]], ids=["expired", "other user"])
def test_transactions_outlive_their_token(site, changes):
    site.ann.execute("BEGIN IMMEDIATE")
    site.ann.execute("INSERT INTO entry VALUES (1)")
    if changes:
        site.change_users(*changes)
    else:
        site.expire()
    site.ann.execute("INSERT INTO entry VALUES (2)")
    site.ann.execute("COMMIT")
    assert site.own.execute(COUNT).fetchall() == [(2,)]

    site.ann.execute("BEGIN")
    assert site.ann.execute(COUNT).fetchall() == [(2,)]
    site.own.execute("DELETE FROM entry")  # no new snapshot can replace the transaction's own
    site.expire()
    assert site.ann.execute(COUNT).fetchall() == [(2,)]


@pytest.mark.sampled
@pytest.mark.parametrize("has_expired", [True, False])
@pytest.mark.parametrize("begin", ["BEGIN IMMEDIATE", "BEGIN"])
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_transaction_ends_with_the_access_of_its_user(site, ending, begin, has_expired):
    site.ann.execute(begin)
    site.ann.execute(COUNT if begin == "BEGIN" else "INSERT INTO entry VALUES (1)").fetchall()
    if has_expired:
        site.expire()
    assert site.ann.execute(COUNT).fetchall()
    site.change_users(*ENDINGS[ending])
    with pytest.raises(sqlite3.DatabaseError):
        site.ann.execute(COUNT).fetchall()
    site.own.execute("INSERT INTO entry VALUES (2)")  # the lock is free
    assert site.own.execute("SELECT * FROM entry").fetchall() == [(2,)]
