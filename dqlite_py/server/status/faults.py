"""Findings about sick machines: the faults that members diagnose, and advice for members that do not respond."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb.admin_pb2 import DescribeResponse, MemberFault
from dqlite_py.server.status.problem import Finding, Severity, without_markup

# Values of ``MemberFault.cause``.
K3S_CAUSE: Final = "k3s"
NO_SPACE_CAUSE: Final = "no-space"
SLOW_DISK_CAUSE: Final = "slow-disk"

FROZEN_ADVICE: Final = (
    "check whether its process is frozen or lacks CPU time or memory, and whether the network drops its packets"
)
SILENT_ADVICE: Final = (
    "check whether its machine is off, frozen or out of memory, and whether the network drops its packets"
)
DROPPED_PACKETS_ADVICE: Final = (
    "connections between running members time out. If one has just started at a new address, retry in a minute. "
    "Otherwise, check the network for packet loss, for a firewall rule, and for a wrong MTU"
)
CONNECTED_ADVICE: Final = "the members are connected, so check their logs for slow disks and for a lack of CPU time"
EXITED_ADVICE: Final = "start it. If it exits again, its log ends with the cause, such as a read-only disk"


def distinct_faults(servers: Iterable[tuple[int, DescribeResponse]]) -> list[MemberFault]:
    """Return one fault for each member and cause. A member's own report takes precedence.

    About k3s, only that report counts if it is there, because the others learn of a start seconds later.
    """
    faults: dict[tuple[int, str], MemberFault] = {}
    descriptions = list(servers)
    present = {server_id for server_id, described in descriptions if described.HasField("has_k3s")}
    for server_id, described in descriptions:
        for fault in described.faults:
            key, is_outdated = (fault.member_id, fault.cause), fault.cause == K3S_CAUSE and fault.member_id in present
            if fault.member_id == server_id or not (key in faults or is_outdated):
                faults[key] = fault
    return list(faults.values())


def fault_finding(name: str, fault: MemberFault, *, is_voter: bool, was_queried: bool) -> Finding:
    """Return the finding for a fault. It is only a warning if the member itself usually still serves."""
    return Finding(
        f"member {name} is unhealthy: {printable(fault.reason)}",
        without_markup(printable(fault.remedy)),
        Severity.CRITICAL if is_voter and fault.cause not in (SLOW_DISK_CAUSE, K3S_CAUSE) else Severity.WARNING,
        is_about_other_member=not was_queried,
    )
