"""Write requests on the leader, from their admission to their response.

A request is a promise, and needs a task only if it must be submitted more than once. Concurrent
requests of one caller share the monitoring of that caller's permissions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from dqlite_py.errors import RequestTooLarge
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.grants import PermissionRevocationMonitor
from dqlite_py.etcd.auth.refusals import PermissionDenied
from dqlite_py.etcd.auth.state import AuthState, Caller
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.loop.tenants import Tenant
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.sqlite.statement_errors import SQLITE_FULL, SQLITE_MISUSE, SQLITE_TOOBIG, StatementError
from dqlite_py.sql.engine import change_log
from dqlite_py.sql.service import idempotency, values
from dqlite_py.sql.service.access import may_read, monitor_write_permission, require_write_permission
from dqlite_py.sql.service.admission import AdmissionTicket, ResultMemory, SqlAdmission
from dqlite_py.sql.service.client_liveness import PollWhileWaiting
from dqlite_py.sql.service.limits import CpuDeadline, SqlTimeLimits, busy_timeout_s
from dqlite_py.sql.service.machine import TRANSACTION_TOO_LARGE_MESSAGE, SqlCommand, SqlOutcome, whole_request_error
from dqlite_py.sql.service.vacuum import is_vacuum, vacuum_in_steps
from dqlite_py.sql.service.writer_shares import Postponed, WriterFairness

_CallerKey: TypeAlias = tuple[Caller | None, str, bool]  # with the database, and whether the caller may read it


@dataclass(eq=False, slots=True)
class _CallerWrites:
    """The requests of one caller that are in flight on one database. A revocation stops all of them."""

    key: _CallerKey
    tenant_name: str
    grant: PermissionRevocationMonitor
    deadlines: set[CpuDeadline]


@dataclass(eq=False, slots=True)
class _Write:
    """An admitted request, and everything that it holds until it ends."""

    command: SqlCommand
    name: tuple[str, str]  # the database and the idempotency key
    size_bytes: int
    busy_deadline_s: float
    ticket: AdmissionTicket
    group: _CallerWrites
    claim: ExitStack | None = None  # its place among the users who share the writer
    attempt: Promise[SqlOutcome] | asyncio.Task[SqlOutcome] | None = None


class _Response(Promise[pb.ExecuteResponse]):
    """The response to a write, whose memory stays charged until it is read or cancelled."""

    memory: ResultMemory | None = None
    abandon: Callable[[], None] | None = None  # set while the request is in flight

    def result(self) -> pb.ExecuteResponse:
        if self.memory is not None:
            self.memory.close()
        return super().result()

    def set_exception(self, error: BaseException) -> None:
        if self.memory is not None:
            self.memory.close()
        super().set_exception(error)

    def cancel(self) -> bool:
        abandon, self.abandon = self.abandon, None
        if self.memory is not None:
            self.memory.close()
        was_pending = super().cancel()
        if abandon is not None:
            abandon()
        return was_pending


@dataclass(eq=False)
class LeaderWrites:
    """The Execute requests that this member runs as the leader. Event loop only."""

    replica: Replica
    auth_cache: AuthCache
    admission: SqlAdmission
    shares: WriterFairness
    liveness_poller: PollWhileWaiting
    limits: SqlTimeLimits
    now_s: Callable[[], float]
    _groups: dict[_CallerKey, _CallerWrites] = field(default_factory=dict)
    # By database and idempotency key. A retry is queued behind the original request.
    _running: dict[tuple[str, str], dict[CpuDeadline, None]] = field(default_factory=dict)

    def submit(
        self, request: pb.ExecuteRequest, caller: Caller | None, state: AuthState
    ) -> Promise[pb.ExecuteResponse]:
        """Authorize a request against the committed ``state``, and queue it.

        The promise resolves after the commit. The caller must read its result, or cancel it, which
        interrupts the request. A statement's error is part of the response. Other errors fail the
        promise: those of ``SqlService.execute``, and NotLeader.
        """
        response = _Response()
        try:
            write = self._admit(request, caller, state)
        except Exception as error:
            _fail(response, error)
            return response
        response.memory, response.abandon = write.command.memory, partial(self._abandon, write)
        try:
            attempt = self._enqueue(write)
        except Exception as error:
            attempt = Promise()
            attempt.set_exception(error)
        write.attempt = attempt
        attempt.add_done_callback(partial(self._on_first_attempt, write, response))
        return response

    def interrupt(self, database: str, key: str) -> None:
        """Interrupt the oldest request with this idempotency key, if any."""
        if key and (running := self._running.get((database, key))):
            next(iter(running)).stopped = True

    def interrupt_all(self, database: str) -> None:
        """Interrupt every request of a database that is being dropped."""
        for (name, _), running in self._running.items():
            if name == database:
                _stop_all(running)

    def _admit(self, request: pb.ExecuteRequest, caller: Caller | None, state: AuthState) -> _Write:
        database, size_bytes, sees_rows, user = request.database, request.ByteSize(), True, ""
        if state.enabled:
            require_write_permission(state, caller, database)
            sees_rows, user = may_read(state, caller, database), idempotency.owner_name_for_records(state, caller)
        change_log_bytes = _requested_change_log_bytes(request.statements)
        ticket = self.admission.admit(caller, database, size_bytes)  # no later step may raise
        tenant, key = ticket.tenant, (caller, database, sees_rows)
        group = self._groups.get(key)
        if group is None or group.grant.is_revoked:
            group = self._groups[key] = self._open_group(key, tenant)
        deadline = CpuDeadline(request.timeout_ms, self.limits.write_cpu_s, tenant=group.tenant_name)
        group.deadlines.add(deadline)
        name = database, request.idempotency_key
        self._running.setdefault(name, {})[deadline] = None
        memory = self.admission.result_memory_counter(tenant)
        command = SqlCommand(request, deadline, sees_rows, change_log_bytes, user, memory)
        write = _Write(command, name, size_bytes, self.now_s() + busy_timeout_s(request.connection), ticket, group)
        if tenant.user:
            write.claim = ExitStack()
            command.writer_claim = write.claim.enter_context(self.shares.register_write_request(tenant))
        return write

    def _open_group(self, key: _CallerKey, tenant: Tenant) -> _CallerWrites:
        deadlines: set[CpuDeadline] = set()
        grant = monitor_write_permission(self.auth_cache, key[0], tenant.database, partial(_stop_all, deadlines))
        self.liveness_poller.add_waiter()
        return _CallerWrites(key, tenant.name, grant, deadlines)

    def _release(self, write: _Write) -> None:
        deadline, group = write.command.cpu_deadline, write.group
        deadline.stopped = True  # the request may have been cancelled, or have timed out
        write.ticket.close()
        if write.claim is not None:
            write.claim.close()
        running = self._running[write.name]
        del running[deadline]
        if not running:
            del self._running[write.name]
        group.deadlines.remove(deadline)
        if not group.deadlines:
            if self._groups.get(group.key) is group:
                del self._groups[group.key]
            group.grant.close()
            self.liveness_poller.remove_waiter()

    def _abandon(self, write: _Write) -> None:
        """Stop only this attempt. Attempts arrive in any order, so the client may wait for another with its key."""
        assert write.attempt is not None
        write.attempt.cancel()
        self._release(write)

    def _enqueue(self, write: _Write) -> Promise[SqlOutcome]:
        left_s = write.busy_deadline_s - self.now_s()
        return self.replica.databases.submit(write.name[0], write.command, write.size_bytes, left_s)

    def _on_first_attempt(self, write: _Write, response: _Response, attempt: Promise[SqlOutcome]) -> None:
        attempt.flush_callbacks, error = response.flush_callbacks, attempt.error
        if error is not None and (isinstance(error, Postponed) or _is_vacuum_without_space(write, error)):
            write.attempt = task = asyncio.get_running_loop().create_task(self._resubmit(write, error))
            task.add_done_callback(partial(self._on_resubmitted, write, response))
        else:
            self._finish(write, response, error or attempt.result())

    async def _resubmit(self, write: _Write, refusal: BaseException) -> SqlOutcome:
        """Run a request that had to let another user go first, or a VACUUM that needs smaller steps."""
        try:
            while isinstance(refusal, Postponed):
                with suppress(Postponed):
                    return await self._enqueue(write)
        except StatementError as error:
            if not _is_vacuum_without_space(write, error):
                raise
        wait_s = busy_timeout_s(write.command.request.connection)
        submit = partial(
            self.replica.databases.submit, write.name[0], size_bytes=write.size_bytes, busy_timeout_s=wait_s
        )
        return await vacuum_in_steps(submit, write.command)

    def _on_resubmitted(self, write: _Write, response: _Response, task: asyncio.Task[SqlOutcome]) -> None:
        self._finish(
            write, response, asyncio.CancelledError() if task.cancelled() else task.exception() or task.result()
        )

    def _finish(self, write: _Write, response: _Response, outcome: SqlOutcome | BaseException) -> None:
        if response.abandon is None:  # it was cancelled
            return
        response.abandon = None
        if write.group.grant.is_revoked and isinstance(outcome, StatementError):
            outcome = PermissionDenied()  # instead of the interrupt that the revocation caused
        try:
            self._release(write)
            if isinstance(outcome, SqlOutcome):
                response.set_result(outcome.response)
            else:
                _fail(response, outcome)
        except Exception as failure:  # such as that of a liveness poll; it must not reach the write pipeline
            response.set_exception(failure)


def refusal_response(error: StatementError | RequestTooLarge) -> pb.ExecuteResponse:
    """Return the response to a write that has failed without effect."""
    if not isinstance(error, StatementError):
        error = whole_request_error(SQLITE_TOOBIG, TRANSACTION_TOO_LARGE_MESSAGE)
    return pb.ExecuteResponse(error=values.encode_error(error))


def _fail(response: _Response, error: BaseException) -> None:
    if isinstance(error, StatementError | RequestTooLarge):
        response.set_result(refusal_response(error))
    else:
        response.set_exception(error)


def _stop_all(deadlines: Iterable[CpuDeadline]) -> None:
    for deadline in deadlines:
        deadline.stopped = True


def _is_vacuum_without_space(write: _Write, error: BaseException) -> bool:
    return isinstance(error, StatementError) and error.code == SQLITE_FULL and is_vacuum(write.command.request)


def _requested_change_log_bytes(statements: Sequence[pb.Statement]) -> int | None:
    """Return how much history a request ``PRAGMA change_log = SIZE`` retains; None for any other request."""
    if len(statements) != 1:
        return None
    try:
        return change_log.parse_retention_pragma(statements[0].sql)
    except ValueError as error:
        raise whole_request_error(SQLITE_MISUSE, str(error)) from None
