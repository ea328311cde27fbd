"""The client's side of temporary tables, views, indexes and triggers.

The objects live on the leader, where only an interactive transaction can use them. The client knows
their names, and sends each statement that may depend on them there. It never forgets a name by
itself, so after a loss such a statement keeps failing instead of finding a table of the main schema.

Before a commit that changes the objects, the client fetches a copy of them if they are small. A
leader that does not have them restores them from that copy.
"""

from __future__ import annotations

import re
import time
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final, NamedTuple

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import DML_VERBS
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions, forks
from dqlite_py.sql.session.failover import FailoverClient, Idempotency
from dqlite_py.sql.session.transaction import ClientTransaction
from dqlite_py.sql.session.transport import HOLD_TEMPORARY_RPC, CallFailed, CallMetadata, CallStream, Transport

KEEPALIVE_INTERVAL_S: Final = 5.0
_WORD: Final = re.compile(r"\w+")
_SCHEMA_WORDS: Final = frozenset(("temp", "temporary", "sqlite_temp_master", "sqlite_temp_schema", "table_list"))
_UNKNOWN_HOLD_ID: Final = b"\0"


def _words(text: str) -> frozenset[str]:
    """Return the words of a statement or a name. Quoting a name does not change its words."""
    return frozenset(_WORD.findall(sqltext.fold_case(text)))


def creates_temporary_object(analysis: sqltext.Analysis) -> bool:
    """Return whether a statement is CREATE TEMP, or creates an object in the schema ``temp``."""
    if analysis.verb != "CREATE":
        return False
    words = list(map(sqltext.unquote, analysis.words))
    return words[1:2] in (["temp"], ["temporary"]) or ("temp", ".") in pairwise(words)


class _Objects(NamedTuple):
    names: frozenset[frozenset[str]] = frozenset()  # the words of each name
    has_triggers: bool = False
    copy: sql_pb2.TemporaryCopy | None = None

    @classmethod
    def from_message(cls, message: sql_pb2.TemporaryObjects) -> _Objects:
        return cls(frozenset(map(_words, message.names)), message.has_triggers)

    def union(self, other: _Objects) -> _Objects:
        return _Objects(self.names | other.names, self.has_triggers or other.has_triggers)

    def may_affect(self, analysis: sqltext.Analysis) -> bool:
        """Return whether the statement may behave differently without these objects; True if in doubt."""
        if not self.names:
            return False
        verb, words = analysis.verb, _words(analysis.sql)
        # ALTER TABLE rewrites views and triggers, and a pragma function takes a name as a parameter.
        return (
            verb == "ALTER"
            or (self.has_triggers and (verb in DML_VERBS or verb == "DROP"))
            or not words.isdisjoint(_SCHEMA_WORDS)
            or any(word.startswith("pragma_") for word in words)
            or any(name <= words for name in self.names)
        )


class _PendingCommit(NamedTuple):
    """A commit with an unknown outcome, and the objects that exist without and with it."""

    transaction: ClientTransaction
    before: _Objects
    after: _Objects


class TemporaryTables:
    """The temporary objects of one connection.

    - ``hold_id``: identifies the committed objects on the leader; empty if there are none.
    - ``are_lost``: a statement has failed because the leader no longer has them.
    """

    def __init__(self, servers: FailoverClient, database: str) -> None:
        self.hold_id = b""
        self.are_lost = False
        self._servers, self._database = servers, database
        self._committed = _Objects()
        self._pending: _PendingCommit | None = None  # meanwhile ``_committed`` covers both outcomes
        self._stream: CallStream | None = None  # the leader retains the objects while it is open
        self._keepalive_due_s = 0.0

    @property
    def copy(self) -> sql_pb2.TemporaryCopy | None:
        """The copy of the committed objects; None if they are too large, or a commit's outcome is unknown."""
        return self._committed.copy

    def may_be_used_by(self, analysis: sqltext.Analysis, transaction: ClientTransaction | None) -> bool:
        """Return whether a statement may create or use a temporary object. ``transaction`` is the open one."""
        if transaction is not None and transaction.temporary_objects is not None:
            objects = _Objects.from_message(transaction.temporary_objects)
        else:
            objects = self._committed
        return objects.may_affect(analysis) or creates_temporary_object(analysis)

    async def commit(self, transaction: ClientTransaction) -> int:
        """Commit a transaction like ``ClientTransaction.commit``, and retain the objects that it leaves."""
        changed = transaction.temporary_objects
        if changed is None:
            return await transaction.commit(self.hold_id)
        if self._pending is None:
            after, hold_id = _Objects.from_message(changed), self.hold_id
            if after.names:
                if not hold_id or transaction.has_restored_temporary:  # the earlier hold may have ended
                    hold_id = await self._open_hold()
                is_outdated = transaction.has_written_temporary
                after = after._replace(copy=await transaction.copy_temporary_database() if is_outdated else self.copy)
            pending = _PendingCommit(transaction, self._committed, after)
            # One assignment, so that a signal handler cannot interrupt it halfway.
            self._pending, self._committed, self.hold_id = pending, pending.before.union(pending.after), hold_id
        return await self._finish_commit(self._pending)

    async def settle_abandoned_commit(self) -> None:
        """Find out which objects exist, after the program has given up a commit with an unknown outcome.

        Call this before the next write, which supersedes the commit's idempotency key. If no server
        reports the outcome, the objects of both outcomes count as existing.
        """
        if (pending := self._pending) is not None:
            try:
                with suppress(exceptions.Error):
                    await self._finish_commit(pending)
            finally:
                pending.transaction.close()
            self._pending = None

    async def _finish_commit(self, pending: _PendingCommit) -> int:
        try:
            version = await pending.transaction.commit(self.hold_id if pending.after.names else b"")
        except exceptions.Error as error:
            if not isinstance(error, exceptions.OutcomeUnknown):
                self._set_committed(pending.before)
            raise
        self._set_committed(pending.after)
        return version

    def _set_committed(self, objects: _Objects) -> None:
        self._pending, self._committed, self.hold_id = None, objects, self.hold_id if objects.names else b""
        if not objects.names:
            self.close()

    async def _open_hold(self) -> bytes:
        """Open the stream that makes the leader retain the objects, and return its ID."""
        request = sql_pb2.HoldTemporaryRequest(database=self._database)

        async def attempt(transport: Transport, metadata: CallMetadata, _left_s: float) -> tuple[CallStream, Any]:
            stream = await transport.open_bidi_stream(HOLD_TEMPORARY_RPC, [request], metadata)
            try:
                if (response := await stream.receive()) is None:
                    raise CallFailed("UNAVAILABLE", "the server closed the stream")
            except BaseException:
                stream.cancel()
                raise
            return stream, response

        opened, response = await self._servers.call_with_failover(attempt, Idempotency.IDEMPOTENT)
        earlier, self._stream = self._stream, opened
        if earlier is not None:
            earlier.cancel()
        forks.register_fork_listener(self)
        self._keepalive_due_s = time.monotonic() + KEEPALIVE_INTERVAL_S
        return bytes(response.temporary_id)

    async def keep_alive(self) -> None:
        """Send a message on the hold now and then, because servers and proxies close silent connections."""
        if self._stream is not None and time.monotonic() >= self._keepalive_due_s:
            self._keepalive_due_s = time.monotonic() + KEEPALIVE_INTERVAL_S
            with suppress(CallFailed):  # the leader reports the loss when the objects are used
                await self._stream.send(sql_pb2.HoldTemporaryRequest())

    def leave_behind(self) -> None:
        """In a forked child, treat the objects as lost. They stay with the parent."""
        self._pending, self._committed = None, self._committed._replace(copy=None)
        if self.hold_id:
            self.hold_id = _UNKNOWN_HOLD_ID

    def close(self) -> None:
        """End the hold, which makes the leader free the objects. Does not wait for a server."""
        stream, self._stream, self.hold_id = self._stream, None, b""
        if stream is not None:
            stream.cancel()
