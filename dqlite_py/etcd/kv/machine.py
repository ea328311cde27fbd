"""The replicated state machine of the etcd keyspace.

It executes commands on the leader and tracks the committed state on every member. It therefore
keeps values such as the revision twice. One copy belongs to the leader's writer thread and includes
writes that are not committed yet. The other copy advances on the event loop as log entries are
applied. Any thread may read the committed values, because each is a single attribute.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from operator import add
from typing import Any

from dqlite_py import errors
from dqlite_py.etcd.auth import tables as auth_tables
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.state import AuthState
from dqlite_py.etcd.kv import commands, compaction, indexes, leases, permissions, restore, store, txn
from dqlite_py.etcd.kv.commands import (
    MAX_LISTED_LEASES,
    REVOKED_TTL,
    TXN_OP_MARKER,
    ZERO_COUNTS,
    AlarmSet,
    KvCommand,
    KvCommandKind,
    KvEntryMetadata,
    OperationCounts,
    count_operations,
    decode_kv_metadata,
    encode_kv_metadata,
    has_multiple_operations,
)
from dqlite_py.etcd.kv.range_pins import RevisionPinRegistry
from dqlite_py.etcd.kv.store import FIRST_REVISION, NEVER_COMPACTED, UNBOUNDED_ID, RevisionView, get_meta
from dqlite_py.etcd.kv.validation import has_put
from dqlite_py.pb import rpc_pb2, sql_pb2
from dqlite_py.replica.contract import SqlConnection

WriterStateMark = tuple[int, int, int, int, AlarmSet, int, int, AuthState, int]
LeaseChanges = Sequence[tuple[int, int]] | None

MAX_ALARMS = 30  # enough for both alarm types on every member of a large cluster
DEFRAGMENT_STEP_PAGES = 128  # pages per step; moving a page also dirties the pages that point to it
NO_DOWNGRADE = 0
_MAJOR_SHIFT = 16
_PART = r"[0-9A-Za-z.-]+"
_VERSION = re.compile(rf"(\d{{1,4}})\.(\d{{1,4}})(?:\.\d+(?:-{_PART})?(?:\+{_PART})?)?", re.ASCII)

_GROWING_KINDS = frozenset(
    (
        KvCommandKind.PUT,
        KvCommandKind.TXN,
        KvCommandKind.LEASE_GRANT,
        KvCommandKind.CREATE_INDEX,
        KvCommandKind.RESTORE_KEYS,
    )
)
_KINDS_BLOCKED_BY_CORRUPTION = frozenset(
    (
        *_GROWING_KINDS,
        KvCommandKind.DELETE_RANGE,
        KvCommandKind.COMPACT,
        KvCommandKind.LEASE_REVOKE,
        KvCommandKind.LEASE_EXPIRE,
        KvCommandKind.LEASE_EXPIRE_PART,
    )
)


class EtcdStateMachine:
    """The state machine of the database that holds etcd's keys, leases, alarms and users."""

    validates_before_writing = True
    has_derived_state = True
    before_commit = on_results = write_intent = None

    can_run_inline = staticmethod(commands.touches_few_rows)
    encode_command = staticmethod(commands.encode_command)
    decode_command = staticmethod(commands.decode_command)
    encode_result = staticmethod(commands.encode_response)
    decode_result = staticmethod(commands.decode_response)

    def __init__(self) -> None:
        self.auth = AuthCache()
        # Speculative state, owned by the writer thread.
        self._keys = store.KeyWriter()
        self._compare_and_put = txn.CompareAndPutExecutor(self._keys)
        self._compact_revision = NEVER_COMPACTED
        self._finished_compact_revision = NEVER_COMPACTED
        self._step_size = compaction.CompactionStepSizer()
        self._alarms: AlarmSet = frozenset()
        self._published_alarms: AlarmSet = frozenset()  # as of the last entry metadata
        self._lease_changes: list[tuple[int, int]] = []
        # Lease changes of batches executed here but not yet applied, each with its entry metadata.
        self._unapplied_lease_changes: deque[tuple[bytes, tuple[tuple[int, int], ...]]] = deque()
        self._downgrade = NO_DOWNGRADE
        # Committed state, owned by the event loop.
        self.revision = FIRST_REVISION
        self.compact_revision = NEVER_COMPACTED
        self.finished_compact_revision = NEVER_COMPACTED
        self._stored_alarms: AlarmSet = frozenset()
        self._disk_alarms: AlarmSet = frozenset()  # not stored: they last only while a disk is full
        self.downgrade_target = NO_DOWNGRADE
        self.operation_counts = ZERO_COUNTS  # since the process started
        self.range_pins = RevisionPinRegistry()
        self.has_schema = False
        self._revision_listeners: list[Callable[[int], None]] = []
        self._lease_listeners: list[Callable[[LeaseChanges], None]] = []
        self._compaction_listeners: list[Callable[[], None]] = []
        self._execute: dict[KvCommandKind, Callable[[SqlConnection, Any], Any]] = {
            KvCommandKind.PUT: self._keys.put,
            KvCommandKind.DELETE_RANGE: self._keys.delete_range,
            KvCommandKind.TXN: self._txn,
            KvCommandKind.RESTORE_KEYS: partial(restore.write_keys, self._keys),
            KvCommandKind.COMPACT: self._compact,
            KvCommandKind.RAISE_REVISION: self._raise_revision,
            KvCommandKind.COMPACT_STEP: self._compact_step,
            KvCommandKind.COMPACT_HASH: self._compact_hash,
            KvCommandKind.COMPACT_ROWS: self._compact_rows,
            KvCommandKind.LEASE_GRANT: self._lease_grant,
            KvCommandKind.LEASE_REVOKE: self._lease_revoke,
            KvCommandKind.LEASE_EXPIRE: self._lease_revoke,
            KvCommandKind.LEASE_EXPIRE_PART: self._lease_expire_part,
            KvCommandKind.ALARM: self._alarm,
            KvCommandKind.DEFRAGMENT_STEP: self._defragment_step,
            KvCommandKind.DOWNGRADE: self._downgrade_change,
            KvCommandKind.CREATE_INDEX: self._change_index,
            KvCommandKind.DROP_INDEX: self._change_index,
            KvCommandKind.WEBHOOK_UPDATE: lambda session, update: update.apply(session),
        }

    @property
    def alarms(self) -> AlarmSet:
        """The active alarms: those in the Raft log, plus NOSPACE for each member with a full disk."""
        return self._stored_alarms | self._disk_alarms

    # --- subscriptions (event loop) ---------------------------------------------------------------
    def subscribe_revision(self, callback: Callable[[int], None]) -> None:
        """Call ``callback(revision)`` whenever the committed revision advances; it must be fast."""
        self._revision_listeners.append(callback)

    def subscribe_leases(self, callback: Callable[[LeaseChanges], None]) -> None:
        """Register ``callback`` to receive each applied log entry's lease grants and revocations.

        Its argument is a list of (lease id, TTL in seconds), in which a revoked lease has
        ``REVOKED_TTL``. The argument is None if the changes are not known individually; the
        subscriber must then reload the lease table.
        """
        self._lease_listeners.append(callback)

    def subscribe_compaction(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when a compact revision is committed or a compaction finishes."""
        self._compaction_listeners.append(callback)

    # --- writer thread ----------------------------------------------------------------------------
    def open(self, session: SqlConnection, newest: bytes = b"", has_ended: Callable[[], bool] = bool) -> None:  # noqa: ARG002 (required by the interface)
        """Prepare to execute commands as the leader.

        This creates any missing tables, and loads the writer thread's in-memory state from the
        database: the revisions, the alarms, and the users and roles.
        """
        store.create_tables(session)
        self._keys.reset(store.current_revision(session))
        self._compact_revision = get_meta(session, store.META_COMPACT_REVISION, NEVER_COMPACTED)
        self._finished_compact_revision = get_meta(session, store.META_COMPACT_FINISHED, NEVER_COMPACTED)
        self._alarms = self._published_alarms = _load_alarms(session)
        self._downgrade = get_meta(session, store.META_DOWNGRADE_TARGET, NO_DOWNGRADE)
        self._lease_changes = []
        self._unapplied_lease_changes.clear()
        self.auth.load_writer_thread_state(session)

    def execute(self, session: SqlConnection, command: KvCommand) -> Any:
        """Execute one write command on the leader and return its response.

        A refused command raises RequestRefused before it changes anything. There is one exception:
        a request with more changes than one revision can hold fails partway.

        A command that expires a lease carries a callback, ``guard``. The command is skipped if that
        callback returns False.

        Alarms are enforced here, on the leader, because the member that forwarded the request may
        not have applied the alarm yet.
        """
        kind, request = command.kind, command.request
        if command.guard is not None and not self._should_expire(request.ID, command.guard):
            return rpc_pb2.LeaseRevokeResponse(header=self._header())
        if self._alarms or self._disk_alarms:
            self._check_alarms(kind, request)
        if self.auth.writer_state.enabled:
            permissions.authorize_command(self.auth.writer_state, session, command)
        if kind >= KvCommandKind.AUTH_ENABLE:
            return self._change_users(session, command)
        self._keys.begin_request()
        if command.compare_and_put is not None:
            response = self._compare_and_put.execute(session, command.compare_and_put)
            if response is not None:
                return response
        if type(command) is commands.PrevKvCommand:
            self._keys.prev_kvs_left_bytes = store.MAX_PREV_KVS_BYTES
        return self._execute[kind](session, request)

    def _should_expire(self, lease: int, guard: Callable[[], bool]) -> bool:
        """Return whether a queued command to expire ``lease`` should still be executed.

        The command must be skipped if a new lease has been granted with the same id in the
        meantime. This method first looks for such a grant among the writes that are executed but
        not yet applied. It then calls ``guard``, which checks the applied state.
        """
        ahead = [changed for _, changed in tuple(self._unapplied_lease_changes)]
        for changed in (*ahead, self._lease_changes):
            if any(one == lease and ttl_s != REVOKED_TTL for one, ttl_s in changed):
                return False
        return guard()

    def capture_savepoint_state(self) -> WriterStateMark:
        """Return a copy of the writer thread's in-memory state, such as the revision and alarms.

        If later writes are rolled back, ``restore_savepoint_state`` returns to this copy.
        """
        keys = self._keys
        return (
            keys.revision,
            self._compact_revision,
            self._finished_compact_revision,
            len(self._lease_changes),
            self._alarms,
            self._downgrade,
            len(keys.operations),
            self.auth.writer_state,
            keys.latest_rows.change_count,
        )

    def restore_savepoint_state(self, mark: WriterStateMark) -> None:
        """After a rollback, restore the writer thread's in-memory state from ``capture_savepoint_state``."""
        keys = self._keys
        keys.revision, self._compact_revision, self._finished_compact_revision = mark[:3]
        del self._lease_changes[mark[3] :]
        self._alarms, self._downgrade = mark[4:6]
        del keys.operations[mark[6] :]
        self.auth.writer_state = mark[7]
        keys.latest_rows.rollback_to(mark[8])

    def entry_metadata(self) -> bytes:
        """Finish the current write batch, and return the serialized metadata for its log entry.

        From the metadata every member learns the new revision and the changes of leases, alarms and
        users.
        """
        keys = self._keys
        changed, self._lease_changes = self._lease_changes, []
        operations, keys.operations = keys.operations, []
        alarms = None if self._alarms == self._published_alarms else self._alarms
        self._published_alarms = self._alarms
        data = encode_kv_metadata(
            KvEntryMetadata(
                keys.revision,
                self._compact_revision,
                self._finished_compact_revision,
                tuple(changed) if len(changed) <= MAX_LISTED_LEASES else None,
                alarms,
                self._downgrade,
                None
                if self.auth.writer_state is self.auth.last_published_state
                else self.auth.take_version_for_log_entry(),
                count_operations(operations, changed),
            )
        )
        if changed:
            self._unapplied_lease_changes.append((data, tuple(changed)))
        return data

    def _check_alarms(self, kind: KvCommandKind, request: object) -> None:
        raised = {alarm for _, alarm in self._alarms | self._disk_alarms}
        if rpc_pb2.CORRUPT in raised and kind in _KINDS_BLOCKED_BY_CORRUPTION:
            raise errors.CorruptCluster
        if rpc_pb2.NOSPACE in raised and kind in _GROWING_KINDS:
            if isinstance(request, rpc_pb2.TxnRequest) and not has_put(request):
                return
            raise errors.NoSpace

    def _change_users(self, session: SqlConnection, command: KvCommand) -> Any:
        """Execute a command that changes users, roles or tokens. Raises an AuthRefusal."""
        request = command.request
        if command.kind is KvCommandKind.TOKEN_EXPIRE:
            auth_tables.delete_tokens(session, request.hashes)
            return rpc_pb2.AuthenticateResponse(header=self._header())
        if command.kind is KvCommandKind.AUTHENTICATE:
            self.auth.store_token(session, command.caller, bytes.fromhex(request.password))
        else:
            self.auth.apply_change(session, request)
        response = commands.empty_response(command.kind)
        response.header.revision = self._keys.revision
        return response

    def _speculative_view(self, session: SqlConnection) -> RevisionView:
        keys = self._keys
        return RevisionView(session, UNBOUNDED_ID, keys.revision, self._compact_revision, keys.latest_rows)

    def _txn(self, session: SqlConnection, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse:
        response = txn.execute_txn(request, self._speculative_view(session), self._keys)
        if has_multiple_operations(response):
            self._keys.operations.append(TXN_OP_MARKER)
        return response

    def _compact(self, session: SqlConnection, request: rpc_pb2.CompactionRequest) -> rpc_pb2.CompactionResponse:
        compaction.set_compact_revision(session, request.revision, self._compact_revision, self._keys.revision)
        self._compact_revision = request.revision
        return rpc_pb2.CompactionResponse(header=self._header())

    def _raise_revision(self, session: SqlConnection, request: rpc_pb2.CompactionRequest) -> rpc_pb2.CompactionResponse:
        """Skip the revisions that lost members may have issued, and compact, so that their watchers list again.

        The request's only number is the age of the data in seconds.
        """
        self._keys.revision = compaction.revision_after_recovery(self._keys.revision, age_s=request.revision)
        return self._compact(session, rpc_pb2.CompactionRequest(revision=self._keys.revision))

    def _compact_step(self, session: SqlConnection, request: rpc_pb2.CompactionRequest) -> rpc_pb2.CompactionResponse:
        self._require_compacted(request.revision)
        if compaction.run_compaction_step(session, request.revision, self._step_size):
            self._finished_compact_revision = max(self._finished_compact_revision, request.revision)
        return rpc_pb2.CompactionResponse(header=self._header())

    def _compact_rows(self, session: SqlConnection, request: commands.CompactRowsRequest) -> rpc_pb2.CompactionResponse:
        self._require_compacted(request.revision)
        compaction.delete_listed_rows(session, request)
        if request.is_final:
            self._finished_compact_revision = max(self._finished_compact_revision, request.revision)
        return rpc_pb2.CompactionResponse(header=self._header())

    def _require_compacted(self, revision: int) -> None:
        """Raise FutureRevision unless a compact revision of at least ``revision`` is committed."""
        if revision > self.compact_revision:  # the committed value, not the writer's
            raise errors.FutureRevision

    def _compact_hash(self, session: SqlConnection, result: rpc_pb2.HashKVResponse) -> rpc_pb2.CompactionResponse:
        """Store the HashKV checksum of a compact revision in the database.

        The leader computes the checksum before compaction deletes any rows.
        """
        revision = result.hash_revision
        store.set_compaction_meta(session, store.COMPACTION_HASH_PREFIX, revision, result.hash)
        return rpc_pb2.CompactionResponse(header=self._header())

    def _lease_grant(self, session: SqlConnection, request: rpc_pb2.LeaseGrantRequest) -> rpc_pb2.LeaseGrantResponse:
        if leases.lease_exists(session, request.ID):
            raise errors.LeaseExists
        leases.insert_lease(session, request.ID, request.TTL)
        self._lease_changes.append((request.ID, request.TTL))
        return rpc_pb2.LeaseGrantResponse(header=self._header(), ID=request.ID, TTL=request.TTL)

    def _lease_revoke(self, session: SqlConnection, request: rpc_pb2.LeaseRevokeRequest) -> rpc_pb2.LeaseRevokeResponse:
        self._keys.revoke_lease(session, request.ID)
        self._lease_changes.append((request.ID, REVOKED_TTL))
        return rpc_pb2.LeaseRevokeResponse(header=self._header())

    def _lease_expire_part(
        self, session: SqlConnection, request: rpc_pb2.LeaseRevokeRequest
    ) -> rpc_pb2.LeaseRevokeResponse:
        self._keys.revoke_lease_partially(session, request.ID)
        return rpc_pb2.LeaseRevokeResponse(header=self._header())

    def _alarm(self, session: SqlConnection, request: rpc_pb2.AlarmRequest) -> rpc_pb2.AlarmResponse:
        """Activate or deactivate one alarm, and return the affected alarm in the response.

        An alarm that was already active is returned too. Nothing changes for the type NONE (etcd
        behaviour) or for an unknown type, on which etcd would exit. No alarm is activated if
        ``MAX_ALARMS`` alarms are already active.
        """
        alarm, affected = (request.memberID, int(request.alarm)), AlarmSet()
        bindings = (request.memberID.to_bytes(8, "big"), alarm[1])
        if request.alarm not in (rpc_pb2.NOSPACE, rpc_pb2.CORRUPT):
            pass
        elif request.action == rpc_pb2.AlarmRequest.ACTIVATE and len(self._alarms) < MAX_ALARMS:
            list(session.execute("INSERT OR IGNORE INTO alarms VALUES(?, ?)", bindings))
            affected = AlarmSet({alarm})
            self._alarms |= affected
        elif request.action == rpc_pb2.AlarmRequest.DEACTIVATE:
            list(session.execute("DELETE FROM alarms WHERE member_id=? AND alarm=?", bindings))
            affected = self._alarms & {alarm}
            self._alarms -= affected
        return rpc_pb2.AlarmResponse(header=self._header(), alarms=alarm_messages(affected))

    def _defragment_step(
        self, session: SqlConnection, _request: rpc_pb2.DefragmentRequest
    ) -> rpc_pb2.DefragmentResponse:
        """Shrink the database file by up to ``DEFRAGMENT_STEP_PAGES`` free pages."""
        list(session.execute(f"PRAGMA incremental_vacuum({DEFRAGMENT_STEP_PAGES})"))
        return rpc_pb2.DefragmentResponse()  # no header (etcd behaviour)

    def _downgrade_change(self, session: SqlConnection, request: rpc_pb2.DowngradeRequest) -> rpc_pb2.DowngradeResponse:
        """Enable or cancel a downgrade. Cancelling when there is none succeeds (etcd behaviour)."""
        target = NO_DOWNGRADE
        if request.action == rpc_pb2.DowngradeRequest.ENABLE:
            if self._downgrade != NO_DOWNGRADE:
                raise errors.DowngradeInProgress
            target = parse_downgrade_target(request.version)
        if target != self._downgrade:
            store.set_meta(session, store.META_DOWNGRADE_TARGET, target)
            self._downgrade = target
        return rpc_pb2.DowngradeResponse(header=self._header())

    def _change_index(self, session: SqlConnection, request: sql_pb2.Statement) -> sql_pb2.ExecuteResponse:
        indexes.execute_index_statement(session, request.sql)
        return sql_pb2.ExecuteResponse(version=self._keys.revision)

    def _header(self) -> rpc_pb2.ResponseHeader:
        return rpc_pb2.ResponseHeader(revision=self._keys.revision)

    # --- event loop -------------------------------------------------------------------------------
    def before_apply(self, note: bytes) -> None:
        """Adopt the compact revision from a log entry's metadata, just before the entry is applied.

        Readers must know the new compact revision before they can see that the entry has deleted
        rows.
        """
        self.compact_revision = max(self.compact_revision, decode_kv_metadata(note).compact_revision)

    def on_applied(self, index: int, note: bytes) -> None:  # noqa: ARG002 (required by the interface)
        """Update the committed state from an applied entry's metadata, and notify subscribers."""
        decoded = decode_kv_metadata(note)
        self.has_schema = True
        if decoded.alarms is not None:
            self._stored_alarms = decoded.alarms
        if decoded.auth_version is not None:
            self.auth.on_applied(decoded.auth_version)
        self.downgrade_target = decoded.downgrade_target
        totals = map(add, self.operation_counts, decoded.operation_counts)
        self.operation_counts = tuple.__new__(OperationCounts, totals)
        self._advance(decoded.revision, decoded.compact_revision, decoded.finished_compact_revision)
        if decoded.leases is None or decoded.leases:
            ahead = self._unapplied_lease_changes
            own = bool(ahead) and ahead[0][0] is note
            # The member that executed the batch has the full list. That is better than reloading
            # the table, which cannot show that a lease was revoked and granted again with the same
            # id.
            changed = ahead[0][1] if own else decoded.leases
            for listener in self._lease_listeners:
                listener(changed)
            if own:
                ahead.popleft()

    def reload_state(self, session: SqlConnection) -> None:
        """Reload the committed state from the tables, after startup or a snapshot installation."""
        self.has_schema = store.has_tables(session)
        if not self.has_schema:
            return
        self._stored_alarms = _load_alarms(session)
        self.auth.reload(session)
        self.downgrade_target = get_meta(session, store.META_DOWNGRADE_TARGET, NO_DOWNGRADE)
        self._advance(
            store.current_revision(session),
            get_meta(session, store.META_COMPACT_REVISION, NEVER_COMPACTED),
            get_meta(session, store.META_COMPACT_FINISHED, NEVER_COMPACTED),
        )
        for listener in self._lease_listeners:
            listener(None)

    def set_disk_full_members(self, member_ids: frozenset[int]) -> None:
        """Record which members have a full disk.

        A NOSPACE alarm is reported for each of these members until a later call omits it. These
        alarms are kept only in memory.
        """
        self._disk_alarms = frozenset((each, int(rpc_pb2.NOSPACE)) for each in member_ids)

    def set_quota(self, quota_bytes: int) -> None:
        """Ignore the cluster-wide database size limit, which does not apply to the etcd keyspace.

        For the keyspace, each member enforces the quota from its own configuration instead.
        """

    def _advance(self, revision: int, compact_revision: int, compact_finished: int) -> None:
        compacting = compact_revision > compact_finished or compact_finished > self.finished_compact_revision
        self.compact_revision = max(self.compact_revision, compact_revision)
        self.finished_compact_revision = max(self.finished_compact_revision, compact_finished)
        if revision > self.revision:
            self.revision = revision
            for on_revision in self._revision_listeners:
                on_revision(revision)
        if compacting:
            for on_compaction in self._compaction_listeners:
                on_compaction()


def _load_alarms(session: SqlConnection) -> AlarmSet:
    rows = session.execute("SELECT member_id, alarm FROM alarms")
    return frozenset((int.from_bytes(row[0], "big"), row[1]) for row in rows)


def alarm_messages(raised: AlarmSet) -> list[rpc_pb2.AlarmMember]:
    """Convert alarms to AlarmMember messages, ordered by member id and type."""
    return [rpc_pb2.AlarmMember(memberID=member, alarm=alarm) for member, alarm in sorted(raised)]  # type: ignore[arg-type]


def parse_downgrade_target(version: str) -> int:
    """Parse the version to downgrade to, X.Y or X.Y.Z, and pack X and Y into one integer.

    Raises WrongDowngradeVersion.
    """
    matched = _VERSION.fullmatch(version)
    if matched is None:
        raise errors.WrongDowngradeVersion
    return int(matched[1]) << _MAJOR_SHIFT | int(matched[2])


def format_downgrade_target(target: int) -> str:
    """Format a downgrade's target version, which is packed into an integer, as "X.Y.0".

    Returns an empty string for 0, which means that no downgrade is in progress.
    """
    return f"{target >> _MAJOR_SHIFT}.{target & (1 << _MAJOR_SHIFT) - 1}.0" if target else ""
