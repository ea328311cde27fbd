"""The budget that aborts a SQL transaction when it exceeds its quota or a member's free space."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Final

from dqlite_py.lib.system.time_slices import wait_if_slice_expired
from dqlite_py.replica.contract import WriteIntent
from dqlite_py.replica.core.free_space import FreeSpaceFloors
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.sqlite.statement_errors import SQLITE_FULL, StatementError
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.write.space_ledger import NO_DISK_COST, DiskCost, SpaceLedger, SpaceShortage

# Deletions may enlarge a database by this much while its disk is full: they write idempotency
# records and the change feed.
_DELETION_GROWTH_BYTES: Final = 256 << 10
_SMALLER_STEPS: Final = "Delete fewer rows at once, and run VACUUM outside of a transaction"
_SQL_FLOOR: Final[Callable[[FreeSpaceFloors], int]] = attrgetter("sql_bytes")
_IN_PLACE_FLOOR: Final[Callable[[FreeSpaceFloors], int]] = attrgetter("sql_in_place_bytes")
_RESERVE: Final[Callable[[FreeSpaceFloors], int]] = attrgetter("reserve_bytes")


class WriteBudget:
    """Enforces one database's size quota, and the minimum free space on each member's disk, on the leader.

    It implements ``sqlite.batch.TransactionWriteBudget``. Methods marked "on the writer thread" run on the database's
    writer thread, and the others on the event loop.
    """

    def __init__(self, hosted: HostedDatabase, intent: WriteIntent, ledger: SpaceLedger, large_bytes: int) -> None:
        """Create the budget of one database.

        A transaction that writes more than ``large_bytes`` of pages spills them to a file, and so
        needs more disk space.
        """
        self._hosted = hosted
        self._intent = intent
        self._ledger = ledger
        self._large_bytes = large_bytes
        self.cost = NO_DISK_COST
        self._start_bytes = 0  # the size of the database when the transaction began
        self._growth_left_bytes = _DELETION_GROWTH_BYTES
        self._growth_taken_bytes = 0  # the part of that allowance which this transaction uses
        self._overdraws = False  # the running transaction is a small deletion below the reserve

    def reserve(self) -> None:
        """Start reserving disk space for this database's next transaction.

        Concurrent writes to other databases then cannot count on the same space.
        """
        self._ledger.reservations[self._hosted.record.creation_index] = self

    def release(self) -> None:
        """Release the disk space reserved for a transaction, after it has ended or has been counted as proposed."""
        self._ledger.reservations.pop(self._hosted.record.creation_index, None)
        self.cost = NO_DISK_COST

    def charge_ledger(self, index: int) -> None:
        """Count a transaction's reserved disk space as used, now that it is proposed at log index ``index``."""
        self._ledger.charge(index, *self.cost, keys=False)
        self._growth_left_bytes -= self._growth_taken_bytes
        if self._overdraws:
            self._ledger.throttle_writes_after_deletion(self.cost)
        self.release()

    def begin(self) -> None:
        """(on the writer thread) Reset the budget at the start of a transaction."""
        self.cost, self._growth_taken_bytes, self._overdraws = NO_DISK_COST, 0, False
        self._start_bytes = self._hosted.db.size_bytes
        self._intent.reset()

    def check_usage(self, written_bytes: int, size_bytes: int) -> StatementError | None:
        """(on the writer thread) Check the transaction against the quota and free disk space.

        Returns a SQLITE_FULL error if it exceeds the quota or a member's free space, or else None.

        This quota check is approximate. The state machine checks the quota exactly when a request
        ends.
        """
        wait_if_slice_expired()  # a few steps of a statement can write hundreds of megabytes
        quota_bytes, intent = self._hosted.record.quota_bytes, self._intent
        if not intent.is_subject_to_budget:
            return None
        if quota_bytes and size_bytes > max(quota_bytes, self._start_bytes) + intent.quota_exempt_bytes:
            # The command line recognizes a quota error by "the database may have".
            return _full(f"quota exceeded: the database may have at most {quota_bytes} bytes")
        return self.check_free_space(written_bytes, size_bytes, deletes=intent.only_deletes)

    def check_free_space(self, written_bytes: int, size_bytes: int, *, deletes: bool = False) -> StatementError | None:
        """(on the writer thread) Check that the transaction fits on every member's disk.

        Returns a SQLITE_FULL error if it does not, or else None.

        Unlike ``check_usage``, this ignores the database's quota.
        """
        # Rolling back a savepoint does not shrink the overflow file.
        written_bytes = max(written_bytes, self.cost.witness_bytes)
        growth_bytes = max(0, size_bytes - self._start_bytes)
        self.cost = cost = disk_cost_of(written_bytes, growth_bytes, self._large_bytes)
        self._growth_taken_bytes, self._overdraws = 0, False
        floor_of = _SQL_FLOOR if growth_bytes else _IN_PLACE_FLOOR
        shortage = self._ledger.find_shortage(cost, floor_of, self)
        if shortage is None:
            if growth_bytes:
                self._growth_left_bytes = _DELETION_GROWTH_BYTES
            return None
        if not deletes or growth_bytes > self._growth_left_bytes:
            return disk_full_error(shortage)
        self._growth_taken_bytes = growth_bytes
        return self._spend_on_deletion(cost)

    def _spend_on_deletion(self, cost: DiskCost) -> StatementError | None:
        """Decide whether a deletion may run on a nearly full disk.

        Return None if so, or else a SQLITE_FULL error.

        A deletion may run if it leaves the space reserved for the log and checkpoints free. A small
        deletion may even use that space, but later writes are then throttled.
        """
        if self._ledger.find_shortage(cost, _RESERVE, self) is None:
            return None

        def floor_unless_small(floors: FreeSpaceFloors) -> int | None:
            is_small = cost.witness_bytes <= floors.reserve_bytes // 8
            return None if is_small else floors.reserve_bytes

        self._overdraws = True
        shortage = self._ledger.find_shortage(cost, floor_unless_small, self)
        return None if shortage is None else disk_full_error(shortage, _SMALLER_STEPS)


def write_budget_for(hosted: HostedDatabase, ledger: SpaceLedger, limits: ReplicaLimits) -> WriteBudget | None:
    """Return the object that enforces a database's quota and disk-space limits.

    Returns None if the database's state machine is not subject to them.
    """
    intent, large_bytes = hosted.machine.write_intent, limits.multi_part_threshold_bytes
    return None if intent is None else WriteBudget(hosted, intent, ledger, large_bytes)


def disk_cost_of(written_bytes: int, growth_bytes: int, large_bytes: int) -> DiskCost:
    """Return the bytes of disk space that a transaction needs until it is checkpointed.

    Every written page is counted twice. One copy is in the Raft log. The second depends on the size
    of the transaction:

    - Small transaction: a new page extends the database file. For an existing page, the checkpoint
      saves the old content for crash recovery.
    - Large transaction: the page is in the file to which the in-memory WAL spills. Growth of the
      database file is counted in addition.
    """
    extra_bytes = min(growth_bytes, written_bytes) if written_bytes > large_bytes else 0
    return DiskCost(2 * written_bytes + extra_bytes, written_bytes)


def disk_full_error(
    shortage: SpaceShortage, remedy: str = "Delete data and run VACUUM, or free space on that member"
) -> StatementError:
    """Return the SQLITE_FULL error for a write that does not fit on a member's disk."""
    available, needed, floor = (f"{max(0, size) / (1 << 20):.1f} MiB" for size in shortage[1:])
    return _full(
        f"database or disk is full: {shortage.member} lacks disk space ({available} available, "
        f"{needed} needed, {floor} must stay free). {remedy}"
    )


def _full(message: str) -> StatementError:
    return StatementError(code=SQLITE_FULL, message=message, statement=0, offset=-1)
