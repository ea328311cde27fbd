"""Diagnosis of low disk space on the members, for the cluster status."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dqlite_py.pb.admin_pb2 import DescribeResponse, DiskSpace
from dqlite_py.server.status.formatting import format_size
from dqlite_py.server.status.problem import Finding, Severity

LOW_DISK_REMEDY: Final = "free some space on that disk, or delete data (see docs/disk-space.md)"
# A disk is low below this multiple of its SQL floor. The alert DiskNearlyFull uses the same.
LOW_DISK_FACTOR: Final = 2
# Writes stop a little above a floor, because the next one would cross it.
_FULL_FACTOR: Final = 1.125


def disk_space_by_member(servers: Iterable[tuple[int, DescribeResponse]]) -> dict[int, DiskSpace]:
    """Return each member's disk space by member id.

    Servers also report the disks of their peers. A member's own report takes precedence over those.
    """
    disks: dict[int, DiskSpace] = {}
    for server_id, described in servers:
        for disk in described.disks:
            if disk.member_id == server_id or disk.member_id not in disks:
                disks[disk.member_id] = disk
    return disks


def is_low_on_space(disk: DiskSpace) -> bool:
    """Return whether a disk is so low on space that an operator should be warned."""
    return disk.available_bytes < LOW_DISK_FACTOR * disk.sql_floor_bytes


def is_too_full_for_puts(disk: DiskSpace) -> bool:
    """Return whether a member's disk is so full that it does not count toward a quorum for etcd's puts."""
    return disk.available_bytes < _FULL_FACTOR * disk.keys_floor_bytes


def disk_finding(name: str, disk: DiskSpace, *, is_learner: bool, stops_puts: bool) -> Finding:
    """Return the finding for a disk that is low on space: how much is left, and what stops working."""
    state, severity = f"nearly full; SQL writes stop at {format_size(disk.sql_floor_bytes)}", Severity.WARNING
    if is_learner:
        state = "nearly full, so this learner will fall behind"
    elif is_too_full_for_puts(disk) and not stops_puts:
        state, severity = "full, so SQL writes are refused, and puts depend on the other members", Severity.CRITICAL
    elif is_too_full_for_puts(disk):
        state, severity = "full, so SQL writes and puts are refused", Severity.CRITICAL
    elif disk.available_bytes < _FULL_FACTOR * disk.sql_floor_bytes:
        state, severity = "full, so SQL databases cannot grow", Severity.CRITICAL
    available = format_size(max(0, disk.available_bytes))
    return Finding(f"the disk of {name} ({available} available) is {state}", LOW_DISK_REMEDY, severity)
