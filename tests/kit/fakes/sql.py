"""A fake of the service ``dqlite.v1.SQL``: an in-process grpcio server over plain SQLite.

It responds like the real service, within milliseconds, and fails on demand: ``fail_next`` makes a
call fail before or after it takes effect, which is hard to arrange with real servers.
"""

from __future__ import annotations

import hashlib
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

import apsw
import grpc

from dqlite_py.errors import DatabaseExists, DatabaseNotFound, DqliteError
from dqlite_py.lib.http.grpc.service import REASON_TRAILER
from dqlite_py.pb import rpc_pb2, sql_pb2
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.server.api.error_codes import REASON_BY_ERROR, STATUS_BY_ERROR, grpc_status_of
from dqlite_py.sql.service import values
from tests.kit.fakes.sql_database import FakeDatabase

TRANSACTION_MAX_S = 5.0
THREADS = 24
BACKUP_CHUNK_BYTES = 64 * 1024
_REASON_BY_TEXT = {STATUS_BY_ERROR[kind][1]: sql_pb2.Reason.Name(reason) for kind, reason in REASON_BY_ERROR.items()}


@dataclass(frozen=True)
class Fault:
    """The error for the next call of ``method``; with ``done``, after taking effect."""

    method: str
    code: grpc.StatusCode
    detail: str
    done: bool


class FakeSql:
    """The fake SQL server, as a context manager. It listens on ``address``."""

    def __init__(self, users: dict[str, str] | None = None) -> None:
        self.users = users or {}
        self.tokens: set[str] = set()
        self.calls: list[str] = []
        self.queries: list[sql_pb2.QueryRequest] = []
        self.faults: deque[Fault] = deque()
        self.transaction_max_s = TRANSACTION_MAX_S
        self._databases: dict[str, FakeDatabase] = {}
        self._quotas_bytes: dict[str, int] = {}
        self._scratch = tempfile.TemporaryDirectory(prefix="fake-sql-")
        self._server = grpc.server(ThreadPoolExecutor(THREADS))
        self._server.add_generic_rpc_handlers(
            (
                grpc.method_handlers_generic_handler("dqlite.v1.SQL", self._handlers()),
                grpc.method_handlers_generic_handler(
                    "etcdserverpb.Auth",
                    {
                        "Authenticate": grpc.unary_unary_rpc_method_handler(
                            self._authenticate,
                            rpc_pb2.AuthenticateRequest.FromString,
                            rpc_pb2.AuthenticateResponse.SerializeToString,
                        )
                    },
                ),
            )
        )
        port = self._server.add_insecure_port("127.0.0.1:0")
        self.address = f"127.0.0.1:{port}"

    def _handlers(self) -> dict[str, grpc.RpcMethodHandler]:
        unary, streamed = grpc.unary_unary_rpc_method_handler, grpc.unary_stream_rpc_method_handler
        kinds = {
            "Execute": (unary, self._execute),
            "Query": (streamed, self._query),
            "Read": (unary, self._read),
            "Snapshot": (grpc.stream_stream_rpc_method_handler, _refer_to_leader),
            "Transact": (grpc.stream_stream_rpc_method_handler, self._transact),
            "CreateDatabase": (unary, self._create),
            "SetQuota": (unary, self._set_quota),
            "DropDatabase": (unary, self._drop),
            "ListDatabases": (unary, self._list),
            "Backup": (streamed, self._backup),
            "Restore": (grpc.stream_stream_rpc_method_handler, self._restore),
        }
        return {
            name: kind(
                self._admitted(name, function),
                getattr(sql_pb2, f"{message}Request").FromString,
                getattr(sql_pb2, f"{message}Response").SerializeToString,
            )
            for name, (kind, function) in kinds.items()
            for message in ("Query" if name in {"Read", "Snapshot"} else name,)
        }

    def __enter__(self) -> FakeSql:
        self._server.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.stop(0.2).wait()
        self.forget()
        self._scratch.cleanup()

    def forget(self) -> None:
        """Close and drop all databases."""
        while self._databases:
            self._databases.popitem()[1].close()

    def url(self, database: str = "app", more: str = "create=true") -> str:
        return f"dqlite://{self.address}/{database}?{more}"

    def fail_next(
        self,
        method: str,
        *,
        done: bool = False,
        code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE,
        detail: str = "etcdserver: request timed out, possibly due to previous leader failure",
    ) -> None:
        self.faults.append(Fault(method, code, detail, done))

    def _admitted(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a handler to record the call, check its token, and inject the pending fault."""

        def before(request: Any, context: grpc.ServicerContext) -> Any:
            self.calls.append(name)
            if self.users and dict(context.invocation_metadata()).get("token") not in self.tokens:
                _abort(context, grpc.StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token")
            self._fail(name, context, done=False)
            result = function(request, context)
            if name in {"Execute", "CreateDatabase", "DropDatabase"}:
                self._fail(name, context, done=True)
            return result

        return before

    def _fail(self, name: str, context: grpc.ServicerContext, *, done: bool) -> None:
        if self.faults and (self.faults[0].method, self.faults[0].done) == (name, done):
            fault = self.faults.popleft()
            _abort(context, fault.code, fault.detail)

    def _authenticate(
        self, request: rpc_pb2.AuthenticateRequest, context: grpc.ServicerContext
    ) -> rpc_pb2.AuthenticateResponse:
        if not self.users:
            _abort(context, grpc.StatusCode.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
        if self.users.get(request.name) != request.password:
            _abort(
                context,
                grpc.StatusCode.INVALID_ARGUMENT,
                "etcdserver: authentication failed, invalid user ID or password",
            )
        token = f"{request.name}.{len(self.calls)}.{len(self.tokens)}"
        self.tokens.add(token)
        return rpc_pb2.AuthenticateResponse(token=token)

    def _database(self, name: str, context: grpc.ServicerContext) -> FakeDatabase:
        if name not in self._databases:
            self._refuse(DatabaseNotFound(), context)
        return self._databases[name]

    def _execute(self, request: sql_pb2.ExecuteRequest, context: grpc.ServicerContext) -> sql_pb2.ExecuteResponse:
        database = self._database(request.database, context)
        with database.writer:
            try:
                return database.execute(request)
            except StatementError as error:
                return sql_pb2.ExecuteResponse(error=values.encode_error(error))
            except DqliteError as error:
                return self._refuse(error, context)

    def _refuse(self, error: DqliteError, context: grpc.ServicerContext) -> Any:
        """End the call as the real server does."""
        code, text = grpc_status_of(error)
        _abort(context, grpc.StatusCode[code.name], text)

    def _query(self, request: sql_pb2.QueryRequest, context: grpc.ServicerContext) -> Iterator[sql_pb2.QueryResponse]:
        self.queries.append(request)
        for chunk in self._database(request.database, context).query(request):
            yield chunk
            self._fail("Query", context, done=True)

    def _read(self, request: sql_pb2.QueryRequest, context: grpc.ServicerContext) -> sql_pb2.QueryResponse:
        self.queries.append(request)
        first, *others = self._database(request.database, context).query(request)
        return sql_pb2.QueryResponse(unfinished=True) if others else first

    def _transact(
        self, requests: Iterator[sql_pb2.TransactRequest], context: grpc.ServicerContext
    ) -> Iterator[sql_pb2.TransactResponse]:
        arrived: SimpleQueue[sql_pb2.TransactRequest | None] = SimpleQueue()

        def pump() -> None:
            with suppress(grpc.RpcError):  # the client has gone
                for request in requests:
                    arrived.put(request)
            arrived.put(None)

        threading.Thread(target=pump, daemon=True).start()
        first = arrived.get()
        if first is None:
            return
        database = self._database(first.begin.database, context)
        with database.writer:
            is_late = yield from self._hold(database, first, arrived, context)
        if is_late and (request := arrived.get()) is not None:
            ended = sql_pb2.StatementError(code=apsw.SQLITE_ABORT_ROLLBACK, message="the transaction was rolled back")
            yield sql_pb2.TransactResponse(error=ended, sequence=request.sequence)

    def _hold(
        self,
        database: FakeDatabase,
        first: sql_pb2.TransactRequest,
        arrived: SimpleQueue[sql_pb2.TransactRequest | None],
        context: grpc.ServicerContext,
    ) -> Generator[sql_pb2.TransactResponse, None, bool]:
        """Serve a transaction's requests until it ends; return whether it timed out."""
        begin = first.begin
        database.begin(begin)
        try:
            is_known = database.is_known(begin.idempotency_key)
            yield sql_pb2.TransactResponse(version=database.version, open=not is_known, sequence=first.sequence)
            while database.open and not is_known:
                request = arrived.get(timeout=self.transaction_max_s)
                if request is None:
                    break
                what = request.WhichOneof("request")
                self._fail(f"Transact.{what}", context, done=False)
                response = _answer(database, begin.idempotency_key, request)
                self._fail(f"Transact.{what}", context, done=True)
                yield response
        except Empty:
            return True
        except DqliteError as error:
            self._refuse(error, context)
        finally:
            database.rollback()
        return False

    def _create(
        self, request: sql_pb2.CreateDatabaseRequest, context: grpc.ServicerContext
    ) -> sql_pb2.CreateDatabaseResponse:
        if request.name not in self._databases:
            path = Path(self._scratch.name) / f"{len(self.calls)}-{request.name}.sqlite"
            self._databases[request.name] = FakeDatabase(path)
        elif not request.if_absent:
            self._refuse(DatabaseExists(), context)
        return sql_pb2.CreateDatabaseResponse()

    def _set_quota(self, request: sql_pb2.SetQuotaRequest, context: grpc.ServicerContext) -> sql_pb2.SetQuotaResponse:
        self._database(request.name, context)
        self._quotas_bytes[request.name] = request.quota_bytes
        return sql_pb2.SetQuotaResponse()

    def _drop(
        self, request: sql_pb2.DropDatabaseRequest, context: grpc.ServicerContext
    ) -> sql_pb2.DropDatabaseResponse:
        if request.name in self._databases or not request.if_exists:
            self._database(request.name, context).close()
            del self._databases[request.name]
        return sql_pb2.DropDatabaseResponse()

    def _list(
        self, request: sql_pb2.ListDatabasesRequest, context: grpc.ServicerContext
    ) -> sql_pb2.ListDatabasesResponse:
        del request, context
        return sql_pb2.ListDatabasesResponse(
            databases=[
                sql_pb2.Database(
                    name=name,
                    size_bytes=database.path.stat().st_size,
                    quota_bytes=self._quotas_bytes.get(name, 0),
                    version=database.version,
                )
                for name, database in sorted(self._databases.items())
            ]
        )

    def _backup(
        self, request: sql_pb2.BackupRequest, context: grpc.ServicerContext
    ) -> Iterator[sql_pb2.BackupResponse]:
        content = self._database(request.database, context).content()
        for start in range(0, len(content), BACKUP_CHUNK_BYTES):
            yield sql_pb2.BackupResponse(data=content[start : start + BACKUP_CHUNK_BYTES])
        yield sql_pb2.BackupResponse(sha256=hashlib.sha256(content).digest())

    def _restore(
        self, requests: Iterator[sql_pb2.RestoreRequest], context: grpc.ServicerContext
    ) -> Iterator[sql_pb2.RestoreResponse]:
        begin, content = next(requests).begin, b""
        database = self._database(begin.database, context)
        yield sql_pb2.RestoreResponse()
        for request in requests:
            if request.HasField("commit"):
                response = database.restore(content, begin.idempotency_key)
                self._fail("Restore", context, done=True)
                yield response
                return
            content += request.data
            yield sql_pb2.RestoreResponse(received_bytes=len(content))


def _abort(context: grpc.ServicerContext, code: grpc.StatusCode, text: str) -> None:
    """End a call with a status, and with the reason that the real server sends with this text."""
    if text in _REASON_BY_TEXT:
        context.set_trailing_metadata([(REASON_TRAILER.decode(), _REASON_BY_TEXT[text])])
    context.abort(code, text)


def _refer_to_leader(
    requests: Iterator[sql_pb2.QueryRequest], _context: grpc.ServicerContext
) -> Iterator[sql_pb2.QueryResponse]:
    """The fake has no snapshots, so it responds like a server on which only a transaction can run the query."""
    return (sql_pb2.QueryResponse(unfinished=True) for _ in requests)


def _answer(database: FakeDatabase, key: str, request: sql_pb2.TransactRequest) -> sql_pb2.TransactResponse:
    response = sql_pb2.TransactResponse(sequence=request.sequence)
    try:
        if request.HasField("commit"):
            database.end()
            database.remember(key)
            database.commit()
            response.version = database.version
        elif request.HasField("rollback"):
            database.rollback()
        elif request.HasField("batch"):
            state = request.connection
            for statement in request.batch.statements:
                single = sql_pb2.TransactRequest(execute=statement, connection=state)
                response.results.append(database.step(single))
                state = None
        else:
            response.result.CopyFrom(database.step(request))
    except StatementError as error:
        response.error.CopyFrom(values.encode_error(error))
        if request.HasField("commit"):
            database.rollback()
    response.open = database.open
    return response
