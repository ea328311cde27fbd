"""The ``http-feed`` workload: ``http-append``, with clients that follow ``GET /db/changes``.

A few clients read the feed from its beginning, in short stretches and from a random member each
time. At the end, each reads up to a final write, so its feed must be complete.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from harness.etcd_client import EtcdClient, RpcFailed
from jepsen.checkers.feed import check_feed
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.workloads.http_append import HttpAppends
from jepsen.workloads.session import Aborted, Reply, Session
from jepsen.workloads.sql import SETUP_TIMEOUT_S

FOLLOWERS = 3
FOLLOW_SHARE = 0.2  # of the operations of a follower
MAX_TRANSACTIONS = 100  # per stretch
SILENT_S = 0.5


class HttpFeed(HttpAppends):
    """Appends to lists over HTTP, and follows their change feed."""

    name = "http-feed"
    key_prefix = "f"

    def __init__(self, *scale: Any) -> None:
        super().__init__(*scale)
        self._positions: dict[int, str] = {}

    def open(self, session: Session) -> None:
        super().open(session)

        def begin() -> bool:
            try:
                client = session.client(session.pick_server())
                self._http.enable_change_log(client)
                position, _ = next(self._http.changes(client, "", SILENT_S))
            except (RpcFailed, Aborted, StopIteration):
                return False
            self._positions = dict.fromkeys(range(FOLLOWERS), position)
            return True

        if not session.retry_until(begin, within_s=SETUP_TIMEOUT_S):
            raise RpcFailed("UNAVAILABLE", "no feed before the start")

    def step(self, session: Session) -> None:
        if session.number in self._positions and session.random.random() < FOLLOW_SHARE:
            self._follow(session, session.number)
        else:
            super().step(session)

    def close(self, session: Session) -> None:
        super().close(session)
        last: list[Any] = []

        def write(client: EtcdClient) -> Reply:
            return Reply(self._in_one_request(session, client, [last], ""))

        def written() -> bool:
            nonlocal last  # each attempt appends a new element, because a failed one may have taken effect
            last = ["append", f"{self.key_prefix}1", next(self._values)]
            return session.perform("txn", write, value=[last]) is not None

        session.retry_until(written, within_s=SETUP_TIMEOUT_S)
        for number in self._positions:
            follow = partial(self._follow, session, number, last[1:])
            session.retry_until(follow, within_s=SETUP_TIMEOUT_S)

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        # Workloads that share the cluster may have lists in other databases.
        own = [each for each in operations if each.f != "txn" or self._is_own(each)]
        return [*super().check(operations, events), check_feed(own)]

    def _is_own(self, operation: Operation) -> bool:
        return all(str(key).startswith(self.key_prefix) for _, key, _ in operation.request)

    def _follow(self, session: Session, number: int, last: list[Any] | None = None) -> bool:
        """Continue a follower's feed, and return whether it delivered ``last``."""

        def call(client: EtcdClient) -> Reply:
            delivered: list[Any] = []
            reached = self._positions[number]
            for position, changes in self._http.changes(client, reached, SILENT_S):
                reached = position
                if changes:
                    delivered.append([one for change in changes for one in appended_elements(**change)])
                if len(delivered) == MAX_TRANSACTIONS or (last and delivered and last in delivered[-1]):
                    break
            self._positions[number] = reached
            return Reply(delivered, {"whole": any(last in one for one in delivered)})

        reply = session.perform("feed", call, key=str(number), reads_only=True)
        return reply is not None and bool((reply.extra or {})["whole"])


def appended_elements(op: str, table: str = "", old: Any = None, new: Any = None, **_: Any) -> list[list[Any]]:
    """Return [list, element] for each element that a change appended."""
    assert op in {"insert", "update"}, op
    if table == "elements":
        return [[new["list"], new["element"]]]
    before = old["content"].split() if old else []
    after = new["content"].split()
    assert after[: len(before)] == before, (old, new)
    return [[new["list"], int(element)] for element in after[len(before) :]]
