"""The state machine that executes SQL write requests on the leader.

A request is a list of statements that take effect atomically.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import field
from typing import Any, Final

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.records import dataclass
from dqlite_py.replica.contract import Session
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.sql import keys, values
from dqlite_py.sql.admission import ResultMemory
from dqlite_py.sql.changes import Changes
from dqlite_py.sql.intent import SqlIntent
from dqlite_py.sql.limits import SqlLimits, Work
from dqlite_py.sql.writer_shares import Turn
from dqlite_py.sqlite import change_log
from dqlite_py.sqlite.connections import SQLITE_VERSION
from dqlite_py.sqlite.guard import schema_token
from dqlite_py.sqlite.renewal import is_stamped, renew, stamp
from dqlite_py.sqlite.statements import (
    BUSY_SNAPSHOT,
    FULL,
    INTERNAL,
    INTERRUPTED,
    NO_MEMORY,
    TOO_LARGE,
    StatementError,
    Statements,
)
from dqlite_py.sqlite.touched import NONE, Tables, joined

log = logging.getLogger(__name__)

RESULT_BYTES_MAX: Final = 2 << 20  # per request; gRPC clients accept 4 MiB by default
# How far a change feed may take a database past its quota. A feed of the default size fits.
FEED_ALLOWANCE_BYTES: Final = 2 * change_log.KEPT_BYTES

_NO_TURN: Final = nullcontext()
_OWN_NOTE: Final = SQLITE_VERSION.encode()
# The first limit applies if a transaction may span several log entries. The second applies if it
# must fit into one entry, which older servers can read too. See `ReplicaLimits`.
TOO_MUCH: Final = (
    f"it changes more than {ReplicaLimits().transaction_frames_bytes_max >> 20} MiB of pages, or "
    f"{ReplicaLimits().entry_frames_bytes_max >> 20} MiB while a server is missing or older: "
    "do it in parts"
)

# These errors fail the whole request, not just one statement.
_OF_ALL: Final = frozenset({FULL, INTERNAL, INTERRUPTED, NO_MEMORY, TOO_LARGE})

# The exceptions that indicate a bug in this program, as opposed to SQLite or disk errors.
DEFECTS: Final = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    RuntimeError,
    TypeError,
    ValueError,
)


@dataclass(slots=True)
class Asked:
    """A client's write request, with the context that the writer thread needs to execute it."""

    request: pb.ExecuteRequest
    work: Work = field(default_factory=lambda: Work(0, SqlLimits().statements_s))
    may_read: bool = True  # whether the client may receive rows
    kept_bytes: int | None = None  # set only for PRAGMA change_log: the size to retain
    user: str = ""  # owns the idempotency record; empty if authentication is off
    memory: ResultMemory | None = None  # the account that the result is charged to
    turn: Turn | None = None  # for fairness among users; None without auth


@dataclass(slots=True)
class Outcome:
    """The result of executing a write request, and what the request may have changed."""

    response: pb.ExecuteResponse
    writes: bool
    tables: Tables = NONE  # the tables that may have changed
    repeats: int = 0  # for a retry: the entry after which the request first ran


class SqlMachine:
    """The state machine of a user database. It implements the replica's machine protocol.

    The version of a database is twice the index of the last entry that changed it. Several requests
    share one entry, so a request that other writes followed in the same entry receives the odd
    number below. No state of the database ever has an odd version, so a client that relies on it
    learns that the database has changed since.
    """

    refuses_first = False
    remembers = False

    def __init__(self, quota_bytes: int) -> None:
        """``quota_bytes`` limits the database's size, including free pages; 0 means no limit."""
        self._quota_bytes = quota_bytes
        self._newest = 0  # the entry on which the current batch builds
        # Whether requests of the current batch may have written anything, and which tables.
        self._written: tuple[bool, Tables] = False, NONE
        self._begins = False
        self._stamped_schema: int | None = None  # token of the last schema that was stamped
        self.changes = Changes()
        self.intent = SqlIntent(has_quota=bool(quota_bytes))
        self._next_change: asyncio.Future[None] | None = None

    def is_quick(self, command: Asked) -> bool:  # noqa: ARG002 (the contract's shape)
        """Return False, because the cost of a user's statement cannot be predicted."""
        return False

    def open(self, session: Session, newest: bytes = b"") -> None:
        """Prepare the database for this leader's first write.

        Indexes are rebuilt if another version of SQLite may have filled them. Releases that write
        no entry metadata leave no version stamp in the schema and record no changes, so after one
        of them the change log starts over.
        """
        self._begins, self.intent.is_limited = True, False
        if newest != _OWN_NOTE or not is_stamped(session):
            for one in renew(session):
                log.warning(
                    "an index of another version of SQLite was dropped", extra=one._asdict()
                )
        if not newest:
            change_log.begin_anew(session)
        keys.adopt(session)
        self._stamped_schema = schema_token(session)

    def see_schema(self, session: Session) -> None:
        """Record the SQLite version in the schema if a new index may depend on that version."""
        if schema_token(session) != self._stamped_schema:
            stamp(session)
            self._stamped_schema = schema_token(session)

    def execute(self, session: Session, command: Asked) -> Outcome:
        """Run the statements of a request and return the outcome.

        Raises StatementError (also for a bug, see ``report_bug``), InvalidKey or KeyForgotten.
        Raises TooManyRequests if no memory is free for the result, or if another user must go
        first.
        """
        try:
            with command.turn or _NO_TURN:
                outcome = self._answer(session, command)
        except StatementError as error:
            raise command.work.why(error) from error
        except DEFECTS as error:
            raise defect(error) from error
        if command.memory is not None:
            command.memory.require(outcome.response.ByteSize())
        return outcome

    def _answer(self, session: Session, asked: Asked) -> Outcome:
        command, wanted = asked.request, b""
        if command.idempotency_key:
            said = pb.ExecuteRequest(statements=command.statements)
            wanted = keys.fingerprint(said.SerializeToString(deterministic=True))
            known = keys.find(session, command.idempotency_key, wanted, asked.user)
            if known is not None:
                return _repeated(*known, may_read=asked.may_read)
        self._require_unchanged(command)
        kept_bytes = asked.kept_bytes
        if kept_bytes is None:
            outcome = self._run(session, asked)
        else:
            change_log.switch(session, kept_bytes, self._newest)
            outcome = Outcome(pb.ExecuteResponse(results=[pb.Result()]), writes=True)
        if wanted:
            response_bytes = outcome.response.SerializeToString()
            if len(response_bytes) > keys.RESPONSE_BYTES_MAX:
                raise refusal(TOO_LARGE, "the result is too large to be kept under a key")
            record = command.idempotency_key, self._newest, wanted, response_bytes, asked.user
            keys.store(session, *record, tidies=not self._written[0])
            outcome.writes = True
        outcome.response.previous_version = self._version()
        written, tables = self._written
        self._written = written or outcome.writes, joined(tables, outcome.tables)
        return outcome

    def _version(self) -> int:
        """Return the version that the next request sees; odd after a write in this batch."""
        return 2 * self._newest + self._written[0]

    def _require_unchanged(self, command: pb.ExecuteRequest) -> None:
        """Raise StatementError if data that the client has read has been written since."""
        written, tables = self._written
        if command.reads:
            holds = self.changes.hold(command.reads, tables)
        else:
            version = command.expected_version
            holds = not version or (version == 2 * self._newest and not written)
        if not holds:
            raise refusal(BUSY_SNAPSHOT, "the database has changed since it was read")

    def _run(self, session: Session, asked: Asked) -> Outcome:
        command, work = asked.request, asked.work
        if work.stopped:  # interrupted, abandoned or revoked while queued
            raise refusal(INTERRUPTED, "interrupted")
        work.begin_when_asked()
        statements = Statements(
            session,
            is_late=work.is_over,
            deadline=work,
            result_bytes_max=RESULT_BYTES_MAX,
            shows_rows=asked.may_read,
            go_on=command.each,
            state=values.writing_state(command, self._version()),
            may_write=True,
        )
        before_bytes = size_bytes(session) if self._quota_bytes else 0
        response, writes = pb.ExecuteResponse(), False
        tables: Tables = NONE
        try:
            for statement in command.statements:
                self.intent.starts(session, statements, statement.sql)
                try:
                    result = statements.run(statement.sql, values.parameters(statement))
                except StatementError as error:
                    may_go_on = command.each and statements.may_go_on
                    if not may_go_on or error.code in _OF_ALL:
                        raise
                    response.refused.append(values.statement_error(error))
                    response.results.add()
                    continue
                self.intent.ended(writes=result.writes)
                response.results.append(values.result(result))
                writes |= result.writes
                tables = joined(tables, result.tables)
            if tables is None:
                self.see_schema(session)
            written = statements.end()
            if written and response.results:
                response.results[-1].total_changes += written
        finally:  # a failed request also shares its transaction with other requests
            statements.forget_settings()
        if writes and self._quota_bytes:
            feed_bytes, deletes = statements.log_bytes, self.intent.only_deletes
            require_quota(session, self._quota_bytes, before_bytes, feed_bytes, deletes=deletes)
        return Outcome(response, writes, tables)

    def mark(self) -> tuple[bool, Tables]:
        """Return what the batch has written so far, so that it can be restored after a rollback."""
        return self._written

    def restore(self, mark: tuple[bool, Tables]) -> None:
        """Forget the writes of a request that was rolled back."""
        self._written = mark

    def note(self) -> bytes:
        """Return the entry metadata: the SQLite version.

        Followers need nothing else but the pages.
        """
        return _OWN_NOTE

    def placed(self, results: Sequence[Any], index: int, own: bool) -> None:
        """Assign versions to the outcomes of a batch, and record its log index."""
        self._newest, self._written = index, (False, NONE)
        if self._begins:
            self._begins = False
            self.changes.begin(index)
        version = 2 * index
        for outcome in reversed(results):
            if isinstance(outcome, Outcome):
                seen = 2 * outcome.repeats + 1 if outcome.repeats else version
                outcome.response.version = seen
                if own and outcome.writes:
                    version = 2 * index - 1
                    self.changes.written(index, outcome.tables)

    def before_apply(self, note: bytes) -> None:
        """Do nothing, because this machine caches no table contents."""

    def applied(self, index: int, note: bytes) -> None:  # noqa: ARG002 (the contract's shape)
        """Wake the change feeds that wait for this database."""
        self.tell_change()

    def next_change(self) -> asyncio.Future[None]:
        """Return a future, shared by all waiters, that completes when the next entry is applied."""
        if self._next_change is None:
            self._next_change = asyncio.get_running_loop().create_future()
        return self._next_change

    def tell_change(self) -> None:
        """Wake everything that waits on ``next_change``."""
        changed, self._next_change = self._next_change, None
        if changed is not None:
            changed.set_result(None)

    def reloaded(self, session: Session) -> None:
        """Do nothing, because this machine caches no table contents."""

    def quota_changed(self, quota_bytes: int) -> None:
        """Apply a new quota, starting with the next request."""
        self._quota_bytes = quota_bytes
        self.intent.has_quota = bool(quota_bytes)


def _repeated(entry: int, stored: bytes, *, may_read: bool) -> Outcome:
    """Return the stored outcome of a retried request, without rows if the user may not read."""
    response = pb.ExecuteResponse.FromString(stored)
    if not may_read:
        for result in response.results:
            result.ClearField("rows")
    return Outcome(response, writes=False, repeats=entry)


def defect(error: Exception) -> StatementError:
    """Log an exception caused by a bug, and return the SQLITE_INTERNAL error for the request.

    If the exception propagated, it would stop the leader, and a client that retries would stop one
    member after another.
    """
    log.error("a request of SQL met a defect; it is refused", exc_info=error)
    return refusal(INTERNAL, "the server can not execute this")


def size_bytes(session: Session) -> int:
    """Return the size of the database as the transaction sees it, free pages included."""
    query = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
    return int(next(iter(session.execute(query)))[0])


def require_quota(
    session: Session,
    quota_bytes: int,
    before_bytes: int,
    feed_growth_bytes: int = 0,
    *,
    deletes: bool = False,
) -> None:
    """Raise StatementError if the database exceeds its quota and has grown beyond ``before_bytes``.

    Idempotency records do not count. The change feed may exceed the quota by FEED_ALLOWANCE_BYTES,
    and by more if the transaction only ``deletes``, so that a full database can be emptied.
    """
    if not quota_bytes or (after_bytes := size_bytes(session)) <= max(quota_bytes, before_bytes):
        return
    excess_bytes = after_bytes - keys.stored_bytes(session) - quota_bytes
    if excess_bytes <= 0:
        return
    limit = f"the database may have {quota_bytes} bytes"
    if after_bytes > before_bytes + feed_growth_bytes:
        raise refusal(FULL, limit)
    if excess_bytes > FEED_ALLOWANCE_BYTES and not deletes:
        raise refusal(FULL, f"{limit}; its change feed is too large (PRAGMA change_log)")


def refusal(code: int, message: str) -> StatementError:
    """Return an SQLite error for a request as a whole, without a position in any statement."""
    return StatementError(code=code, message=message, statement=0, offset=-1)
