"""Feedback while the SQL driver retries unreachable servers, and an early end if that is futile."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import click

from dqlite_py.cli.diagnosis import SILENT, why_unreached
from dqlite_py.cli.endpoints import CallRefused, Target
from dqlite_py.cli.rpc import Unanswered
from dqlite_py.client import Error, OutcomeUnknown, TransactionLost
from dqlite_py.client.servers import Servers

SILENCE_S: Final = 1.0  # before "still trying" is printed
LOOK_EVERY_S: Final = 0.2
PATIENCE_S: Final = 3.0  # if no address can be reached
RESTART_S: Final = 6.0  # for servers that have responded before


@contextmanager
def patiently(targets: Sequence[Target], give_up: Callable[[], None]) -> Iterator[None]:
    """Print a notice while the driver looks for a server, and abort if none can be reached.

    The driver keeps retrying, because a server may be starting or electing a leader. If probes show
    that no target can respond, ``give_up`` is called on another thread and must make the driver's
    call fail. The block then raises CallRefused with a diagnosis for each of ``targets``.
    """
    over, began_s = threading.Event(), time.monotonic()
    obstacles: list[Unanswered] = []

    def look() -> None:
        if over.wait(SILENCE_S):
            return
        _tell(targets)
        while not over.wait(LOOK_EVERY_S):
            found = [(target, why_unreached(target)) for target in targets]
            if not all(one.cause for _, one in found):
                return  # a server is up; give it time for an election
            is_silent = any(one.cause == SILENT for _, one in found)  # it may be busy
            in_vain = all(one.stays for _, one in found)
            if in_vain or time.monotonic() - began_s > PATIENCE_S * (1 + is_silent):
                obstacles.extend(Unanswered(to, one.cause, one.remedy) for to, one in found)
                give_up()
                return

    threading.Thread(target=look, daemon=True).start()
    try:
        yield
    except Exception:
        if obstacles:
            raise CallRefused("; ".join(one.format_message() for one in obstacles)) from None
        raise
    finally:
        over.set()


@contextmanager
def attentively(targets: Sequence[Target], asked: Callable[[], Servers | None]) -> Iterator[None]:
    """Print a notice if servers become unreachable during a request, and abort if they stay so.

    ``current_servers`` returns the driver's server list. A request to a live server may take any
    time. If no target is reachable for ``RESTART_GRACE_S``, the driver is interrupted. The block
    then raises CallRefused with a diagnosis for each of ``targets``, and says whether a write may
    have happened.
    """
    over = threading.Event()
    obstacles: list[Unanswered] = []

    def look() -> None:
        has_told = is_lost = False
        lost_s, seen, pause_s = 0.0, None, LOOK_EVERY_S
        while not over.wait(pause_s):
            servers, now_s, pause_s = asked(), time.monotonic(), LOOK_EVERY_S
            since_s = None if servers is None else servers.asking_since_s
            if servers is None or since_s is None:
                is_lost = False  # no request is in progress
                continue
            works = since_s == seen and not servers.failure
            if not is_lost:
                if works or now_s - since_s < SILENCE_S:
                    continue
                lost_s = now_s
            seen, pause_s = since_s, SILENCE_S
            found = [(target, why_unreached(target)) for target in targets]
            is_lost = all(one.cause for _, one in found)
            if not has_told and (is_lost or servers.failure):
                has_told = True
                _tell(targets)
            if any(one.cause == SILENT for _, one in found):
                lost_s = now_s  # it may only be busy
            if is_lost and now_s - lost_s > RESTART_S:
                obstacles[:] = [Unanswered(to, one.cause, one.remedy) for to, one in found]
                servers.interrupt()

    threading.Thread(target=look, daemon=True).start()
    try:
        yield
    except Error as error:
        if not obstacles:
            raise
        reason = "; ".join(one.format_message() for one in obstacles)
        if isinstance(error, OutcomeUnknown | TransactionLost):
            reason = f"{str(error).partition(':')[0]}: {reason}"
        raise CallRefused(reason) from None
    finally:
        over.set()


def _tell(targets: Sequence[Target]) -> None:
    names = ", ".join(map(str, targets))
    click.echo(f"dqlite-py: no answer from {names} yet, still trying", err=True)
