"""The ``set`` workload: integers are added to sets, and none that was acknowledged may be lost."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Sequence
from random import Random

from harness.etcd_client import EtcdClient
from jepsen.checkers.result import Result
from jepsen.checkers.set_full import check_sets
from jepsen.history import Event, Operation
from jepsen.workloads.session import TIMEOUT_S, Reply, Session
from jepsen.workloads.workload import RunSize, Workload

ELEMENTS_PER_SET = 250
SETS_AT_ONCE = 2
CLOSING_TRIES_S = 20.0


class Sets(Workload):
    """Adds and reads set elements, each stored as a key under the set's prefix."""

    name = "set"

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._elements = itertools.count()
        self._lock = threading.Lock()
        self._last_set = 0

    def step(self, session: Session) -> None:
        random = session.random
        if random.random() < 0.7:
            name, element = self.next_element()
            session.perform("add", add_element(name, element), key=name, value=element)
        else:
            _read(session, self.recent_set(random), serializable=random.random() < 0.25)

    def next_element(self) -> tuple[str, int]:
        """Return the name of a set, and a new element for it."""
        element = next(self._elements)
        group = element // ELEMENTS_PER_SET * SETS_AT_ONCE + element % SETS_AT_ONCE
        with self._lock:
            self._last_set = max(self._last_set, group)
        return f"s{group}", element

    def recent_set(self, random: Random) -> str:
        """Return the name of a set that is being filled, or was filled last."""
        lowest = max(0, self._last_set - 2 * SETS_AT_ONCE + 1)
        return f"s{random.randint(lowest, self._last_set)}"

    def close(self, session: Session) -> None:
        for group in range(self._last_set + 1):
            session.retry_until(
                lambda name=f"s{group}": _read(session, name, serializable=False) is not None, within_s=CLOSING_TRIES_S
            )

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_sets(operations)]


def add_element(
    name: str, element: int, value: bytes = b"", timeout_s: float = TIMEOUT_S
) -> Callable[[EtcdClient], Reply]:
    """Return the call that adds an element to a set."""

    def call(client: EtcdClient) -> Reply:
        response = client.put(f"{name}/{element}".encode(), value, timeout_s=timeout_s)
        return Reply(element, {"revision": response.header.revision})

    return call


def read_set(name: str, *, serializable: bool = False, timeout_s: float = TIMEOUT_S) -> Callable[[EtcdClient], Reply]:
    """Return the call that reads the elements of a set."""

    def call(client: EtcdClient) -> Reply:
        response = client.prefix(f"{name}/".encode(), serializable=serializable, keys_only=True, timeout_s=timeout_s)
        elements = [int(kv.key.rpartition(b"/")[2]) for kv in response.kvs]
        return Reply(elements, {"revision": response.header.revision})

    return call


def _read(session: Session, name: str, *, serializable: bool) -> Reply | None:
    extra = {"serializable": True} if serializable else None
    return session.perform("read", read_set(name, serializable=serializable), key=name, extra=extra, reads_only=True)
