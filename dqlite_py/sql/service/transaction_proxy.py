"""Forwarding of an interactive transaction to the leader, from the member that its client is
connected to.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import msgpack

from dqlite_py.errors import DqliteError, OutcomeUnknown, PeerUnreachable
from dqlite_py.etcd.auth.refusals import PermissionDenied
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.sqlite.statement_errors import SQLITE_MISUSE, StatementError
from dqlite_py.sql.service import values
from dqlite_py.sql.service.access import APPLIED_INDEX_BYTES, wait_for_own_write
from dqlite_py.sql.service.admission import SqlAdmission, mark_connection_as_sql_client
from dqlite_py.sql.service.client_liveness import ClientLiveness
from dqlite_py.sql.service.keyspace import KEYSPACE_DATABASE
from dqlite_py.sql.service.machine import whole_request_error
from dqlite_py.sql.service.transactions import TRANSACTION_BEGIN_CALL, TRANSACTION_STEP_CALL, rolled_back_response

_ABORT_TIMEOUT_S: Final = 1.0
_LARGE_REPLY_BYTES: Final = 4 << 20
_HEARTBEAT_PAUSE_S: Final = 0.002  # a due heartbeat needs several iterations of the event loop
_ROLLBACK: Final = pb.TransactRequest(rollback=pb.TransactRequest.Rollback())


class TransactionProxy:
    """A proxy that forwards the requests of one client's transaction to the leader that holds it.

    Event loop only.
    """

    def __init__(
        self,
        replica: Replica,
        liveness: ClientLiveness,
        admission: SqlAdmission,
        *,
        timeout_s: float,
        statements_s: float,
    ) -> None:
        """Create a proxy that forwards one transaction's requests to the leader.

        ``timeout_s`` is the timeout of the call that begins the transaction. Later calls run
        statements, so their timeout is longer by ``statements_s``.
        """
        self._replica = replica
        self._liveness = liveness
        self._admission = admission
        self._timeout_s = timeout_s
        self._statements_s = statements_s
        self._leader_id = 0
        self._transaction_id = liveness.new_transaction_id()
        self.is_open = False  # the transaction has begun and accepts further requests

    def _set_open(self, value: bool) -> None:
        self.is_open = value
        self._liveness.set_connected(self._transaction_id, value)

    async def begin(self, request: pb.TransactRequest, caller: Caller | None) -> pb.TransactResponse:
        """Begin the transaction on the leader.

        Raises DatabaseNotFound, InvalidKey, KeyForgotten, an AuthRefusal or OutcomeUnknown.
        """
        if not request.HasField("begin"):
            error = whole_request_error(SQLITE_MISUSE, "the first request of a transaction must be `begin`")
            return pb.TransactResponse(error=values.encode_error(error))
        if request.begin.database == KEYSPACE_DATABASE:
            error = whole_request_error(
                SQLITE_MISUSE, "the database etcd does not support SQL transactions: use autocommit"
            )
            return pb.TransactResponse(error=values.encode_error(error))
        payload = msgpack.packb([caller, self._transaction_id, request.begin.SerializeToString()])
        response = pb.TransactResponse()
        mark_connection_as_sql_client(caller, request.begin.database)
        self._liveness.set_connected(self._transaction_id, True)
        try:
            with self._admission.admit(caller, request.begin.database, len(payload)):
                reply = await self._replica.call_leader(TRANSACTION_BEGIN_CALL, payload, self._timeout_s)
            self._leader_id, data = msgpack.unpackb(reply)
            response = pb.TransactResponse.FromString(data)
        except StatementError as error:
            response = pb.TransactResponse(error=values.encode_error(error))
        except (OutcomeUnknown, asyncio.CancelledError):
            # The transaction may still begin on the leader, and would then block other writers.
            with suppress(DqliteError):
                await self._replica.call_leader(TRANSACTION_STEP_CALL, self._encode(_ROLLBACK, None), _ABORT_TIMEOUT_S)
            raise
        finally:
            self._set_open(response.open)
        if not (response.open or response.HasField("error")) and self._replica.is_read_replica:
            await self._replica.read_barrier()  # the idempotency key has committed, and the client may read next
            await wait_for_own_write(self._replica, self._replica.applied_index, self._timeout_s)
        return response

    async def forward(self, request: pb.TransactRequest, caller: Caller | None) -> pb.TransactResponse:
        """Forward a statement, commit or rollback of the open transaction, and return the leader's
        response.

        Raises PermissionDenied if the transaction was rolled back because its user lost a
        permission. A commit may also raise OutcomeUnknown, or an AuthRefusal. After an AuthRefusal
        the commit may be retried. Other failures are reported in the response.
        """
        commits = request.HasField("commit")
        try:
            reply = await self._call(request, caller, self._timeout_s + self._statements_s)
        except PeerUnreachable:
            response = rolled_back_response()
        except DqliteError as error:
            if commits:
                self._set_open(not isinstance(error, OutcomeUnknown))
                raise
            await self.abort()  # whatever became of the request, the transaction must end
            if isinstance(error, PermissionDenied):
                raise
            response = rolled_back_response()
        else:
            response = await _decode_reply(reply)
            if commits:
                self._set_open(response.open)  # the wait may fail
                index = int.from_bytes(reply[:APPLIED_INDEX_BYTES], "big")
                await wait_for_own_write(self._replica, index, self._timeout_s)
        self._set_open(response.open)
        return response

    async def abort(self) -> None:
        """Roll back the transaction if it is open, so that other writers need not wait."""
        if self.is_open:
            self._set_open(False)
            with suppress(DqliteError):  # the leader ends the transaction when another writer waits
                await self._call(_ROLLBACK, None, _ABORT_TIMEOUT_S)

    async def _call(self, request: pb.TransactRequest, caller: Caller | None, timeout_s: float) -> bytes:
        payload = self._encode(request, caller)
        return await self._replica.call_member(self._leader_id, TRANSACTION_STEP_CALL, payload, timeout_s)

    def _encode(self, request: pb.TransactRequest, caller: Caller | None) -> bytes:
        packed: bytes = msgpack.packb([caller, self._transaction_id, request.SerializeToString()])
        return packed


async def _decode_reply(reply: bytes) -> pb.TransactResponse:
    """Decode the leader's reply, and let the event loop run before and after a large one.

    On the leader, the reply has just been encoded, and it is encoded again for the client. Together,
    these steps could block a busy machine's heartbeats for an election timeout.
    """
    is_large = len(reply) >= _LARGE_REPLY_BYTES
    if is_large:
        await asyncio.sleep(_HEARTBEAT_PAUSE_S)
    response = pb.TransactResponse.FromString(reply[APPLIED_INDEX_BYTES:])
    if is_large:
        await asyncio.sleep(_HEARTBEAT_PAUSE_S)
    return response
