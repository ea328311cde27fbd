"""The connections of a process share a login for as long as its password is right."""

from __future__ import annotations

import sqlite3
from contextlib import closing, nullcontext
from random import Random

import pytest

import dqlite_py
from dqlite_py.etcd.auth.passwords import PasswordHasher
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, Login
from tests.kit import single_member
from tests.kit.clients.users import add_user, grant_role

PASSWORDS = ("first", "second")


@pytest.fixture
def checked_users(monkeypatch):
    """The user of each password that the member has hashed for a login."""
    users, check = [], PasswordHasher.check_password

    def recording_check(*arguments, user, **keywords):
        users.append(user)
        return check(*arguments, user=user, **keywords)

    monkeypatch.setattr(PasswordHasher, "check_password", recording_check)
    return users


@pytest.fixture(params=["simple", "jwt,sign-method=HS256,priv-key={}"], ids=["simple", "jwt"])
def member(tmp_path, monkeypatch, request):
    (tmp_path / "key").write_text("k" * 32)
    monkeypatch.setitem(single_member.FLAGS, "auth-token", request.param.format(tmp_path / "key"))
    monkeypatch.setitem(single_member.FLAGS, "bcrypt-cost", 4)
    with single_member.SingleMember(tmp_path) as started:
        yield started


def change_users(member, *requests):
    with closing(EtcdClient(member.http_url.removeprefix("http://"), login=Login("root", "secret"))) as root:
        for request in requests:
            root.call(request)


@pytest.mark.parametrize("seed", [0])
def test_only_the_current_password_connects_and_it_is_hashed_once(member, checked_users, seed):
    random, url, current = Random(seed), member.url("shop"), None
    change_users(member, add_user("root", "secret"), grant_role("root", "root"), rpc.AuthEnableRequest())
    for _ in range(8):
        before, current = current, random.choice([one for one in (*PASSWORDS, None) if one != current])
        if before is None:
            change_users(member, add_user("ann", current), grant_role("ann", "root"))
        elif current is None:
            change_users(member, rpc.AuthUserDeleteRequest(name="ann"))
        else:
            change_users(member, rpc.AuthUserChangePasswordRequest(name="ann", password=current))
        checked_users.clear()
        for password in random.sample(PASSWORDS * 3, 6):
            consistency = random.choice(["local", "linearizable"])
            with nullcontext() if password == current else pytest.raises(sqlite3.OperationalError, match="password"):
                dqlite_py.connect(url, user="ann", password=password, consistency=consistency).close()
        assert len(checked_users) == (6 if current is None else 3 + 1)
