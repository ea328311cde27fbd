"""Monitoring of the SQL driver while it retries unreachable servers.

The user gets a "still trying" notice. If no server can be reached, the command fails early instead
of waiting for the driver's timeout.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import click

from dqlite_py.admin.remote.diagnosis import FailureDiagnosis, diagnose_connection
from dqlite_py.admin.remote.endpoints import CallRefused, ServerTarget
from dqlite_py.client import Error, OutcomeUnknown, TransactionLost
from dqlite_py.server.status.formatting import NO_RESPONSE_REASON
from dqlite_py.sql.session.failover import FailoverClient

NOTICE_DELAY_S: Final = 1.0  # before "still trying" is printed
PROBE_INTERVAL_S: Final = 0.2
GIVE_UP_AFTER_S: Final = 3.0  # if no address can be reached
RESTART_GRACE_S: Final = 6.0  # for servers that have responded before


@contextmanager
def abort_if_cannot_connect(targets: Sequence[ServerTarget], give_up: Callable[[], None]) -> Iterator[None]:
    """Abort the SQL driver's first connection in the ``with`` block if no server can respond.

    The driver keeps retrying, because a server may be starting or electing a leader. Meanwhile, a
    thread prints a "still trying" notice and probes the servers in ``targets``. If none of them can
    respond, the thread calls ``give_up``, which must make the driver's call fail. The block then
    raises CallRefused with a diagnosis for each server.
    """
    finished, began_s = threading.Event(), time.monotonic()
    obstacles: list[FailureDiagnosis] = []

    def monitor() -> None:
        if finished.wait(NOTICE_DELAY_S):
            return
        _print_waiting(targets)
        while not finished.wait(PROBE_INTERVAL_S):
            diagnoses = [diagnose_connection(target) for target in targets]
            if not all(one.cause for one in diagnoses):
                return  # a server is up; give it time for an election
            is_silent = any(one.cause == NO_RESPONSE_REASON for one in diagnoses)  # it may be busy
            is_futile = all(one.is_permanent for one in diagnoses)
            if is_futile or time.monotonic() - began_s > GIVE_UP_AFTER_S * (1 + is_silent):
                obstacles.extend(diagnoses)
                give_up()
                return

    threading.Thread(target=monitor, daemon=True).start()
    try:
        yield
    except Exception:
        if obstacles:
            raise CallRefused(_describe_obstacles(targets, obstacles)) from None
        raise
    finally:
        finished.set()


@contextmanager
def abort_if_servers_stay_down(
    targets: Sequence[ServerTarget], current_servers: Callable[[], FailoverClient | None]
) -> Iterator[None]:
    """Abort the SQL driver's requests in the ``with`` block if all servers stay unreachable.

    ``current_servers`` returns the driver's client for the cluster. A request to a live server may
    take any time. If the servers in ``targets`` become unreachable, a notice is printed. If they
    stay unreachable for ``RESTART_GRACE_S``, the driver is interrupted. The block then raises
    CallRefused. Its message has a diagnosis for each server, and says whether a write may have
    happened.
    """
    finished = threading.Event()
    obstacles: list[FailureDiagnosis] = []

    def monitor() -> None:
        has_printed = is_lost = False
        lost_s, seen, pause_s = 0.0, None, PROBE_INTERVAL_S
        while not finished.wait(pause_s):
            servers, now_s, pause_s = current_servers(), time.monotonic(), PROBE_INTERVAL_S
            since_s = None if servers is None else servers.call_started_s
            if servers is None or since_s is None:
                is_lost = False  # no request is in progress
                continue
            works = since_s == seen and not servers.retry_reason
            if not is_lost:
                if works or now_s - since_s < NOTICE_DELAY_S:
                    continue
                lost_s = now_s
            seen, pause_s = since_s, NOTICE_DELAY_S
            diagnoses = [diagnose_connection(target) for target in targets]
            is_lost = all(one.cause for one in diagnoses)
            if not has_printed and (is_lost or servers.retry_reason):
                has_printed = True
                _print_waiting(targets)
            if any(one.cause == NO_RESPONSE_REASON for one in diagnoses):
                lost_s = now_s  # it may only be busy
            if is_lost and now_s - lost_s > RESTART_GRACE_S:
                obstacles[:] = diagnoses
                servers.interrupt()

    threading.Thread(target=monitor, daemon=True).start()
    try:
        yield
    except Error as error:
        if not obstacles:
            raise
        reason = _describe_obstacles(targets, obstacles)
        if isinstance(error, OutcomeUnknown | TransactionLost):
            reason = f"{str(error).partition(':')[0]}: {reason}"
        raise CallRefused(reason) from None
    finally:
        finished.set()


def _describe_obstacles(targets: Sequence[ServerTarget], diagnoses: list[FailureDiagnosis]) -> str:
    pairs = zip(targets, diagnoses, strict=True)
    return "; ".join(one.describe(to) for to, one in pairs)


def _print_waiting(targets: Sequence[ServerTarget]) -> None:
    names = ", ".join(map(str, targets))
    click.echo(f"dqlite-py: no response from {names} yet, still trying", err=True)
