"""The ``watch`` workload: some clients write, while others watch and resume on any member."""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

from harness.etcd_client import RpcFailed
from jepsen.checkers.result import Result
from jepsen.checkers.watches import check_watches
from jepsen.history import INFO, OK, Event, Operation
from jepsen.workloads.requests import send_op, send_txn
from jepsen.workloads.session import Session, kv_json
from jepsen.workloads.workload import RunSize, Workload

KEYS = [f"w{number}" for number in range(5)]
ALL_KEYS = ("w", "x")
LAST_KEY = "wz"
WATCHERS = 3
WINDOW_S = (0.5, 3.0)
CONVERGE_S = 20.0
COMPACTED_TEXT = "required revision has been compacted"


@dataclass
class Watcher:
    """The position of one watcher. Its name changes whenever a compaction forces a gap."""

    number: int
    key: str
    range_end: str | None
    prev_kv: bool
    generation: int = 0
    next_revision: int = 1

    @property
    def name(self) -> str:
        """The name in the history."""
        return f"watcher{self.number}.{self.generation}"

    def restart(self, revision: int) -> None:
        """Restart at ``revision`` under a new name, because earlier ones were compacted."""
        self.generation += 1
        self.next_revision = revision


class Watches(Workload):
    """Watches in sessions 0 to 2, and writes in all other sessions."""

    name = "watch"

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._values = itertools.count(1)
        ranges = [ALL_KEYS, (KEYS[0], None), ALL_KEYS]
        self._watchers = [Watcher(number, key, end, prev_kv=number < 2) for number, (key, end) in enumerate(ranges)]
        self._behind: list[str] = []

    def step(self, session: Session) -> None:
        if session.number < WATCHERS:
            window_s = session.random.uniform(*WINDOW_S)
            watch_once(session, self._watchers[session.number], window_s)
        else:
            self._write(session)

    def _write(self, session: Session) -> None:
        random = session.random
        kind = random.random()
        if kind < 0.25:
            op: dict[str, Any] = {"op": "delete", "key": random.choice(KEYS), "prev_kv": False}
            if kind < 0.05:
                op["range_end"] = "x"
            session.perform("delete", lambda c: send_op(c, op), key=op["key"], value=op)
        elif kind < 0.75:
            op = self._put(random.choice(KEYS))
            session.perform("put", lambda c: send_op(c, op), key=op["key"], value=op)
        else:
            keys = random.sample(KEYS, random.randint(2, 4))
            txn = {"compare": [], "success": [self._put(key) for key in keys], "failure": []}
            session.perform("txn", lambda c: send_txn(c, txn), value=txn)

    def _put(self, key: str) -> dict[str, Any]:
        return {"op": "put", "key": key, "value": f"v{next(self._values)}", "prev_kv": False}

    def close(self, session: Session) -> None:
        """Write one last key, and wait until every range watcher has seen it."""
        last = [0]

        def write() -> bool:
            op = self._put(LAST_KEY)
            response = session.perform("put", lambda c: send_op(c, op), key=LAST_KEY, value=op)
            if response is None or response.extra is None:
                return False
            last[0] = response.extra["revision"]
            return True

        if not session.retry_until(write, within_s=CONVERGE_S):
            self._behind.append("nothing could be written at the end")
            return
        for watcher in self._watchers:
            if watcher.range_end is None:
                continue

            def caught_up(watcher: Watcher = watcher) -> bool:
                watch_once(session, watcher, CONVERGE_S / 4, until=last[0])
                return watcher.next_revision > last[0]

            if not session.retry_until(caught_up, within_s=CONVERGE_S):
                self._behind.append(f"{watcher.name} did not see revision {last[0]}")

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        results = [check_watches(operations, events, time_limit_s=self.scale.check_limit_s)]
        if self._behind:
            results.append(Result("watchers converge", undecided="; ".join(self._behind)))
        return results


def watch_once(session: Session, watcher: Watcher, window_s: float, until: int = 0) -> None:
    """Watch from the watcher's position for ``window_s``, or up to revision ``until``."""
    fields = {
        "watcher": watcher.name,
        "key": watcher.key,
        "range_end": watcher.range_end,
        "start_revision": watcher.next_revision,
        "prev_kv": watcher.prev_kv,
        "progress_notify": True,
        "filters": [],
    }
    node = session.pick_server()
    invocation = session.history.invoke(session.process, "watch", value=fields, node=node.name)
    responses: list[dict[str, Any]] = []
    error: RpcFailed | None = None
    try:
        with session.client(node).watch(timeout_s=window_s) as stream:
            first = stream.watch_key(
                watcher.key.encode(),
                (watcher.range_end or "").encode(),
                start_revision=watcher.next_revision,
                prev_kv=watcher.prev_kv,
                progress_notify=True,
            )
            responses.append(watch_response_json(first))
            for response in stream:
                responses.append(watch_response_json(response))
                if response.canceled or (until and _newest(responses) >= until):
                    break
    except RpcFailed as refused:
        error = refused
    ended = error is None or error.code == "DEADLINE_EXCEEDED"
    session.history.complete(
        invocation,
        OK if ended else INFO,
        {**fields, "responses": responses},
        error=None if error is None else str(error)[:200],
    )
    if not ended:
        session.next_process()
        session.stopping.wait(0.05)
    _advance(watcher, responses)


def _advance(watcher: Watcher, responses: Sequence[dict[str, Any]]) -> None:
    watcher.next_revision = max(watcher.next_revision, _newest(responses) + 1)
    for response in responses:
        if response["kind"] == "canceled" and response["compact_revision"]:
            watcher.restart(response["compact_revision"])


def _newest(responses: Sequence[dict[str, Any]]) -> int:
    """Return the newest revision in the events and progress notices of a watch."""
    newest = 0
    for response in responses:
        if response["kind"] == "progress":
            newest = max(newest, response["revision"])
        for event in response["events"]:
            newest = max(newest, event["kv"]["mod_revision"])
    return newest


def watch_response_json(response: Any) -> dict[str, Any]:
    """Convert a watch response to its history form."""
    if response.created:
        kind = "created"
    elif response.canceled:
        kind = "canceled"
    else:
        kind = "events" if response.events else "progress"
    return {
        "kind": kind,
        "time_ns": time.monotonic_ns(),
        "revision": response.header.revision,
        "compact_revision": response.compact_revision,
        "events": [
            {
                "type": "put" if event.type == event.PUT else "delete",
                "kv": kv_json(event.kv),
                "prev_kv": kv_json(event.prev_kv) if event.HasField("prev_kv") else None,
            }
            for event in response.events
        ],
    }
