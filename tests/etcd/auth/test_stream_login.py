"""The tokens that a stream may outlive."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.refusals import InvalidAuthToken
from dqlite_py.etcd.auth.state import AuthState, Caller, User
from dqlite_py.etcd.auth.stream_login import StreamLogin


def install(cache, revision, password=b"first", *, enabled=True):
    cache._install(AuthState(bytes([revision]), revision, enabled, {"ann": User(password, False, ())}))


def identify(login, caller):
    """Identify a request whose token names ``caller``. None stands for an expired token."""

    async def verify():
        if caller is None:
            raise InvalidAuthToken
        return caller

    return asyncio.run(login.identify_caller(verify()))


@pytest.fixture
def cache():
    cache = AuthCache()
    install(cache, 5)
    return cache


def test_a_valid_login_follows_the_revision_until_it_is_closed(cache):
    with closing(StreamLogin(cache)) as login:
        assert identify(login, Caller("ann", 5)) == Caller("ann", 5)
        install(cache, 6)
        assert identify(login, Caller("ann", 5)) == identify(login, None) == Caller("ann", 6)
    assert not cache.observers


@pytest.mark.parametrize("caller", [Caller("ann", 4), Caller("bob", 5), Caller("ann", 5, "bearer")])
def test_an_outdated_token_an_unknown_user_and_a_bearer_token_gain_nothing(cache, caller):
    with closing(StreamLogin(cache)) as login:
        assert identify(login, caller) == identify(login, caller) == caller
        with pytest.raises(InvalidAuthToken):
            identify(login, None)


@pytest.mark.parametrize("change", [{"password": b"second"}, {"enabled": False}])
def test_a_login_does_not_return_when_the_change_that_ended_it_is_undone(cache, change):
    with closing(StreamLogin(cache)) as login:
        identify(login, Caller("ann", 5))
        install(cache, 6, **change)
        install(cache, 7)
        assert identify(login, Caller("ann", 5)) == Caller("ann", 5)  # which no permission check accepts
        with pytest.raises(InvalidAuthToken):
            identify(login, None)
