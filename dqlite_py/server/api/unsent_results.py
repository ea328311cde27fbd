"""The memory of SQL results that an HTTP API has received from a handler and not yet sent to its client.

gRPC needs no such account: it serializes a response at once, and the HTTP/2 server bounds unsent bytes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from dqlite_py.errors import TooManyRequests
from dqlite_py.lib.loop.tenants import Tenant
from dqlite_py.lib.sqltext import DML_VERBS, analyze
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_TOOBIG
from dqlite_py.sql.service import values
from dqlite_py.sql.service.admission import SMALL_RESULT_BYTES, ResultMemory, SqlAdmission
from dqlite_py.sql.service.machine import MAX_RESULT_BYTES
from dqlite_py.sql.service.transactions import rolled_back_response

MAX_TRANSACTION_RESULTS_BYTES: Final = 32 << 20
MAX_TRANSACTION_WAIT_S: Final = 1.0  # for memory; the transaction holds the write lock meanwhile
_DECODED_TEXT_FACTOR: Final = 4  # Python may need this many bytes for each character
_ROWLESS_VERBS: Final = DML_VERBS | {"CREATE", "ALTER", "DROP"}
_TOO_LARGE: Final = (
    f"its results exceed {MAX_TRANSACTION_RESULTS_BYTES >> 20} MiB. Nothing was committed: select fewer rows"
)
_NO_MEMORY: Final = "other clients have not yet read their large results. Nothing was committed: retry"


class UnsentResults:
    """One client's account, which the SQL handlers find in ``CallContext.unsent_results``. Event loop only.

    The owner must send or discard the results of each call before it makes the next one. Only those of
    a transaction accumulate, until ``release`` is called. The owner must ``close`` the account.
    """

    __slots__ = ("_is_closed", "_memory")

    def __init__(self) -> None:
        self._memory: ResultMemory | None = None  # small results never need one
        self._is_closed = False

    @property
    def held_bytes(self) -> int:
        """The size of the results that are charged now."""
        return 0 if self._memory is None else self._memory.held_bytes

    def release(self, kept_bytes: int = 0) -> None:
        """Release the memory of all results, except for ``kept_bytes``."""
        if self._memory is not None:
            self._memory.release(self._memory.held_bytes - kept_bytes)

    def close(self) -> None:
        """Release all memory, and charge nothing more, even for a call that is still running."""
        self._is_closed = True
        if self._memory is not None:
            self._memory.close()

    def hand_over(self) -> UnsentResults:
        """Move the charged results to a new account, and return it."""
        successor = UnsentResults()
        successor._memory, self._memory = self._memory, None
        return successor

    def _counter(self, admission: SqlAdmission, tenant: Tenant) -> ResultMemory:
        self._memory = self._memory or admission.result_memory_counter(tenant)
        if self._is_closed:
            self._memory.close()
        return self._memory

    def read(
        self, admission: SqlAdmission, tenant: Tenant, run: Callable[[], Awaitable[pb.QueryResponse]]
    ) -> Awaitable[pb.QueryResponse]:
        """Run a Read call and charge its response. If no memory is free, wait and run it again."""
        return self._counter(admission, tenant).hold(run, pb.QueryResponse.ByteSize)

    def add_columns(self, admission: SqlAdmission, tenant: Tenant, first: pb.QueryResponse) -> None:
        """Charge the columns of a streamed result, whose rows have their own quota. Raises TooManyRequests."""
        size_bytes = _DECODED_TEXT_FACTOR * sum([column.ByteSize() for column in first.columns])
        if not self._counter(admission, tenant).try_cover(size_bytes):
            raise TooManyRequests

    async def write(
        self,
        admission: SqlAdmission,
        tenant: Tenant,
        request: pb.ExecuteRequest,
        run: Callable[[], Awaitable[pb.ExecuteResponse]],
    ) -> pb.ExecuteResponse:
        """Run an Execute call and charge its response, which is never refused, because it may have committed.

        Instead, a write that may have a large response waits beforehand while its tenant has no memory.
        """
        self.release()
        must_wait = not admission.result_quota.is_available_to(tenant) and _may_return_much(request)
        while True:
            if must_wait:
                await self._counter(admission, tenant).reserve(MAX_RESULT_BYTES)
                self.release()
            try:
                response = await run()
            except TooManyRequests:  # the write had no effect
                must_wait = not admission.result_quota.is_available_to(tenant)
                if not must_wait:
                    raise
                continue
            if response.ByteSize() > SMALL_RESULT_BYTES:
                self._counter(admission, tenant).try_reserve(values.memory_bytes(response), force=True)
            return response

    async def add_step(
        self, admission: SqlAdmission, tenant: Tenant, response: pb.TransactResponse
    ) -> pb.TransactResponse:
        """Charge a response of an open transaction, and return it.

        If that fails, return an error that is not ``open``. The caller must then roll the transaction back.
        """
        results = response.results or [response.result]
        if not (response.HasField("error") or any(result.columns for result in results)):
            return response  # counters take less memory than their statements
        size_bytes = values.memory_bytes(response)
        if self.held_bytes + size_bytes > MAX_TRANSACTION_RESULTS_BYTES:
            return rolled_back_response(_TOO_LARGE, SQLITE_TOOBIG)
        memory = self._counter(admission, tenant)
        try:
            if not memory.try_reserve(size_bytes):
                async with asyncio.timeout(MAX_TRANSACTION_WAIT_S):
                    await memory.reserve(size_bytes)
        except TimeoutError:
            return rolled_back_response(_NO_MEMORY)
        return response


def _may_return_much(request: pb.ExecuteRequest) -> bool:
    """Return whether the response can have rows, or an error for each statement."""
    texts = (statement.sql for statement in request.statements)
    return request.each or any(
        analyze(sql).first_word not in _ROWLESS_VERBS or "returning" in sql.lower() for sql in texts
    )
