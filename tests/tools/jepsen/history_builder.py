"""A builder for hand-written Jepsen histories."""

from __future__ import annotations

from typing import Any

from jepsen.history import INFO, INVOKE, NEMESIS, OK, Event, Operation, pair_events

SECOND_NS = 1_000_000_000


class HistoryBuilder:
    """Builds a history of sequential operations for tests of the checkers."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.now_s = 0.0
        self._process = 0

    def do(
        self,
        f: str,
        request: Any = None,
        response: Any = None,
        *,
        key: str | None = None,
        kind: str = OK,
        process: int | None = None,
        takes_s: float = 0.0,
        **extra: Any,
    ) -> None:
        self._process += 1
        who = self._process if process is None else process
        for event_type, value in ((INVOKE, request), (kind, response)):
            index = len(self.events)
            at_ns = int(self.now_s * SECOND_NS)
            more = extra if event_type == kind else {}
            self.events.append(Event(index, at_ns, event_type, who, f, key, value, extra=more))
            self.now_s += takes_s if event_type == INVOKE else 0

    def fault(self) -> None:
        at_ns = int(self.now_s * SECOND_NS)
        self.events.append(Event(len(self.events), at_ns, INFO, NEMESIS, "stop", value={}))

    @property
    def operations(self) -> list[Operation]:
        return pair_events(self.events)
