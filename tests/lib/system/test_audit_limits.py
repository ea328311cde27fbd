"""The audit log's rate limits and escaping, without a server."""

from __future__ import annotations

import json
import logging
import random
from collections import Counter

import pytest

from dqlite_py.lib.system import audit
from dqlite_py.lib.system.audit import AuditLog, AuditOutcome
from dqlite_py.server.logs import JsonFormatter, LineFormatter

HOSTILE = 'x\n2026 INFO audit event=forged\r\x1b[2J\x7f\x9b\x85\u2028\u202e\udc80\U000e0001 "\\'


@pytest.fixture(autouse=True)
def _capture_successes(caplog):
    caplog.set_level(logging.INFO, audit.log.name)


def test_names_cannot_forge_lines_or_control_a_terminal(caplog):
    audit.log_event("user.add", target_user=HOSTILE)
    (record,) = caplog.records
    record.msg = "audit"
    text, structured = LineFormatter().format(record), JsonFormatter().format(record)
    assert text.isprintable()
    assert structured.isprintable()
    assert json.loads(text.partition("target_user=")[2]) == HOSTILE
    assert json.loads(structured)["target_user"] == HOSTILE


def test_long_names_are_cut(caplog):
    audit.log_event("role.add", role="r" * 1_000_000)
    assert caplog.records[0].role == "r" * audit.MAX_FIELD_CHARS + "..."


@pytest.mark.parametrize("seed", range(3))
def test_a_flood_is_summarized_and_suppresses_no_other_event(seed, caplog):
    rng, log, happened = random.Random(seed), AuditLog(), Counter()
    for step in range(20_000):
        event = rng.choice(["login", "request", "user.add"])
        log.record(event, AuditOutcome.DENIED, user="", client=f"fd00::{rng.randrange(5000):x}")
        happened[event, "denied", ""] += 1
        if step % 100 == 0:
            log.record("user.add", user="root", client="fd00::1", is_change=True, target_user=step)
            happened["user.add", "ok", "root"] += 1
    log.record("login", AuditOutcome.DENIED, user="ann", client="fd00::1")
    happened["login", "denied", "ann"] += 1
    assert caplog.records[-1].user == "ann"
    assert [r.target_user for r in caplog.records if r.user == "root"] == [*range(0, 20_000, 100)]
    log.log_suppressed_and_reset_limits()
    logged = Counter()
    for record in caplog.records:
        logged[record.event, record.outcome, record.user] += getattr(record, "suppressed", 1)
    assert logged == happened
    assert len(caplog.records) < 500


def test_a_new_window_renews_the_allowance(caplog):
    log = AuditLog()
    for _ in range(2):
        for _ in range(audit.MAX_ROUTINE_LINES + 5):
            log.record("login", user="ann", client="10.0.0.1")
        log.log_suppressed_and_reset_limits()
    window = [1] * audit.MAX_ROUTINE_LINES + [5]
    assert [getattr(record, "suppressed", 1) for record in caplog.records] == window * 2
