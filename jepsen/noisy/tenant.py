"""The well-behaved SQL tenant: single-row inserts and lookups through the driver."""

from __future__ import annotations

import itertools
import queue
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

import dqlite_py
from harness.etcd_client import RpcFailed
from jepsen.noisy.accounts import TENANT, connect
from jepsen.noisy.child import messages
from jepsen.noisy.load import Load, Step
from jepsen.workloads.session import Reply

CONNECTIONS_PER_MEMBER = 2


class Tenant(Load):
    """Writes the history of the ``set`` workload, with additional ``lookup`` operations."""

    def open(self) -> Mapping[Step, float]:
        self._elements = itertools.count()
        self._pool: queue.SimpleQueue[dqlite_py.Connection] = queue.SimpleQueue()
        for member in [*self.members.values()] * CONNECTIONS_PER_MEMBER:
            self._pool.put(connect(TENANT, member["client"], TENANT, self.timeout_s))
        return {self._add: 1, self._look_up: 1}

    def close(self) -> None:
        def read() -> Reply:
            return Reply([value for (value,) in self._run("SELECT value FROM element")])

        self.record("read", read, None, key=TENANT)

    def _add(self, random: Random, due_ns: int) -> None:
        element = next(self._elements)

        def insert() -> Reply:
            self._run("INSERT INTO element VALUES (?)", [element])
            return Reply(element)

        self.record("add", insert, due_ns, key=TENANT, value=element)

    def _look_up(self, random: Random, due_ns: int) -> None:
        query = "SELECT value FROM element WHERE rowid = ?"
        self.record("lookup", lambda: Reply(self._run(query, [random.randrange(100)])), due_ns)

    def _run(self, statement: str, parameters: Sequence[Any] = ()) -> list[Any]:
        try:
            connection = self._pool.get(timeout=self.timeout_s)
        except queue.Empty:
            raise RpcFailed("RESOURCE_EXHAUSTED", "all connections are busy") from None
        try:
            return connection.execute(statement, parameters).fetchall()
        except dqlite_py.OutcomeUnknown as error:
            raise RpcFailed("UNKNOWN", str(error)) from None
        except dqlite_py.Error as error:
            raise RpcFailed("FAILED_PRECONDITION", str(error)) from None
        finally:
            self._pool.put(connection)


if __name__ == "__main__":
    Tenant(next(messages())).serve()
