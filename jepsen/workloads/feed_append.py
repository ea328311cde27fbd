"""The ``feed-append`` workload: ``sql-append``, with half of the reads served from a feed.

Each client keeps an in-memory copy of the lists, built only from the change feed of any member. To
read, the client writes a marker and follows the feed until the marker arrives. The copy then
includes every transaction acknowledged earlier, so the checkers treat it as a linearizable read. If
the old row of a change differs from the copy, the run fails.
"""

from __future__ import annotations

import itertools
from contextlib import closing
from random import Random
from typing import Any

import dqlite_py
from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient, RpcFailed
from jepsen.workloads import driver
from jepsen.workloads.session import Reply, Session
from jepsen.workloads.sql import SETUP_TIMEOUT_S, StatementRefused, statement
from jepsen.workloads.sql_append import SCHEMA, Micro, SqlAppends, with_results
from jepsen.workloads.workload import RunSize

FEED_SHARE = 0.5
RECONNECT_SHARE = 0.1  # of reads, before which the copy reconnects to a random member
ENABLE_CHANGE_LOG = "PRAGMA change_log=ON"
MARKS = "CREATE TABLE marks(mark TEXT PRIMARY KEY) WITHOUT ROWID"
FEED_S = 10.0


class FeedCopy:
    """An in-memory copy of the lists, maintained from a change feed."""

    def __init__(self, since: str) -> None:
        self._position = since
        self._feed: Any = None
        self._tables: dict[str, dict[Any, dict[str, Any]]] = {"elements": {}, "texts": {}}
        self._marks: set[str] = set()

    def follow(self, session: Session, database: str, mark: str) -> dict[str, list[int]]:
        """Follow the feed up to ``mark`` and return the lists. Raises driver exceptions."""
        if session.random.random() < RECONNECT_SHARE:
            self.close()
        while mark not in self._marks:
            if self._feed is None:
                url = driver.url(session.cluster, database, session.random)
                given = driver.tls_arguments(session.cluster)
                connection = dqlite_py.connect(url, timeout_s=FEED_S, **given)
                self._feed = connection.changes(since=self._position)
                connection.close()
            try:
                transaction = next(self._feed)
            except dqlite_py.Error:
                self.close()
                raise
            for change in transaction.changes:
                self._apply(**change)
            self._position = transaction.position
        lists: dict[str, list[int]] = {}
        for _, row in sorted(self._tables["elements"].items()):
            lists.setdefault(row["list"], []).append(row["element"])
        for key, row in self._tables["texts"].items():
            lists[key] = [int(part) for part in row["content"].split()]
        return lists

    def _apply(self, op: str, table: str = "", old: Any = None, new: Any = None, **_: Any) -> None:
        assert op != "reread", table
        if table == "marks":
            self._marks.add(new["mark"])
        elif op != "schema":
            rows, key = self._tables[table], "id" if table == "elements" else "list"
            previous = None if old is None else rows.pop(old[key])
            assert previous == old, (previous, old)
            assert new[key] not in rows, new
            rows[new[key]] = new

    def close(self) -> None:
        """Close the feed, but keep the data and the position."""
        feed, self._feed = self._feed, None
        if feed is not None:
            feed.close()


class FeedAppends(SqlAppends):
    """Appends to lists in SQL, and reads them from the tables and from feed copies."""

    name = "feed-append"

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._copies: dict[int, FeedCopy] = {}
        self._serials = itertools.count()
        self._start = ""

    def open(self, session: Session) -> None:
        self._database.create(session)
        names = driver.url(session.cluster, self._database.name)

        def begin() -> bool:
            try:
                client = session.client(session.pick_server())
                self._database.execute(session, client, [statement(ENABLE_CHANGE_LOG)])
                connection = dqlite_py.connect(names, **driver.tls_arguments(session.cluster))
                with closing(connection), closing(connection.changes()) as feed:
                    self._start = feed.position
            except (RpcFailed, StatementRefused, dqlite_py.Error):
                return False
            return True

        if not session.retry_until(begin, within_s=SETUP_TIMEOUT_S):
            raise RpcFailed("UNAVAILABLE", "no feed before the start")
        self._database.create(session, *map(statement, (*SCHEMA, MARKS)))

    def _read(self, session: Session, micro: Micro, consistency: sql.Consistency) -> bool:
        if session.random.random() > FEED_SHARE:
            return super()._read(session, micro, consistency)
        copy = self._copies.setdefault(session.number, FeedCopy(self._start))
        mark = f"m{next(self._serials)}"

        def call(client: EtcdClient) -> Reply:
            write = statement("INSERT INTO marks VALUES(?)", mark)
            self._database.execute(session, client, [write])
            with driver.classify_exceptions():
                lists = copy.follow(session, self._database.name, mark)
            return Reply(with_results(micro, lists))

        return session.perform("txn", call, value=micro, reads_only=True) is not None

    def close(self, session: Session) -> None:
        super().close(session)
        for copy in self._copies.values():
            copy.close()
