"""Executes requests of users on the leader: each a list of statements, wholly or not."""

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

RESULT_BYTES_MAX: Final = 2 << 20  # of one request; clients' gRPC takes 4 MiB
# How far a change feed may take a database past its quota. A feed of the default size fits.
FEED_ALLOWANCE_BYTES: Final = 2 * change_log.KEPT_BYTES

_NO_TURN: Final = nullcontext()
_OWN_NOTE: Final = SQLITE_VERSION.encode()
# See `replica.limits`: in several entries of the log, or in one, which older servers can read too.
TOO_MUCH: Final = (
    f"it changes more than {ReplicaLimits().transaction_frames_bytes_max >> 20} MiB of pages, or "
    f"{ReplicaLimits().entry_frames_bytes_max >> 20} MiB while a server is missing or older: "
    "do it in parts"
)

_OF_ALL: Final = frozenset({FULL, INTERNAL, INTERRUPTED, NO_MEMORY, TOO_LARGE})  # not of one alone

# What Python raises where this program is wrong; SQLite's errors and those of disks are others.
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
    """A request of a client, on its way to the writer."""

    request: pb.ExecuteRequest
    work: Work = field(default_factory=lambda: Work(0, SqlLimits().statements_s))
    may_read: bool = True  # whether its client sees rows
    kept_bytes: int | None = None  # of changes, from now on, if it is about that alone
    user: str = ""  # the owner of its idempotency record; empty if authentication is off
    memory: ResultMemory | None = None  # to which its result is charged
    turn: Turn | None = None  # among the users of the database, if they are known


@dataclass(slots=True)
class Outcome:
    """What a request came to."""

    response: pb.ExecuteResponse
    writes: bool  # whether it may have changed the database
    tables: Tables = NONE  # that it may have changed
    repeats: int = 0  # the entry after which it was executed before, if it only was repeated


class SqlMachine:
    """The machine of a database for users; see ``node.contract.Machine``.

    A version is twice the index of the last entry that changed the database. Requests share
    entries, so one that others followed in the same entry is told the odd number below: no state
    of the database ever has it, and whoever rests on it learns that others have written since.
    """

    refuses_first = False
    remembers = False

    def __init__(self, quota_bytes: int) -> None:
        """``quota_bytes`` bounds the database's size, free pages included; 0 does not."""
        self._quota_bytes = quota_bytes
        self._newest = 0  # entry on which the present batch rests
        # Whether requests of the present batch may have changed something, and which tables.
        self._written: tuple[bool, Tables] = False, NONE
        self._begins = False
        self._stamped_schema: int | None = None  # token of the last schema that was stamped
        self.changes = Changes()
        self.intent = SqlIntent(has_quota=bool(quota_bytes))
        self._next_change: asyncio.Future[None] | None = None

    def is_quick(self, command: Asked) -> bool:  # noqa: ARG002 (the contract's shape)
        """Nobody knows that of a user's statement."""
        return False

    def open(self, session: Session, newest: bytes = b"") -> None:
        """Need no schema, but indexes that this version of SQLite finds right.

        Versions of this program that leave no note leave no stamp either, and write no changes
        down.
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
        """A statement may have made the first index that depends on the version of SQLite."""
        if schema_token(session) != self._stamped_schema:
            stamp(session)
            self._stamped_schema = schema_token(session)

    def execute(self, session: Session, command: Asked) -> Outcome:
        """Run the request's statements; raises StatementError, InvalidKey or KeyForgotten.

        A request that this program is not up to is refused as well: see ``defect``. Raises
        TooManyRequests if its result finds no memory, or if it is another user's turn.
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
        """Raise StatementError if something has been written since the client has read it."""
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
        if work.stopped:  # while it waited: interrupted, abandoned, or its permission was revoked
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
        finally:  # what is refused shares its transaction with others, too
            statements.forget_settings()
        if writes and self._quota_bytes:
            feed_bytes, deletes = statements.log_bytes, self.intent.only_deletes
            require_quota(session, self._quota_bytes, before_bytes, feed_bytes, deletes=deletes)
        return Outcome(response, writes, tables)

    def mark(self) -> tuple[bool, Tables]:
        """Return what earlier requests of the batch may have changed."""
        return self._written

    def restore(self, mark: tuple[bool, Tables]) -> None:
        """Forget what a request did that was undone."""
        self._written = mark

    def note(self) -> bytes:
        """Tell which version of SQLite has written; all else that they need is in the pages."""
        return _OWN_NOTE

    def placed(self, results: Sequence[Any], index: int, own: bool) -> None:
        """Give the outcomes of a batch their versions, and know what the next one rests on."""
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
        """Nothing here follows the tables."""

    def applied(self, index: int, note: bytes) -> None:  # noqa: ARG002 (the contract's shape)
        """Wake those who follow what changes."""
        self.tell_change()

    def next_change(self) -> asyncio.Future[None]:
        """Return a future, the same for all who ask, that is done when an entry is applied."""
        if self._next_change is None:
            self._next_change = asyncio.get_running_loop().create_future()
        return self._next_change

    def tell_change(self) -> None:
        """Let those who wait for a change look."""
        changed, self._next_change = self._next_change, None
        if changed is not None:
            changed.set_result(None)

    def reloaded(self, session: Session) -> None:
        """Nothing here follows the tables."""

    def quota_changed(self, quota_bytes: int) -> None:
        """Hold requests to another quota from the next one on."""
        self._quota_bytes = quota_bytes
        self.intent.has_quota = bool(quota_bytes)


def _repeated(entry: int, stored: bytes, *, may_read: bool) -> Outcome:
    """Return the outcome of a request that has run before, with rows only for a reader."""
    response = pb.ExecuteResponse.FromString(stored)
    if not may_read:
        for result in response.results:
            result.ClearField("rows")
    return Outcome(response, writes=False, repeats=entry)


def defect(error: Exception) -> StatementError:
    """Return SQLITE_INTERNAL, with which a request is refused that met a defect of this program.

    Otherwise it would stop the leader, and a client that tries again one member after the other.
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
    """Raise StatementError if the database has outgrown its quota, and is larger than before.

    Idempotency records do not count. The change feed may pass the quota by FEED_ALLOWANCE_BYTES,
    and further if the transaction only ``deletes``, so that a full database can be emptied.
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
    """Return an error that is not about one statement."""
    return StatementError(code=code, message=message, statement=0, offset=-1)
