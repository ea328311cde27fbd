"""The ``prefix`` workload: sets in etcd keys and in SQL, across disaster recovery.

A cluster that is recovered from a snapshot or from one survivor loses writes. Each response reveals
the write's position in the log, so the checker knows which writes may be gone.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from functools import partial
from random import Random

from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient
from jepsen.checkers.prefix import check_prefix
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.workloads.session import TIMEOUT_S, Reply, Session
from jepsen.workloads.sql import SETUP_TIMEOUT_S, SharedDatabase, StatementRefused, statement
from jepsen.workloads.workload import RunSize, Workload

READ_SHARE = 0.1
KEYS, SQL = "keys", "sql"
KEY_PREFIX = b"prefix/"


class Prefixes(Workload):
    """Adds elements to the key-value store and to an SQL table, and reads them back."""

    name = "prefix"
    needs_sql = True
    may_lose_writes = True

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._database = SharedDatabase(self.name)
        self._elements = itertools.count()

    def open(self, session: Session) -> None:
        self._database.create(session, statement("CREATE TABLE element(id INTEGER PRIMARY KEY)"))

    def step(self, session: Session) -> None:
        store = session.random.choice((KEYS, SQL))
        if session.random.random() < READ_SHARE:
            self._read(session, store)
        else:
            element = next(self._elements)

            def call(client: EtcdClient) -> Reply:
                add = _add_key if store == KEYS else self._add_row
                return add(client, element)

            session.perform("add", call, key=store, value=element)

    def close(self, session: Session) -> None:
        for store in (KEYS, SQL):
            session.retry_until(partial(self._read, session, store), within_s=SETUP_TIMEOUT_S)

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_prefix(operations, events)]

    def _add_row(self, client: EtcdClient, element: int) -> Reply:
        insert = statement("INSERT INTO element VALUES(?)", element)
        request = sql.ExecuteRequest(database=self.name, statements=[insert])
        response = client.call(request, TIMEOUT_S)
        if response.HasField("error"):
            raise StatementRefused(response.error)
        # A version is twice the log index of the write, or one less if others have written since.
        return Reply(element, {"order": (response.version + 1) // 2})

    def _read(self, session: Session, store: str) -> bool:
        def keys(client: EtcdClient) -> Reply:
            response = client.prefix(KEY_PREFIX, keys_only=True, timeout_s=TIMEOUT_S)
            elements = [int(kv.key.removeprefix(KEY_PREFIX)) for kv in response.kvs]
            return Reply(elements, {"revision": response.header.revision})

        def rows(client: EtcdClient) -> Reply:
            elements, _ = self._database.query(client, statement("SELECT id FROM element"))
            return Reply([row[0] for row in elements])

        call = keys if store == KEYS else rows
        return session.perform("read", call, key=store, reads_only=True) is not None


def _add_key(client: EtcdClient, element: int) -> Reply:
    response = client.put(KEY_PREFIX + str(element).encode(), b"", timeout_s=TIMEOUT_S)
    revision = response.header.revision
    return Reply(element, {"revision": revision, "order": revision})
