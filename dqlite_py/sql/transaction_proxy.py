"""The client's end of an interactive transaction, on the member that the client is connected to."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import msgpack

from dqlite_py.auth.refusals import PermissionDenied
from dqlite_py.auth.state import Caller
from dqlite_py.errors import (
    DqliteError,
    OutcomeUnknown,
    PeerUnreachable,
)
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.replica import Replica
from dqlite_py.sql import values
from dqlite_py.sql.access import (
    INDEX_BYTES,
    own_write_applied,
)
from dqlite_py.sql.admission import Admission, mark_connection
from dqlite_py.sql.clients import Clients
from dqlite_py.sql.keyspace import KEYSPACE
from dqlite_py.sql.machine import (
    refusal,
)
from dqlite_py.sql.older_leaders import OlderLeader, call_as_connection
from dqlite_py.sql.transactions import BEGIN, STEP, ended
from dqlite_py.sqlite.statements import (
    MISUSE,
    StatementError,
)

_GIVE_UP_S: Final = 1.0
_ROLLBACK: Final = pb.TransactRequest(rollback=pb.TransactRequest.Rollback())


class Conversation:
    """A proxy that forwards the requests of one client's transaction to the leader that holds it.

    Event loop only.
    """

    def __init__(
        self,
        replica: Replica,
        clients: Clients,
        admission: Admission,
        *,
        timeout_s: float,
        statements_s: float,
    ) -> None:
        """A call may take ``timeout_s``, plus ``statements_s`` if it runs statements."""
        self._replica = replica
        self._clients = clients
        self._admission = admission
        self._timeout_s = timeout_s
        self._statements_s = statements_s
        self._leader_id = 0
        self._number = clients.number()
        self._open = False
        self._older: OlderLeader | None = None  # set if the leader runs the first release

    @property
    def open(self) -> bool:
        """Whether the transaction has begun and accepts further requests."""
        return self._open

    def _set_open(self, value: bool) -> None:
        self._open = value
        self._clients.set_present(self._number, value)

    async def begin(
        self, request: pb.TransactRequest, caller: Caller | None
    ) -> pb.TransactResponse:
        """Begin the transaction on the leader.

        Raises DatabaseNotFound, InvalidKey, KeyForgotten, an AuthRefusal or OutcomeUnknown.
        """
        if not request.HasField("begin"):
            error = refusal(MISUSE, "a transaction starts with begin")
            return pb.TransactResponse(error=values.statement_error(error))
        if request.begin.database == KEYSPACE:
            error = refusal(MISUSE, "etcd's keyspace has no transactions of SQL: use autocommit")
            return pb.TransactResponse(error=values.statement_error(error))
        payload = msgpack.packb([caller, self._number, request.begin.SerializeToString()])
        response = pb.TransactResponse()
        mark_connection(caller, request.begin.database)
        self._clients.set_present(self._number, True)
        try:
            with self._admission.admit(caller, request.begin.database, len(payload)):
                answer = await self._call_leader(request.begin, payload)
            self._leader_id, data = msgpack.unpackb(answer)
            response = pb.TransactResponse.FromString(data)
        except StatementError as error:
            response = pb.TransactResponse(error=values.statement_error(error))
        except (OutcomeUnknown, asyncio.CancelledError):
            # The transaction may still begin on the leader, and would then block other writers.
            with suppress(DqliteError):
                await self._replica.call_leader(STEP, self._packed(_ROLLBACK, None), _GIVE_UP_S)
            raise
        finally:
            self._set_open(response.open)
        return response

    async def _call_leader(self, begin: pb.TransactRequest.Begin, payload: bytes) -> bytes:
        if not begin.HasField("connection"):  # the client uses an older driver
            return await self._replica.call_leader(BEGIN, payload, self._timeout_s)
        wanted = begin.database, begin.connection
        answer, self._older = await call_as_connection(
            self._replica, BEGIN, payload, self._timeout_s, *wanted
        )
        return answer

    async def go_on(
        self, request: pb.TransactRequest, caller: Caller | None
    ) -> pb.TransactResponse:
        """Forward a request that follows ``begin``, and return the leader's response.

        Raises PermissionDenied if a revocation has rolled the transaction back. Otherwise only a
        commit raises: OutcomeUnknown, or an AuthRefusal, after which the commit may be retried.
        """
        commits = request.HasField("commit")
        if self._older is not None and request.HasField("execute"):
            try:
                news = request.connection if request.HasField("connection") else None
                self._older.check([request.execute.sql], news)
            except StatementError as error:
                return pb.TransactResponse(error=values.statement_error(error), open=True)
        try:
            answer = await self._call(request, caller, self._timeout_s + self._statements_s)
        except PeerUnreachable:
            response = ended()
        except DqliteError as error:
            if commits:
                self._set_open(not isinstance(error, OutcomeUnknown))
                raise
            await self.give_up()  # whatever became of the request, the transaction must end
            if isinstance(error, PermissionDenied):
                raise
            response = ended()
        else:
            if commits:
                index = int.from_bytes(answer[:INDEX_BYTES], "big")
                await own_write_applied(self._replica, index, self._timeout_s)
            response = pb.TransactResponse.FromString(answer[INDEX_BYTES:])
        self._set_open(response.open)
        return response

    async def give_up(self) -> None:
        """Roll back the transaction if it is open, so that other writers need not wait."""
        if self.open:
            self._set_open(False)
            with suppress(DqliteError):  # the leader ends the transaction when another writer waits
                await self._call(_ROLLBACK, None, _GIVE_UP_S)

    async def _call(
        self, request: pb.TransactRequest, caller: Caller | None, timeout_s: float
    ) -> bytes:
        payload = self._packed(request, caller)
        return await self._replica.call_member(self._leader_id, STEP, payload, timeout_s)

    def _packed(self, request: pb.TransactRequest, caller: Caller | None) -> bytes:
        packed: bytes = msgpack.packb([caller, self._number, request.SerializeToString()])
        return packed
