"""Evidence that a phase exerted its pressure. Without it, surviving the phase proves nothing."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from jepsen.noisy import phases
from jepsen.noisy.accounts import GUEST
from jepsen.noisy.floods import CONNECTIONS_PER_BATCH
from jepsen.noisy.senders import OK

BUSY_S = 1.0
"""A request that takes this long has occupied the server or waited in its queue."""
MIN_CONNECTIONS = {"idle connections": 3000, "unfinished uploads": 600}
FINITE_PHASES = ("huge-rows", "many-parameters", "huge-transactions")
"""Their statements cost most when they return or commit, so each must be run to its end once."""
MIN_LOGINS = 30
FULL_BYTES = 64 * 1024
DISK_FULL = re.compile(r"disk is full|no space|no room|not enough disk space|space exceeded", re.IGNORECASE)
INVALID = re.compile(r"syntax error|no such (table|column|function|database)|bindings|HTTP 40[45]|UNIMPLEMENTED")
"""Errors that mean that the attack itself is wrong."""
DENIED = re.compile(r"permission denied|auth token|authentication failed|HTTP 40[13]")
UNDELIVERED = re.compile(r"ConnectionRefused|failed to connect|Connection timed out")
SESSION_EVIDENCE = {
    phases.OPEN_SNAPSHOTS: [
        ("open snapshots", OK, 100),
        ("overwrite 40 MB", OK, 3),
        ("read a snapshot until it is lost", "TransactionLost", 1),
    ],
    phases.LOCK_WAITERS: [("wait for the lock and hold it", OK, 4), ("wait with a write", OK, 50)],
    phases.PIPELINED: [("commit 1 kB", OK, 300), ("commit 1 MB", OK, 10)],
    phases.HUGE_TEMPORARY_TABLES: [
        ("add 20 MB to a temporary table", OK, 5),
        ("add 20 MB to a temporary table", "OperationalError: .*(full|space)", 1),
    ],
    phases.MANY_TEMPORARY_TABLES: [
        ("hold temporary tables", "OperationalError: .*too much memory", 1),
        ("roll back a temporary table", OK, 1),
    ],
    phases.STALLED_CALLBACKS: [("stall in a query", OK, 6), ("stall in a write", OK, 1)],
    phases.IDLE_STREAMS: [
        ("streams with stored SQL", OK, 1000),
        ("streams with 500 kB of stored SQL", "SQL_STORE_TOO_MANY|HTTP 429", 1),
        ("streams with 500 kB of stored SQL", OK, 20),
        ("streams with a read transaction", OK, 20),
    ],
}
"""For each phase: a sender, a pattern for the start of an outcome, and how often that must occur."""

Tally = Mapping[str, Any]


def missing_pressure(phase: str, tallies: Mapping[str, Tally], min_free_bytes: list[int], disk_bytes: int) -> list[str]:
    """Return what the phase has failed to do so far, given each member's least free space."""
    missing = [
        f"{name}: {reason}"
        for attack in phases.attacks(phase)
        for name in sorted({f"{attack.name} over {transport}" for transport in attack.transports})
        if (reason := _statement_fault(attack, tallies[name]))
    ]
    if phase in FINITE_PHASES:
        missing += _unfinished(phase, tallies)
    missing += _too_few_outcomes(phase, tallies)
    parts = phases.parts(phase)
    if phases.CONNECTIONS in parts:
        missing += _too_few_connections(tallies)
    if phases.LOGINS in parts:
        missing += _too_few_logins(tallies)
    if phase == phases.FILL_BY_INSERTS:
        outcomes = [text for tally in tallies.values() for text in tally["outcomes"]]
        if not any(map(DISK_FULL.search, outcomes)):
            missing.append("no insert was refused for lack of space")
        if OK not in outcomes or min(min_free_bytes) > disk_bytes // 2:
            missing.append("the inserts did not fill even half of a disk")
    if phases.FILL_BY_PROGRAM in parts and max(min_free_bytes) > FULL_BYTES:
        missing.append(f"a disk never had less than {max(min_free_bytes)} bytes free")
    return missing


def _statement_fault(attack: phases.Attack, tally: Tally) -> str | None:
    outcomes = tally["outcomes"]
    for text in outcomes:
        if INVALID.search(text) or (DENIED.search(text) and GUEST not in attack.users):
            return f"the request is wrong: {text}"
    if (attack.endless or attack.unread) and OK in outcomes and attack.sql != phases.BACKUP:
        return "the statement came to an end"
    if not _has_reached_a_server(tally):
        return "no request has reached a server"
    return None


def _unfinished(phase: str, tallies: Mapping[str, Tally]) -> Iterator[str]:
    for attack in phases.attacks(phase):
        names = [f"{attack.name} over {transport}" for transport in attack.transports]
        outcomes = {text for name in names for text in tallies[name]["outcomes"]}
        if attack.must_succeed and OK not in outcomes:
            yield f"{attack.name}: no request has succeeded"
        elif not outcomes:
            yield f"{attack.name}: no request has succeeded or been refused"


def _too_few_outcomes(phase: str, tallies: Mapping[str, Tally]) -> Iterator[str]:
    for name, pattern, minimum in SESSION_EVIDENCE.get(phase, ()):
        count = sum(count for text, count in tallies[name]["outcomes"].items() if re.match(pattern, text))
        if count < minimum:
            yield f"{name}: only {count} of {minimum} outcomes were '{pattern}'"


def _too_few_connections(tallies: Mapping[str, Tally]) -> Iterator[str]:
    for name, minimum in MIN_CONNECTIONS.items():
        opened = tallies[name]["outcomes"].get(OK, 0) * CONNECTIONS_PER_BATCH
        if opened < minimum:
            yield f"{name}: only {opened} of {minimum} were opened"


def _too_few_logins(tallies: Mapping[str, Tally]) -> Iterator[str]:
    floods = {name: tally for name, tally in tallies.items() if " logins " in name}
    for name, tally in floods.items():
        if not _has_reached_a_server(tally):
            yield f"{name}: no request has reached a server"
    outcomes = [pair for tally in floods.values() for pair in tally["outcomes"].items()]
    responses = sum(count for text, count in outcomes if not UNDELIVERED.search(text))
    if responses < MIN_LOGINS:
        yield f"only {responses} of {MIN_LOGINS} logins got a response"


def _has_reached_a_server(tally: Tally) -> bool:
    return tally["longest_s"] >= BUSY_S or not all(map(UNDELIVERED.search, tally["outcomes"]))
