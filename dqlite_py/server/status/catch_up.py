"""Diagnosis of members that cannot catch up now, or could not after an outage."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb.admin_pb2 import CatchUpDelay, DescribeResponse, DiskSpace
from dqlite_py.pb.rpc_pb2 import Member
from dqlite_py.server.status.disks import is_too_full_for_puts
from dqlite_py.server.status.formatting import format_size
from dqlite_py.server.status.problem import Finding, Severity, without_markup

_PAIR: Final = 2  # with this many voting servers, each of them has the only other copy


class VotingServer(NamedTuple):
    """The facts about a voting server that decide whether it can send and receive snapshots."""

    name: str
    disk: DiskSpace | None


def delays_by_member(descriptions: Sequence[DescribeResponse]) -> dict[int, CatchUpDelay]:
    """Return one delay for each lagging member, preferably one that blocks it.

    An older server lists a fault whose cause it does not know as a delay. Those are left out.
    """
    faults = {(one.member_id, one.reason) for each in descriptions for one in each.faults}
    listed = (one for each in descriptions for one in each.delays if (one.member_id, one.reason) not in faults)
    delays: dict[int, CatchUpDelay] = {}
    for delay in sorted(listed, key=lambda one: not one.is_blocked):
        delays.setdefault(delay.member_id, delay)
    return delays


def delay_finding(name: str, delay: CatchUpDelay, *, is_voter: bool, was_queried: bool) -> Finding:
    """Return the finding for a member that receives a snapshot, or cannot catch up."""
    return Finding(
        f"member {name} {'cannot catch' if delay.is_blocked else 'is catching'} up: {printable(delay.reason)}",
        without_markup(printable(delay.remedy)),
        Severity.CRITICAL if delay.is_blocked and is_voter else Severity.WARNING,
        is_transient=not delay.is_blocked,
        is_about_other_member=not was_queried,
    )


def refused_join_findings(descriptions: Iterable[DescribeResponse], joined_names: Sequence[str]) -> Iterator[Finding]:
    """Yield a note for each server that was recently refused, unless it has since joined through another member."""
    refusals = {refusal.name: refusal for described in descriptions for refusal in described.refused_joins}
    for name, refusal in refusals.items():
        if not (refusal.is_temporary and name in joined_names):
            remedy = "it retries by itself; resolve the other problems first" if refusal.is_temporary else ""
            problem = f"the server {printable(name)} was not allowed to join: {printable(refusal.reason)}"
            yield Finding(problem, remedy, is_advisory=True)


def repair_risks(servers: Sequence[VotingServer], data_bytes: int, *, has_witness: bool) -> Iterator[Finding]:
    """Yield a warning for each lack of space that would keep the cluster from recovering from the loss of a member."""
    if len(servers) < _PAIR or not data_bytes:
        return
    for name, disk in servers:
        if len(servers) == _PAIR and disk is not None and disk.free_bytes < data_bytes:
            need = "catch up after a long outage" if has_witness else "replace a damaged file"
            yield Finding(
                f"the disk of {name} has no room for a second copy of the databases ({format_size(data_bytes)}), "
                f"which one of only two servers needs to {need}",
                f"free {format_size(data_bytes + disk.sql_floor_bytes - disk.free_bytes)} on that disk, "
                "or add a third server",
                is_about_other_member=True,
            )
    full = [one.name for one in servers if one.disk is not None and is_too_full_for_puts(one.disk)]
    if len(full) >= len(servers) - 1:
        yield Finding(
            f"a lost member may be impossible to replace, because the space to send a snapshot is lacking on "
            f"{', '.join(full)}",
            "free some space there (see docs/disk-space.md)",
            is_about_other_member=True,
        )


def fault_tolerance_notes(members: Iterable[Member]) -> list[str]:
    """Return a note if a cluster has several voters, and yet cannot continue without any one of them."""
    if sum(not member.isLearner for member in members) != _PAIR:
        return []
    return ["with two voters, the loss of either stops the cluster until it is reset. Add a third server or a witness"]
