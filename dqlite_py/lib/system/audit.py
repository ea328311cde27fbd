"""The audit log: security-relevant events as structured records of the logger ``dqlite_py.audit``.

Callers pass names, numbers and flags only: never a password, token, hash, key material, SQL text or
the text of an error, which may quote any of these. See docs/authentication.md for the events.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

log = logging.getLogger("dqlite_py.audit")

RATE_LIMIT_WINDOW_S: Final = 60.0
MAX_ROUTINE_LINES: Final = 10  # per window, source and client address
MAX_CHANGE_LINES: Final = 1000  # likewise, for successful administrative changes
MAX_CLIENTS: Final = 16  # per window and source; further addresses share OVERFLOW_LABEL
MAX_SOURCES: Final = 10_000  # per window; further users share OVERFLOW_LABEL
MAX_FIELD_CHARS: Final = 200
OVERFLOW_LABEL: Final = "(other)"
UNKNOWN_USER: Final = "(unknown)"  # replaces a nonexistent user name, which may be a password

AuditValue = str | int | bool


class AuditOutcome(StrEnum):
    """How an audited operation ended."""

    OK = "ok"
    DENIED = "denied"  # authentication or authorization failed
    FAILED = "failed"  # it failed for another reason
    UNKNOWN = "unknown"  # it timed out or was cancelled, and may have taken effect


def log_event(
    event: str, outcome: AuditOutcome = AuditOutcome.OK, *, user: str = "", client: str = "", **fields: AuditValue
) -> None:
    """Log an event without a rate limit. Use `AuditLog` for events that a client can repeat.

    ``user`` is the authenticated user and ``client`` its address; each is empty if there is none.
    Field names must not be attributes of `logging.LogRecord`, such as ``name``.
    """
    head = {"event": event, "outcome": outcome.value, "user": user, "client": client}
    extra = {key: _shortened(value) for key, value in (head | fields).items()}
    log.log(logging.INFO if outcome is AuditOutcome.OK else logging.WARNING, "audit", extra=extra)


def _shortened(value: AuditValue) -> AuditValue:
    if isinstance(value, str) and len(value) > MAX_FIELD_CHARS:
        return value[:MAX_FIELD_CHARS] + "..."
    return value


@dataclass(slots=True)
class _Usage:
    """The counts of written and suppressed audit events in the current rate-limit window.

    There is one instance per combination of user, outcome, kind of event and client address.
    """

    written: int = 0
    suppressed: Counter[str] = field(default_factory=Counter)  # by event


class AuditLog:
    """A rate-limited audit log. Use it only on the event loop.

    Each combination of user, outcome and event name has its own limit, so a flood of one event does
    not suppress other events. All failed events except logins share one limit per user and outcome,
    so an anonymous client can create only a few such combinations.
    """

    def __init__(self) -> None:
        self._window: dict[tuple[str, AuditOutcome, str], dict[str, _Usage]] = {}

    def record(
        self,
        event: str,
        outcome: AuditOutcome = AuditOutcome.OK,
        *,
        user: str = "",
        client: str = "",
        is_change: bool = False,
        **fields: AuditValue,
    ) -> None:
        """Write an event to the audit log, or count it as suppressed if over the rate limit.

        ``is_change`` marks an administrative change, which has a higher limit if it succeeded. The
        other arguments are those of `log_event`.
        """
        usage = self._usage(event, outcome, user, client)
        if usage.written < (MAX_CHANGE_LINES if is_change and outcome is AuditOutcome.OK else MAX_ROUTINE_LINES):
            usage.written += 1
            log_event(event, outcome, user=user, client=client, **fields)
        else:
            usage.suppressed[event] += 1

    async def run(self) -> None:
        """Periodically log the counts of suppressed events and reset the rate limits.

        The interval is ``RATE_LIMIT_WINDOW_S``. The counts are logged once more on cancellation.
        """
        try:
            while True:
                await asyncio.sleep(RATE_LIMIT_WINDOW_S)
                self.log_suppressed_and_reset_limits()
        finally:
            self.log_suppressed_and_reset_limits()

    def log_suppressed_and_reset_limits(self) -> None:
        """Log how many events the rate limits have suppressed, and reset the limits."""
        window, self._window = self._window, {}
        for (user, outcome, _), clients in window.items():
            for client, usage in clients.items():
                for event, count in usage.suppressed.items():
                    log_event(event, outcome, user=user, client=client, suppressed=count)

    def _usage(self, event: str, outcome: AuditOutcome, user: str, client: str) -> _Usage:
        group = event if outcome is AuditOutcome.OK or event == "login" else ""
        source = user, outcome, group
        if source not in self._window and len(self._window) >= MAX_SOURCES:
            source = OVERFLOW_LABEL, outcome, group
        clients = self._window.setdefault(source, {})
        if client not in clients and len(clients) >= MAX_CLIENTS:
            client = OVERFLOW_LABEL
        return clients.get(client) or clients.setdefault(client, _Usage())
