"""The lock checker: mutual exclusion during a lease, and fencing after it."""

from __future__ import annotations

from typing import Any

from jepsen.checkers.locks import check_locks
from jepsen.history import INFO
from tests.tools.jepsen.history_builder import HistoryBuilder

LEASE = 9


def kinds(log: HistoryBuilder) -> set[str]:
    return check_locks(log.operations, log.events).kinds()


def hold(log: HistoryBuilder, f: str, token: int, process: int, lease: int = 0, **more: Any) -> None:
    held = {"lock_key": f"l/{token}", "token": token}
    request = {"lease": lease} if f == "acquire" else {**held, "lease": lease}
    log.do(f, request, held, key="l", process=process, **more)


def fenced(
    log: HistoryBuilder, token: int, process: int, revision: int, *, lease: int = 0, succeeded: bool = True
) -> None:
    value = {"lock": "l", "lock_key": f"l/{token}", "token": token, "lease": lease, "value": 1}
    log.do("fenced", value, value, key="x", process=process, revision=revision, succeeded=succeeded)


def held(ttl_s: int = 2) -> HistoryBuilder:
    """Return a history in which process 1 holds the lock with token 5 on a new lease."""
    log = HistoryBuilder()
    log.do("grant", {"id": LEASE, "ttl_s": ttl_s}, {"id": LEASE, "ttl_s": ttl_s}, process=1)
    hold(log, "acquire", 5, 1, LEASE)
    return log


def keepalive(log: HistoryBuilder, ttl_s: int = 2, **more: Any) -> None:
    log.do("keepalive", {"id": LEASE}, {"id": LEASE, "ttl_s": ttl_s}, process=1, **more)


def test_a_fence_keeps_old_holders_out() -> None:
    log = HistoryBuilder()
    hold(log, "acquire", 5, 1)
    fenced(log, 5, 1, 6)
    hold(log, "acquire", 7, 2)
    fenced(log, 5, 1, 8, succeeded=False)
    fenced(log, 7, 2, 9)
    result = check_locks(log.operations)
    assert result.valid is True
    assert result.stats["overlapping_holds"] == 1
    fenced(log, 5, 1, 10)
    assert kinds(log) == {"write after loss", "token went back"}


def test_a_released_lock_guards_nothing_and_a_token_has_one_owner() -> None:
    log = HistoryBuilder()
    hold(log, "acquire", 5, 1)
    hold(log, "release", 5, 1)
    fenced(log, 5, 1, 9)
    assert kinds(log) == {"write after release"}
    hold(log, "acquire", 5, 2)
    assert "one token for two holders" in kinds(log)


def test_a_lock_is_exclusive_while_its_lease_lives() -> None:
    log = held()
    log.now_s = 1.9
    hold(log, "acquire", 7, 2)
    assert kinds(log) == {"taken while held"}
    log = held()
    log.now_s = 2.1
    hold(log, "acquire", 7, 2)
    assert kinds(log) == set()
    log = held()
    log.now_s = 1.5
    keepalive(log)
    log.now_s = 3.4
    hold(log, "acquire", 7, 2)
    assert kinds(log) == {"taken while held"}


def test_an_unacknowledged_release_may_end_a_hold() -> None:
    for more in ({}, {"kind": INFO}):
        log = held()
        hold(log, "release", 5, 1, LEASE, **more)
        hold(log, "acquire", 7, 2)
        assert kinds(log) == set()
        log = held()
        log.do("revoke", {"id": LEASE}, {"id": LEASE}, process=1, **more)
        hold(log, "acquire", 7, 2)
        assert kinds(log) == set()


def test_a_holder_is_not_refused_while_its_lease_lives() -> None:
    log = held()
    log.now_s = 1.9
    fenced(log, 5, 1, 8, lease=LEASE, succeeded=False)
    assert kinds(log) == {"refused while held"}
    log = held()
    log.now_s = 2.1
    fenced(log, 5, 1, 8, lease=LEASE, succeeded=False)
    assert kinds(log) == set()


def test_no_write_is_accepted_once_the_lease_is_known_to_have_ended() -> None:
    log = held()
    log.now_s = 3.0
    fenced(log, 5, 1, 8, lease=LEASE)  # the lease may outlive its TTL briefly
    assert kinds(log) == set()
    keepalive(log, ttl_s=0)
    fenced(log, 5, 1, 9, lease=LEASE)
    assert kinds(log) == {"write after the end of the lease"}
    log = held()
    log.do("revoke", {"id": LEASE}, {"id": LEASE}, process=1)
    fenced(log, 5, 1, 9, lease=LEASE)
    assert kinds(log) == {"write after the end of the lease"}


def test_an_unrenewed_lease_must_stop_guarding_writes() -> None:
    log = held()
    log.now_s = 12.1
    fenced(log, 5, 1, 9, lease=LEASE)
    assert kinds(log) == {"write long after the TTL"}
    log = held()
    log.now_s = 9.0
    log.fault()  # a new leader may have restarted the TTL
    log.now_s = 12.1
    fenced(log, 5, 1, 9, lease=LEASE)
    assert kinds(log) == set()


def test_unfenced_writes_out_of_order_are_counted() -> None:
    log = HistoryBuilder()
    for token, revision in ((5, 6), (7, 8), (5, 9)):
        log.do("unfenced", {"token": token}, {}, key="u", revision=revision)
    result = check_locks(log.operations)
    assert result.valid is True
    assert result.stats["unguarded_out_of_turn"] == 1
