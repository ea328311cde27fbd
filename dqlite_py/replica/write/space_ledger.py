"""The leader's estimate of every member's free disk space: the reported space, minus writes that are under way.

A member's report reflects the log up to its applied index. The ledger subtracts the space for
entries proposed after that index, and the space that running transactions have reserved. See
DESIGN.md, "Admission by free space".
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.free_space import FreeSpaceFloors, SpaceReport

# A member that lags by more entries is charged for the newest ones only.
_MAX_CHARGES: Final = 8192
# In this time a member that is short of space checkpoints and trims its log.
_RECLAIM_S: Final = 4.0


class DiskCost(NamedTuple):
    """The bytes of disk space that writes need until they are checkpointed.

    There is one amount for a server, and one for a witness, which stores only the log.
    """

    server_bytes: int
    witness_bytes: int  # a witness stores only the log


NO_DISK_COST: Final = DiskCost(0, 0)


class SpaceShortage(NamedTuple):
    """The amounts that explain why a write does not fit on a member's disk."""

    member: str
    available_bytes: int  # after the other writes in progress
    needed_bytes: int
    floor_bytes: int


class SpaceReservation(Protocol):
    """The disk space that a running transaction has claimed."""

    cost: DiskCost  # so far; updated by the transaction's writer thread


@dataclass(slots=True)
class FixedReservation:
    """The disk space of a transaction that has been executed, and whose parts are being proposed."""

    cost: DiskCost


class _Totals(NamedTuple):
    """The cumulative bytes of disk space needed by all writes that this member has proposed since it started."""

    server_bytes: int
    witness_bytes: int
    keys_bytes: int  # of the primary database only


class _Account(NamedTuple):
    """The leader's estimate of the free space on one member's disk.

    The ledger keeps one running total of the bytes that proposed writes need. The member's
    available space is ``base_bytes`` minus that total. A new write therefore changes only the
    total, and no member's account. ``keys_base_bytes`` works the same way, with a separate total
    that counts only etcd's writes.
    """

    member: Member
    floors: FreeSpaceFloors
    base_bytes: int
    keys_base_bytes: int


class SpaceLedger:
    """Decides on the leader whether etcd's writes fit on a quorum's disks, and SQL writes on every voter's.

    Event loop only, except for ``find_shortage``.
    """

    def __init__(self, alarms_changed: Callable[[frozenset[int]], None], now_s: Callable[[], float]) -> None:
        """Create an empty ledger.

        ``alarms_changed`` is called with the ids of the members that lack disk space for etcd
        writes, when that set changes.
        """
        self._alarms_changed = alarms_changed
        self._now_s = now_s
        self._paused_until_s = -math.inf
        self.full_members: frozenset[int] = frozenset()
        self._totals = _Totals(0, 0, 0)
        self._charges: deque[tuple[int, _Totals]] = deque(maxlen=_MAX_CHARGES)  # totals before each
        self._accounts: tuple[_Account, ...] = ()
        self._keys_limit_bytes = sys.maxsize  # the total for keys at which no quorum has space
        self._spare_voters = 0
        self.reservations: dict[int, SpaceReservation] = {}  # by the creation index of the database

    def charge(self, index: int, server_bytes: int, witness_bytes: int, *, keys: bool) -> None:
        """Count the disk space of a proposed write against every member's free space.

        ``index`` is the write's last log entry. The charge applies to a member until it reports its
        free space at that index or a later one.
        """
        before = self._totals
        self._charges.append((index, before))
        self._totals = _Totals(
            before.server_bytes + server_bytes,
            before.witness_bytes + witness_bytes,
            before.keys_bytes + keys * server_bytes,
        )

    def clear_charges(self) -> None:
        """Forget the disk space counted for proposed writes, after a change of role.

        Their log indexes may be reused.
        """
        self._charges.clear()

    def update_from_reports(self, reports: Iterable[tuple[Member, SpaceReport]], spare_voters: int) -> None:
        """Recompute each member's available disk space from its free-space report.

        A member that is not in ``reports`` is not checked, so it blocks no write. ``spare_voters`` is the
        number of running voters beyond a quorum. That many full disks do not stop etcd's writes.
        """
        accounts: list[_Account] = []
        charges = self._charges
        for member, report in sorted(reports, key=lambda pair: pair[1].applied_index):
            while charges and charges[0][0] <= report.applied_index:
                charges.popleft()
            covered = charges[0][1] if charges else self._totals
            if not accounts:  # keep the remaining charges for the slowest member's next report
                charges = charges.copy()
            total_bytes = covered.witness_bytes if member.is_witness else covered.server_bytes
            accounts.append(
                _Account(
                    member,
                    report.floors,
                    report.available_bytes + total_bytes,
                    report.available_bytes + covered.keys_bytes,
                )
            )
        self._accounts = tuple(accounts)
        self._spare_voters = spare_voters
        self._keys_limit_bytes = self._quorum_limit(each.keys_base_bytes - each.floors.keys_bytes for each in accounts)

    def _quorum_limit(self, limits_bytes: Iterable[int]) -> int:
        """Return the highest of the members' limits that a quorum meets."""
        return min(sorted(limits_bytes)[self._spare_voters :], default=sys.maxsize)

    @property
    def needs_fresh_reports(self) -> bool:
        """Whether the members must report their free disk space again, after heavy writing.

        They must if the writes since their last reports exceed 1/16 of the space that any server
        has left for SQL writes. A full server does not count while the cluster continues without it.
        """
        if not self._charges:
            return False
        total_bytes = self._totals.server_bytes
        uncovered_bytes = total_bytes - self._charges[0][1].server_bytes
        return any(
            16 * uncovered_bytes > each.base_bytes - total_bytes - each.floors.sql_bytes
            for each in self._accounts
            if not each.member.is_witness and (self.full_members or self._free_bytes_for_keys(each) >= 0)
        )

    # --- keys -----------------------------------------------------------------------------------
    # SQL writes in progress do not count here: they leave the space for keys free, and part of
    # their cost is already in the reports.
    def raise_alarms_for_batch(self, cost_bytes: int) -> None:
        """If no quorum has space for ``cost_bytes`` more of etcd writes, raise the alarms of those that lack it."""
        if self._totals.keys_bytes + cost_bytes > self._keys_limit_bytes:
            full = {each.member.id for each in self._accounts if self._free_bytes_for_keys(each) < cost_bytes}
            self.set_alarms(self.full_members | full)

    def max_deletion_bytes(self) -> int:
        """Return how many bytes of pages a large deletion of keys may change without using a quorum's reserves.

        A server may store each page three times: in the log, in the overflow file and in the
        database file.
        """
        costs, limits = [each.cost for each in self.reservations.values()], []
        for member, floors, base_bytes, _ in self._accounts:
            kind = int(member.is_witness)
            free_bytes = base_bytes - self._totals[kind] - sum(cost[kind] for cost in costs) - floors.reserve_bytes
            limits.append(free_bytes if member.is_witness else free_bytes // 3)
        return self._quorum_limit(limits)

    def update_alarms(self) -> None:
        """Raise the NOSPACE alarms of the full members if they leave no quorum, and clear all others.

        An alarm is cleared only with a margin of space, to avoid flapping.
        """
        full = set()
        for account in self._accounts:
            is_raised = account.member.id in self.full_members
            if self._free_bytes_for_keys(account) < is_raised * (account.floors.keys_bytes // 8):
                full.add(account.member.id)
        self.set_alarms(frozenset(full if len(full) > self._spare_voters else ()))

    def set_alarms(self, member_ids: frozenset[int]) -> None:
        """Set the members that have a NOSPACE alarm, and call ``alarms_changed`` if that set has changed."""
        if member_ids != self.full_members:
            self.full_members = member_ids
            self._alarms_changed(member_ids)

    def _free_bytes_for_keys(self, account: _Account) -> int:
        return account.keys_base_bytes - self._totals.keys_bytes - account.floors.keys_bytes

    # --- SQL ------------------------------------------------------------------------------------
    def throttle_writes_after_deletion(self, cost: DiskCost) -> None:
        """Throttle SQL writes after a deletion has used the disk's reserve.

        The reserve is the free space that is set aside for the log and for checkpoints. Deleting
        data needs disk space at first, and ``cost`` has the bytes that this deletion needs. SQL
        writes pause for a time proportional to those bytes. On average, deletions may thus write
        one reserve's worth of bytes every ``_RECLAIM_S`` seconds. A burst may use half the reserve.
        """
        reserve_bytes = min((each.floors.reserve_bytes for each in self._accounts), default=0)
        if reserve_bytes:
            start_s = max(self._paused_until_s, self._now_s() - _RECLAIM_S / 2)
            self._paused_until_s = start_s + _RECLAIM_S * cost.server_bytes / reserve_bytes

    @property
    def are_sql_writes_paused(self) -> bool:
        """Whether SQL writes must wait while a nearly full disk recovers from recent deletions.

        Deletions use disk space at first, which the next checkpoint frees.
        """
        return self._now_s() < self._paused_until_s

    def find_shortage(
        self, cost: DiskCost, floor_of: Callable[[FreeSpaceFloors], int | None], own: SpaceReservation | None = None
    ) -> SpaceShortage | None:
        """(on any thread) Check whether a write fits on every voter's disk.

        Returns the first shortage found, or None if the write fits. ``cost`` has the bytes that the
        write needs. ``floor_of`` returns how many bytes must remain free on a member's disk, or
        None to skip that member.

        A transaction must record ``cost`` in its ``SpaceReservation`` before this call. Of two
        concurrent transactions, at least one then sees the space that the other needs.
        """
        # Reservations are read first, because each is charged before it is released.
        others = [each.cost for each in tuple(self.reservations.values()) if each is not own]
        accounts, totals = self._accounts, self._totals
        for member, floors, base_bytes, _ in accounts:
            floor_bytes, kind = floor_of(floors), int(member.is_witness)
            available_bytes = base_bytes - totals[kind] - sum(other[kind] for other in others)
            if floor_bytes is not None and available_bytes - cost[kind] < floor_bytes:
                name = member.name or f"{member.id:x}"
                return SpaceShortage(name, available_bytes, cost[kind], floor_bytes)
        return None
