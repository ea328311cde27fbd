"""The replicated state machine of the etcd keyspace.

It executes commands on the leader and tracks the committed state on every member, so it has two
sets of counters. The writer's counters include speculation and belong to the writer thread. The
committed counters advance on the event loop as entries are applied. Other threads may read those,
because each is a single attribute.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Sequence
from operator import add
from typing import Any

from dqlite_py import errors
from dqlite_py.auth import tables as auth_tables
from dqlite_py.auth.book import AuthBook
from dqlite_py.auth.state import AuthState
from dqlite_py.kv import commands, compaction, indexes, leases, permissions, store, txn
from dqlite_py.kv.commands import (
    MOST_LEASES,
    NOTHING,
    REVOKED,
    TXN,
    Activity,
    Alarms,
    Command,
    Kind,
    Note,
    decode_note,
    encode_note,
    is_counted,
    summed,
)
from dqlite_py.kv.running_lists import RunningLists
from dqlite_py.kv.store import EVERYTHING, FIRST_REVISION, NEVER_COMPACTED, View, get_meta
from dqlite_py.kv.validation import has_put
from dqlite_py.pb import rpc_pb2, sql_pb2
from dqlite_py.replica.contract import Session

Mark = tuple[int, int, int, int, Alarms, int, int, AuthState, int]
LeaseChanges = Sequence[tuple[int, int]] | None

MOST_ALARMS = 30  # enough for both alarm types on every member of a large cluster
STEP_PAGES = 128  # pages per step; moving a page also dirties the pages that point to it
NO_DOWNGRADE = 0
_MAJOR_SHIFT = 16
_PART = r"[0-9A-Za-z.-]+"
_VERSION = re.compile(rf"(\d{{1,4}})\.(\d{{1,4}})(?:\.\d+(?:-{_PART})?(?:\+{_PART})?)?", re.ASCII)

_GROWING = frozenset((Kind.PUT, Kind.TXN, Kind.LEASE_GRANT, Kind.CREATE_INDEX))
_STOPPED_BY_CORRUPTION = frozenset(
    (
        *_GROWING,
        Kind.DELETE_RANGE,
        Kind.COMPACT,
        Kind.LEASE_REVOKE,
        Kind.LEASE_EXPIRE,
        Kind.LEASE_EXPIRE_PART,
    )
)


class EtcdMachine:
    """The state machine of the database that holds etcd's keys, leases, alarms and users."""

    refuses_first = True
    remembers = True
    placed = intent = None

    is_quick = staticmethod(commands.is_quick)
    encode_command = staticmethod(commands.encode_command)
    decode_command = staticmethod(commands.decode_command)
    encode_result = staticmethod(commands.encode_response)
    decode_result = staticmethod(commands.decode_response)

    def __init__(self) -> None:
        self.auth = AuthBook()
        # Speculative state, owned by the writer thread.
        self._keys = store.Changes()
        self._compact_revision = NEVER_COMPACTED
        self._compact_finished = NEVER_COMPACTED
        self._pace = compaction.Pace()
        self._alarms: Alarms = frozenset()
        self._alarms_told: Alarms = frozenset()  # as of the last entry metadata
        self._lease_changes: list[tuple[int, int]] = []
        # Lease changes of batches executed here but not yet applied, each with its entry metadata.
        self._leases_ahead: deque[tuple[bytes, tuple[tuple[int, int], ...]]] = deque()
        self._downgrade = NO_DOWNGRADE
        # Committed state, owned by the event loop.
        self.revision = FIRST_REVISION
        self.compact_revision = NEVER_COMPACTED
        self.compact_finished = NEVER_COMPACTED
        self._stored_alarms: Alarms = frozenset()
        self._disk_alarms: Alarms = frozenset()  # not stored: they last only while a disk is full
        self.downgrade_target = NO_DOWNGRADE
        self.activity = NOTHING  # since the process started
        self.lists = RunningLists()
        self.has_schema = False
        self._revision_listeners: list[Callable[[int], None]] = []
        self._lease_listeners: list[Callable[[LeaseChanges], None]] = []
        self._compaction_listeners: list[Callable[[], None]] = []
        self._execute: dict[Kind, Callable[[Session, Any], Any]] = {
            Kind.PUT: self._keys.put,
            Kind.DELETE_RANGE: self._keys.delete_range,
            Kind.TXN: self._txn,
            Kind.COMPACT: self._compact,
            Kind.COMPACT_STEP: self._compact_step,
            Kind.COMPACT_HASH: self._compact_hash,
            Kind.COMPACT_ROWS: self._compact_rows,
            Kind.LEASE_GRANT: self._lease_grant,
            Kind.LEASE_REVOKE: self._lease_revoke,
            Kind.LEASE_EXPIRE: self._lease_revoke,
            Kind.LEASE_EXPIRE_PART: self._lease_expire_part,
            Kind.ALARM: self._alarm,
            Kind.DEFRAGMENT_STEP: self._defragment_step,
            Kind.DOWNGRADE: self._downgrade_change,
            Kind.CREATE_INDEX: self._change_index,
            Kind.DROP_INDEX: self._change_index,
        }

    @property
    def alarms(self) -> Alarms:
        """The committed alarms, and NOSPACE for each member whose disk is full."""
        return self._stored_alarms | self._disk_alarms

    # --- subscriptions (event loop) ---------------------------------------------------------------
    def subscribe(self, callback: Callable[[int], None]) -> None:
        """Call ``callback(revision)`` whenever the committed revision advances; it must be fast."""
        self._revision_listeners.append(callback)

    def subscribe_leases(self, callback: Callable[[LeaseChanges], None]) -> None:
        """Call ``callback`` with each batch's committed lease changes: (id, ttl_s or REVOKED_TTL).

        The argument is None if the changes are not known individually; the subscriber must then
        reload the lease table.
        """
        self._lease_listeners.append(callback)

    def subscribe_compaction(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when a compact revision is committed or a compaction finishes."""
        self._compaction_listeners.append(callback)

    # --- writer thread ----------------------------------------------------------------------------
    def open(self, session: Session, newest: bytes = b"") -> None:  # noqa: ARG002 (required by the interface)
        """Create the tables if they are missing, and load the writer's counters from them."""
        store.create(session)
        self._keys.reset(store.current_revision(session))
        self._compact_revision = get_meta(session, store.COMPACT_REVISION, NEVER_COMPACTED)
        self._compact_finished = get_meta(session, store.COMPACT_FINISHED, NEVER_COMPACTED)
        self._alarms = self._alarms_told = _load_alarms(session)
        self._downgrade = get_meta(session, store.DOWNGRADE_TARGET, NO_DOWNGRADE)
        self._lease_changes = []
        self._leases_ahead.clear()
        self.auth.open(session)

    def execute(self, session: Session, command: Command) -> Any:
        """Execute one command on the leader and return its response.

        RequestRefused is raised before any row or counter changes, except for a request with more
        changes than one revision can hold. A command whose guard returns False does nothing.

        Alarms are enforced here, on the leader, so a request is refused even if another member
        admitted it before it had applied the alarm.
        """
        kind, request = command.kind, command.request
        if command.guard is not None and not self._is_wanted(request.ID, command.guard):
            return rpc_pb2.LeaseRevokeResponse(header=self._header())
        if self._alarms or self._disk_alarms:
            self._check_alarms(kind, request)
        if self.auth.writing.enabled:
            permissions.check_command(self.auth.writing, session, command)
        if kind >= Kind.AUTH_ENABLE:
            return self._change_users(session, command)
        self._keys.begin()
        if command.update is not None:
            answer = txn.update(command.update, self._latest(session), self._keys)
            if answer is not None:
                return answer
        return self._execute[kind](session, request)

    def _is_wanted(self, lease: int, guard: Callable[[], bool]) -> bool:
        """Return whether a lease expiry is still valid, that is, the id was not granted again
        since.

        The guard sees only applied state, so the batches that are not yet applied are checked
        first.
        """
        ahead = [changed for _, changed in tuple(self._leases_ahead)]
        for changed in (*ahead, self._lease_changes):
            if any(one == lease and ttl_s != REVOKED for one, ttl_s in changed):
                return False
        return guard()

    def mark(self) -> Mark:
        """Return a copy of the writer's counters, which ``restore`` can roll back to."""
        keys = self._keys
        return (
            keys.revision,
            self._compact_revision,
            self._compact_finished,
            len(self._lease_changes),
            self._alarms,
            self._downgrade,
            len(keys.operations),
            self.auth.writing,
            keys.newest.changes,
        )

    def restore(self, mark: Mark) -> None:
        """Roll the writer's counters back to a saved mark."""
        keys = self._keys
        keys.revision, self._compact_revision, self._compact_finished = mark[:3]
        del self._lease_changes[mark[3] :]
        self._alarms, self._downgrade = mark[4:6]
        del keys.operations[mark[6] :]
        self.auth.writing = mark[7]
        keys.newest.back_to(mark[8])

    def note(self) -> bytes:
        """Return the serialized entry metadata for the current batch, and start the next batch."""
        keys = self._keys
        changed, self._lease_changes = self._lease_changes, []
        operations, keys.operations = keys.operations, []
        alarms = None if self._alarms == self._alarms_told else self._alarms
        self._alarms_told = self._alarms
        data = encode_note(
            Note(
                keys.revision,
                self._compact_revision,
                self._compact_finished,
                tuple(changed) if len(changed) <= MOST_LEASES else None,
                alarms,
                self._downgrade,
                None if self.auth.writing is self.auth.told else self.auth.note(),
                summed(operations, changed),
            )
        )
        if changed:
            self._leases_ahead.append((data, tuple(changed)))
        return data

    def _check_alarms(self, kind: Kind, request: object) -> None:
        raised = {alarm for _, alarm in self._alarms | self._disk_alarms}
        if rpc_pb2.CORRUPT in raised and kind in _STOPPED_BY_CORRUPTION:
            raise errors.CorruptCluster
        if rpc_pb2.NOSPACE in raised and kind in _GROWING:
            if isinstance(request, rpc_pb2.TxnRequest) and not has_put(request):
                return
            raise errors.NoSpace

    def _change_users(self, session: Session, command: Command) -> Any:
        """Execute a command that changes users, roles or tokens. Raises an AuthRefusal."""
        request = command.request
        if command.kind is Kind.TOKEN_EXPIRE:
            auth_tables.delete_tokens(session, request.hashes)
            return rpc_pb2.AuthenticateResponse(header=self._header())
        if command.kind is Kind.AUTHENTICATE:
            self.auth.log_in(session, command.caller, bytes.fromhex(request.password))
        else:
            self.auth.change(session, request)
        response = commands.empty_response(command.kind)
        response.header.revision = self._keys.revision
        return response

    def _latest(self, session: Session) -> View:
        keys = self._keys
        return View(session, EVERYTHING, keys.revision, self._compact_revision, keys.newest)

    def _txn(self, session: Session, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse:
        response = txn.transact(request, self._latest(session), self._keys)
        if is_counted(response):
            self._keys.operations.append(TXN)
        return response

    def _compact(
        self, session: Session, request: rpc_pb2.CompactionRequest
    ) -> rpc_pb2.CompactionResponse:
        compaction.schedule(session, request.revision, self._compact_revision, self._keys.revision)
        self._compact_revision = request.revision
        return rpc_pb2.CompactionResponse(header=self._header())

    def _compact_step(
        self, session: Session, request: rpc_pb2.CompactionRequest
    ) -> rpc_pb2.CompactionResponse:
        self._require_compacted(request.revision)
        if compaction.step(session, request.revision, self._pace):
            self._compact_finished = max(self._compact_finished, request.revision)
        return rpc_pb2.CompactionResponse(header=self._header())

    def _compact_rows(
        self, session: Session, request: commands.CompactRows
    ) -> rpc_pb2.CompactionResponse:
        self._require_compacted(request.revision)
        compaction.delete(session, request)
        if request.are_last:
            self._compact_finished = max(self._compact_finished, request.revision)
        return rpc_pb2.CompactionResponse(header=self._header())

    def _require_compacted(self, revision: int) -> None:
        """Raise FutureRevision unless a compact revision of at least ``revision`` is committed."""
        if revision > self.compact_revision:  # the committed value, not the writer's
            raise errors.FutureRevision

    def _compact_hash(
        self, session: Session, found: rpc_pb2.HashKVResponse
    ) -> rpc_pb2.CompactionResponse:
        """Store the HashKV result for the compact revision that the result names."""
        revision = found.hash_revision
        store.remember_compaction(session, store.COMPACTED_HASH, revision, found.hash)
        return rpc_pb2.CompactionResponse(header=self._header())

    def _lease_grant(
        self, session: Session, request: rpc_pb2.LeaseGrantRequest
    ) -> rpc_pb2.LeaseGrantResponse:
        if leases.exists(session, request.ID):
            raise errors.LeaseExists
        leases.grant(session, request.ID, request.TTL)
        self._lease_changes.append((request.ID, request.TTL))
        return rpc_pb2.LeaseGrantResponse(header=self._header(), ID=request.ID, TTL=request.TTL)

    def _lease_revoke(
        self, session: Session, request: rpc_pb2.LeaseRevokeRequest
    ) -> rpc_pb2.LeaseRevokeResponse:
        self._keys.revoke(session, request.ID)
        self._lease_changes.append((request.ID, REVOKED))
        return rpc_pb2.LeaseRevokeResponse(header=self._header())

    def _lease_expire_part(
        self, session: Session, request: rpc_pb2.LeaseRevokeRequest
    ) -> rpc_pb2.LeaseRevokeResponse:
        self._keys.revoke_some(session, request.ID)
        return rpc_pb2.LeaseRevokeResponse(header=self._header())

    def _alarm(self, session: Session, request: rpc_pb2.AlarmRequest) -> rpc_pb2.AlarmResponse:
        """Activate or deactivate one alarm, and return the affected alarm in the response.

        Activating an active alarm also returns it. Nothing changes for the type NONE (etcd
        behaviour), for an unknown type (on which etcd exits), or if ``MAX_ALARMS`` alarms are
        already active.
        """
        wanted, answer = (request.memberID, int(request.alarm)), Alarms()
        bindings = (request.memberID.to_bytes(8, "big"), wanted[1])
        if request.alarm not in (rpc_pb2.NOSPACE, rpc_pb2.CORRUPT):
            pass
        elif request.action == rpc_pb2.AlarmRequest.ACTIVATE and len(self._alarms) < MOST_ALARMS:
            list(session.execute("INSERT OR IGNORE INTO alarms VALUES(?, ?)", bindings))
            answer = Alarms({wanted})
            self._alarms |= answer
        elif request.action == rpc_pb2.AlarmRequest.DEACTIVATE:
            list(session.execute("DELETE FROM alarms WHERE member_id=? AND alarm=?", bindings))
            answer = self._alarms & {wanted}
            self._alarms -= answer
        return rpc_pb2.AlarmResponse(header=self._header(), alarms=alarm_messages(answer))

    def _defragment_step(
        self, session: Session, _request: rpc_pb2.DefragmentRequest
    ) -> rpc_pb2.DefragmentResponse:
        """Shrink the database file by up to ``DEFRAGMENT_STEP_PAGES`` free pages."""
        list(session.execute(f"PRAGMA incremental_vacuum({STEP_PAGES})"))
        return rpc_pb2.DefragmentResponse()  # no header (etcd behaviour)

    def _downgrade_change(
        self, session: Session, request: rpc_pb2.DowngradeRequest
    ) -> rpc_pb2.DowngradeResponse:
        """Enable or cancel a downgrade. Cancelling when there is none succeeds (etcd behaviour)."""
        target = NO_DOWNGRADE
        if request.action == rpc_pb2.DowngradeRequest.ENABLE:
            if self._downgrade != NO_DOWNGRADE:
                raise errors.DowngradeInProgress
            target = downgrade_target(request.version)
        if target != self._downgrade:
            store.set_meta(session, store.DOWNGRADE_TARGET, target)
            self._downgrade = target
        return rpc_pb2.DowngradeResponse(header=self._header())

    def _change_index(
        self, session: Session, request: sql_pb2.Statement
    ) -> sql_pb2.ExecuteResponse:
        indexes.execute(session, request.sql)
        return sql_pb2.ExecuteResponse(version=self._keys.revision)

    def _header(self) -> rpc_pb2.ResponseHeader:
        return rpc_pb2.ResponseHeader(revision=self._keys.revision)

    # --- event loop -------------------------------------------------------------------------------
    def before_apply(self, note: bytes) -> None:
        """Advance the compact revision before the entry's deletions become visible to readers."""
        self.compact_revision = max(self.compact_revision, decode_note(note).compact_revision)

    def applied(self, index: int, note: bytes) -> None:  # noqa: ARG002 (required by the interface)
        """Update the committed state from an applied entry's metadata, and notify subscribers."""
        news = decode_note(note)
        self.has_schema = True
        if news.alarms is not None:
            self._stored_alarms = news.alarms
        if news.auth is not None:
            self.auth.applied(news.auth)
        self.downgrade_target = news.downgrade
        self.activity = Activity(*map(add, self.activity, news.activity))
        self._advance(news.revision, news.compact_revision, news.compact_finished)
        if news.leases is None or news.leases:
            ahead = self._leases_ahead
            own = bool(ahead) and ahead[0][0] is note
            # The member that executed the batch has the full list. That is better than reloading
            # the table, which cannot show that a lease was revoked and granted again with the same
            # id.
            changed = ahead[0][1] if own else news.leases
            for tell_leases in self._lease_listeners:
                tell_leases(changed)
            if own:
                ahead.popleft()

    def reloaded(self, session: Session) -> None:
        """Reload the committed state from the tables, after startup or a snapshot installation."""
        self.has_schema = store.exists(session)
        if not self.has_schema:
            return
        self._stored_alarms = _load_alarms(session)
        self.auth.reloaded(session)
        self.downgrade_target = get_meta(session, store.DOWNGRADE_TARGET, NO_DOWNGRADE)
        self._advance(
            store.current_revision(session),
            get_meta(session, store.COMPACT_REVISION, NEVER_COMPACTED),
            get_meta(session, store.COMPACT_FINISHED, NEVER_COMPACTED),
        )
        for tell_leases in self._lease_listeners:
            tell_leases(None)

    def disks_full(self, member_ids: frozenset[int]) -> None:
        """Set the members whose disk is full; each gets a NOSPACE alarm that is not stored."""
        self._disk_alarms = frozenset((each, int(rpc_pb2.NOSPACE)) for each in member_ids)

    def quota_changed(self, quota_bytes: int) -> None:
        """Ignore the replicated quota: each member has its own quota setting for this database."""

    def _advance(self, revision: int, compact_revision: int, compact_finished: int) -> None:
        compacting = compact_revision > compact_finished or compact_finished > self.compact_finished
        self.compact_revision = max(self.compact_revision, compact_revision)
        self.compact_finished = max(self.compact_finished, compact_finished)
        if revision > self.revision:
            self.revision = revision
            for tell_revision in self._revision_listeners:
                tell_revision(revision)
        if compacting:
            for tell_compaction in self._compaction_listeners:
                tell_compaction()


def _load_alarms(session: Session) -> Alarms:
    rows = session.execute("SELECT member_id, alarm FROM alarms")
    return frozenset((int.from_bytes(row[0], "big"), row[1]) for row in rows)


def alarm_messages(raised: Alarms) -> list[rpc_pb2.AlarmMember]:
    """Convert alarms to AlarmMember messages, ordered by member id and type."""
    return [rpc_pb2.AlarmMember(memberID=member, alarm=alarm) for member, alarm in sorted(raised)]  # type: ignore[arg-type]


def downgrade_target(version: str) -> int:
    """Parse a version, X.Y or X.Y.Z, into an integer downgrade target. The patch level is ignored.

    Raises WrongDowngradeVersion.
    """
    found = _VERSION.fullmatch(version)
    if found is None:
        raise errors.WrongDowngradeVersion
    return int(found[1]) << _MAJOR_SHIFT | int(found[2])


def shown_version(target: int) -> str:
    """Format a downgrade target as "X.Y.0", or as an empty string if there is none."""
    return f"{target >> _MAJOR_SHIFT}.{target & (1 << _MAJOR_SHIFT) - 1}.0" if target else ""
