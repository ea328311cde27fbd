"""Access to an SQL database for workloads, with errors classified by their outcome.

An SQLite error in a response means that nothing took effect. So does any failure of an interactive
transaction before its commit is sent. Other errors follow the rule in ``outcome``. A request with
an idempotency key is retried on any member while its outcome is unknown. Some successful responses
are discarded on purpose, so that retries also happen without faults.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient, RpcFailed, Stream
from jepsen.history import FAIL
from jepsen.workloads.outcome import classify
from jepsen.workloads.session import RECONNECT_DELAY_S, TIMEOUT_S, Aborted, Session

T = TypeVar("T")
Rows = list[list[Any]]
Run = Callable[..., Rows]
"""A function that runs one statement, with its parameters, in the current transaction."""

TRANSACTION_S = 4.0
PIPELINED_SHARE = 0.7
LOCK_WAIT_MS = 500
RETRY_TIMEOUT_S = 8.0
DISCARDED_RESPONSE_SHARE = 0.2
SETUP_TIMEOUT_S = 20.0
VERSION_CONFLICT = "SQLITE_BUSY_SNAPSHOT"
COMMIT = sql.TransactRequest(commit=sql.TransactRequest.Commit())


class StatementRefused(Aborted):
    """SQLite refused a statement, and so the whole request. ``name`` names the error code."""

    def __init__(self, error: sql.StatementError) -> None:
        super().__init__(f"{error.name}: {error.message}")
        self.name = error.name


class SharedDatabase:
    """A database that all sessions of a run share."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._newest = 0
        self._serials = itertools.count()

    def create(self, session: Session, *layout: sql.Statement) -> None:
        """Create the database and its schema. Raises RpcFailed on a timeout."""
        key = self.new_key()

        def attempt() -> bool:
            client = session.client(session.pick_server())
            try:
                client.call(sql.CreateDatabaseRequest(name=self.name, if_absent=True), TIMEOUT_S)
                self.execute(session, client, layout, key=key)
            except RpcFailed:
                return False
            return True

        if not session.retry_until(attempt, within_s=SETUP_TIMEOUT_S):
            raise RpcFailed("UNAVAILABLE", "no database before the start")

    def new_key(self) -> str:
        """Return a new idempotency key."""
        return f"{self._newest}:{next(self._serials)}"

    def execute(
        self,
        session: Session,
        client: EtcdClient,
        statements: Sequence[sql.Statement],
        *,
        key: str = "",
        expected_version: int = 0,
    ) -> list[Rows]:
        """Run statements in one request and return the rows of each.

        Raises StatementRefused or RpcFailed.
        """
        request = sql.ExecuteRequest(
            database=self.name, statements=statements, idempotency_key=key, expected_version=expected_version
        )

        def send(member: EtcdClient) -> Any:
            return member.call(request, TIMEOUT_S)

        response = _retry_until_known(session, client, send) if key else send(client)
        _raise_on_error(response)
        self._newest = max(self._newest, response.version)
        return [_rows(result.rows) for result in response.results]

    def query(self, client: EtcdClient, statement: sql.Statement, **consistency: int) -> tuple[Rows, int]:
        """Return the rows and the database version at which they were read.

        ``consistency`` holds fields of QueryRequest. Raises StatementRefused or RpcFailed.
        """
        request = sql.QueryRequest(database=self.name, statement=statement, **consistency)
        chunks = client.query(request, TIMEOUT_S)
        for chunk in chunks:
            _raise_on_error(chunk)
        return [row for chunk in chunks for row in _rows(chunk.rows)], chunks[0].version

    def transact(self, session: Session, client: EtcdClient, work: Callable[[Run], T], *, key: str = "") -> T:
        """Run ``work`` in an interactive transaction, commit, and return its result.

        Raises Aborted if nothing took effect, and RpcFailed if the outcome is unknown.
        """
        begin = sql.TransactRequest.Begin(database=self.name, timeout_ms=LOCK_WAIT_MS, idempotency_key=key)
        first = sql.TransactRequest(begin=begin)
        first.begin.pipelined = session.random.random() < PIPELINED_SHARE  # never for a lookup
        with client.transact(TRANSACTION_S) as stream:

            def run(text: str, *parameters: Any) -> Rows:
                request = sql.TransactRequest(execute=statement(text, *parameters))
                return _rows(_exchange(stream, request).result.rows)

            try:
                _raise_on_error(_exchange(stream, first))
                done = work(run)
            except RpcFailed as error:
                raise Aborted(f"lost before its commit: {error}") from error
            if key:
                response = _retry_until_known(session, client, _Commit(stream, begin))
            else:
                response = _exchange(stream, COMMIT, refusals=True)
        _raise_on_error(response)
        self._newest = max(self._newest, response.version)
        return done


class _Commit:
    """A callable that commits on its first call, and looks up the outcome on later calls."""

    def __init__(self, stream: Stream, begin: sql.TransactRequest.Begin) -> None:
        self._stream: Stream | None = stream
        self._begin = sql.TransactRequest(begin=begin)

    def __call__(self, client: EtcdClient) -> Any:
        stream, self._stream = self._stream, None
        if stream is not None:
            return _exchange(stream, COMMIT, refusals=True)
        with client.transact(TRANSACTION_S) as again:
            response = _exchange(again, self._begin, refusals=True)
        if response.open:
            raise Aborted("lost while it was committed: its key is not known")
        return response


def statement(text: str, *parameters: Any) -> sql.Statement:
    """Return a statement with integer and text parameters."""
    values = [sql.Value(integer=value) if isinstance(value, int) else sql.Value(text=value) for value in parameters]
    return sql.Statement(sql=text, parameters=[sql.Parameters(positional=values)])


def _retry_until_known(session: Session, client: EtcdClient, send: Callable[[EtcdClient], Any]) -> Any:
    """Retry a request on random members until its outcome is known. Raises RpcFailed.

    Once an earlier attempt may be in flight, an SQLite error decides nothing. The exception is a
    version conflict, because an outdated version never becomes current again.
    """
    deadline_s = time.monotonic() + RETRY_TIMEOUT_S
    discards_response = session.random.random() < DISCARDED_RESPONSE_SHARE
    unknown: RpcFailed | None = None
    while True:
        try:
            response = send(client)
            refused = response.HasField("error")
            final = not refused or response.error.name == VERSION_CONFLICT
            if final if unknown is not None else refused or not discards_response:
                return response
            unknown = unknown or RpcFailed("UNKNOWN", "the response was discarded")
        except RpcFailed as error:
            if unknown is None and classify(error) == FAIL:
                raise
            unknown = unknown or error
        if time.monotonic() > deadline_s:
            raise unknown
        session.stopping.wait(RECONNECT_DELAY_S)
        client = session.client(session.pick_server())


def _exchange(stream: Stream, request: sql.TransactRequest, *, refusals: bool = False) -> Any:
    """Send one request of a transaction and return the response.

    Raises RpcFailed. Raises StatementRefused for an SQLite error, unless ``refusals`` is set.
    """
    stream.send(request)
    response = next(stream, None)
    if response is None:
        raise RpcFailed("UNAVAILABLE", "the server ended the stream")
    if not refusals:
        _raise_on_error(response)
    return response


def _raise_on_error(response: Any) -> None:
    if response.HasField("error"):
        raise StatementRefused(response.error)


def _rows(rows: Sequence[sql.Row]) -> Rows:
    return [[to_python(value) for value in row.values] for row in rows]


def to_python(value: sql.Value) -> Any:
    """Convert a protobuf value to a Python value."""
    kind = value.WhichOneof("kind")
    return None if kind is None else getattr(value, kind)
