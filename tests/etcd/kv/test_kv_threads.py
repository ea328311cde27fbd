"""Readers on their own threads and connections, against a writer that speculates and compacts."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import apsw

from dqlite_py.etcd.kv import ranges
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.committed_reader import CommittedReader, CompactedDuringRead
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.store import RevisionView
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import ALL, op_delete, op_put

BATCHES = 200
DEPTH = 2  # batches whose rows are readable before they count as committed
FIRST = 2  # the revision of the first batch


def batch(number: int) -> KvCommand:
    """Return a batch that writes its revision to two keys and creates or deletes a third."""
    value = b"%d" % number
    third = op_delete(b"c") if number % 2 else op_put(b"c", value)
    return KvCommand(KvCommandKind.TXN, rpc.TxnRequest(success=[op_put(b"a", value), op_put(b"b", value), third]))


def expected(number: int) -> list[tuple[bytes, bytes]]:
    value = b"%d" % number
    alive = [] if number % 2 else [(b"c", value)]
    return [(b"a", value), (b"b", value), *alive]


class Store:
    def __init__(self, path: Path) -> None:
        self.path = str(path)
        self.machine = EtcdStateMachine()
        self.session = self.connect()
        list(self.session.execute("PRAGMA journal_mode=WAL"))
        list(self.session.execute("PRAGMA synchronous=OFF"))
        with self.session:
            self.machine.open(self.session)
        self.notes: deque[bytes] = deque([self.machine.entry_metadata()])
        self.apply(0)

    def connect(self) -> apsw.Connection:
        connection = apsw.Connection(self.path)
        connection.set_busy_timeout(10_000)
        return connection

    def run(self, command: KvCommand) -> None:
        with self.session:
            self.machine.execute(self.session, command)
        self.notes.append(self.machine.entry_metadata())

    def apply(self, depth: int) -> None:
        while len(self.notes) > depth:
            note = self.notes.popleft()
            self.machine.before_apply(note)
            self.machine.on_applied(1, note)

    def compact(self) -> None:
        self.apply(0)
        request = rpc.CompactionRequest(revision=self.machine.revision)
        self.run(KvCommand(KvCommandKind.COMPACT, request))
        self.apply(0)
        self.run(KvCommand(KvCommandKind.COMPACT_STEP, request))


def read_until(store: Store, stopped: threading.Event, failures: list[Any]) -> None:
    reader = CommittedReader(None, store.machine)  # type: ignore[arg-type]
    session = store.connect()

    def look(view: RevisionView) -> rpc.RangeResponse:
        return ranges.execute_range(rpc.RangeRequest(**ALL), view)

    last = 0
    while not stopped.is_set() and not failures:
        try:
            revision = store.machine.revision
            with session:
                response = reader._run(look, revision, session)
        except CompactedDuringRead:
            continue
        revision = response.header.revision
        found = [(one.key, one.value) for one in response.kvs]
        if revision < last or (revision >= FIRST and found != expected(revision - FIRST)):
            failures.append((last, revision, found))
        last = revision


def test_every_read_is_one_committed_revision_and_none_goes_back(tmp_path: Path) -> None:
    store = Store(tmp_path / "etcd.sqlite")
    stopped, failures = threading.Event(), []
    target: Callable[..., None] = read_until
    readers = [threading.Thread(target=target, args=(store, stopped, failures)) for _ in range(2)]
    for thread in readers:
        thread.start()
    try:
        for number in range(BATCHES):
            store.run(batch(number))
            store.apply(DEPTH)
            if number % 5 == 4:
                store.compact()
    finally:
        stopped.set()
        for thread in readers:
            thread.join()
    store.apply(0)
    assert failures == []
    assert store.machine.revision == FIRST + BATCHES - 1


class LateReplica:
    """A replica that fixes a read's snapshot, lets the store advance, and then runs the query."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._session = store.connect()

    async def read(self, query: Callable[[Any], Any]) -> Any:
        with self._session:
            self._session.execute("SELECT count(*) FROM revisions").fetchall()
            self._store.run(batch(1))
            self._store.apply(0)
            return query(self._session)


def test_a_read_reports_no_revision_newer_than_its_snapshot(tmp_path: Path) -> None:
    store = Store(tmp_path / "etcd.sqlite")
    store.run(batch(0))
    store.apply(0)
    reader = CommittedReader(LateReplica(store), store.machine)  # type: ignore[arg-type]
    response = asyncio.run(reader.read(lambda view: ranges.execute_range(rpc.RangeRequest(**ALL), view), inline=False))
    found = [(one.key, one.value) for one in response.kvs]
    assert found == expected(response.header.revision - FIRST)
