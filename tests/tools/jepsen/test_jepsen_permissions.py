"""The auth checker: changes of permissions are atomic, and refused writes have no effect."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen.checkers.permissions import BAD_LOGIN, DENIED, DONE, NO_LOGIN, check_permissions
from jepsen.history import FAIL, INFO, INVOKE, OK, Event
from tests.tools.jepsen.history_builder import HistoryBuilder


def kinds(log: HistoryBuilder) -> set[str]:
    result = check_permissions(log.operations)
    assert result.undecided is None
    return result.kinds()


def permit(log: HistoryBuilder, may: bool, **more: Any) -> None:
    log.do("permit", {"user": "u", "range": "p/", "may": may}, **more)


def password(log: HistoryBuilder, version: int | None, **more: Any) -> None:
    log.do("password", {"user": "u", "version": version}, **more)


def login(log: HistoryBuilder, version: int, outcome: str) -> None:
    log.do("login", {"user": "u", "version": version}, {"outcome": outcome})


def read(log: HistoryBuilder, outcome: str, values: tuple[int, ...] = (), version: int = 1, user: str = "u") -> None:
    response = {"outcome": outcome, "values": list(values)}
    log.do("read", {"user": user, "range": "p/", "version": version}, response)


def write(log: HistoryBuilder, value: int, outcome: str = DONE, kind: str = OK) -> None:
    request = {"user": "u", "range": "p/", "version": 1, "value": value}
    log.do("write", request, {"outcome": outcome} if kind == OK else None, kind=kind)


def user() -> HistoryBuilder:
    """Return a history with a user that has a valid password and no rights."""
    log = HistoryBuilder()
    password(log, 1)
    login(log, 1, DONE)
    return log


def test_a_right_counts_from_its_grant_to_its_revocation() -> None:
    log = user()
    read(log, DENIED)
    permit(log, True)
    write(log, 1)
    read(log, DONE, (1,))
    permit(log, False)
    write(log, 2, DENIED)
    assert kinds(log) == set()
    read(log, DONE)
    assert kinds(log) == {"served without permission"}


def test_a_user_with_a_right_must_not_be_denied() -> None:
    log = user()
    permit(log, True)
    read(log, DENIED)
    assert kinds(log) == {"denied with permission"}


@pytest.mark.parametrize("outcome", [DONE, DENIED])
def test_either_outcome_is_valid_during_a_pending_change(outcome: str) -> None:
    log = user()
    permit(log, True, kind=INFO)
    read(log, outcome)
    assert kinds(log) == set()
    log = user()
    change = {"user": "u", "range": "p/", "may": True}
    count = len(log.events)
    log.events.append(Event(count, 0, INVOKE, 99, "permit", None, change))
    read(log, outcome)
    log.events.append(Event(count + 3, 0, OK, 99, "permit", None, change))
    assert kinds(log) == set()


def test_a_change_that_reaches_members_at_different_times_is_detected() -> None:
    log = user()
    permit(log, True)
    permit(log, False, kind=INFO)
    read(log, DENIED)
    read(log, DONE)
    assert kinds(log) == {"served without permission"}


def test_an_unauthorized_late_write_is_detected_when_it_is_read() -> None:
    log = user()
    permit(log, True)
    permit(log, False)
    write(log, 1, kind=INFO)
    assert kinds(log) == set()
    read(log, DONE, (1,), user="root")
    assert kinds(log) == {"served without permission"}


@pytest.mark.parametrize("fields", [{"outcome": DENIED}, {"kind": FAIL}])
def test_what_was_refused_has_no_effect(fields: dict[str, Any]) -> None:
    log = user()
    write(log, 1, **fields)
    read(log, DONE, (1,), user="root")
    assert kinds(log) == {"a refused write took effect"}


def test_a_new_password_invalidates_the_old_one_and_its_tokens() -> None:
    log = user()
    permit(log, True)
    password(log, 2)
    login(log, 1, BAD_LOGIN)
    login(log, 2, DONE)
    read(log, BAD_LOGIN, version=1)
    read(log, DONE, version=2)
    assert kinds(log) == set()
    for act in (lambda log: login(log, 1, DONE), lambda log: read(log, DENIED, version=1)):
        log = user()
        password(log, 2)
        act(log)
        assert kinds(log) == {"served with a login that is over"}


def test_a_good_login_is_not_refused_and_a_deleted_user_has_none() -> None:
    log = user()
    read(log, BAD_LOGIN)
    assert kinds(log) == {"a good login refused"}
    log = user()
    password(log, None)
    read(log, BAD_LOGIN)
    assert kinds(log) == set()
    read(log, DENIED)
    assert kinds(log) == {"served with a login that is over"}


def test_requests_without_a_login_are_refused_and_root_is_always_served() -> None:
    log = user()
    request = {"token": "none", "range": "p/", "value": None}
    log.do("intrude", request, {"outcome": NO_LOGIN})
    assert kinds(log) == set()
    log.do("intrude", request, {"outcome": DONE, "values": []})
    read(log, DENIED, user="root")
    assert kinds(log) == {"served without a login", "root refused"}
