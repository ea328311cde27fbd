"""The cluster overview: the current problems, the members and the dashboard metrics.

The member that receives the request builds the overview from the reports of all members. The web
status page and `dqlite-py top` both display it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final

from dqlite_py.cluster.join_protocol import member_to_pb
from dqlite_py.errors import DqliteError, PeerUnreachable
from dqlite_py.replica.replica import Replica
from dqlite_py.server.api.admin import redact_description
from dqlite_py.server.status import report
from dqlite_py.server.status.contract import REPORT_PEER_CALL
from dqlite_py.server.status.dashboard import ClusterDashboard
from dqlite_py.server.status.findings import (
    ClusterView,
    UnreachableServer,
    client_addresses,
    defer_without_quorum,
    diagnose_cluster,
    member_name,
)
from dqlite_py.server.status.formatting import NO_PEER_RESPONSE_REASON, PEER_UNREACHABLE_REASON
from dqlite_py.server.status.problem import Finding, Severity, by_severity, capitalize
from dqlite_py.server.status.report import MemberReport
from dqlite_py.server.status.samples import SAMPLE_INTERVAL_S

REPORT_TIMEOUT_S: Final = 2.0
CACHE_TTL_S: Final = 1.0  # requests within this time share one result
RECHECK_DELAY_S: Final = 0.3  # before a transient finding is checked again


class OverviewCollector:
    """Collects the reports of all members and builds the cluster overview.

    Use only on the event loop.

    Backup destinations, their errors and the names of databases are included only if ``detailed``.
    """

    def __init__(self, replica: Replica, *, detailed: bool) -> None:
        self._replica = replica
        self._detailed = detailed
        self._lock = asyncio.Lock()
        self._latest: dict[str, Any] = {}
        self._taken_s = -CACHE_TTL_S

    async def collect(self) -> dict[str, Any]:
        """Return the cluster overview as JSON values. The result is cached for ``CACHE_TTL_S``."""
        now_s = asyncio.get_running_loop().time
        async with self._lock:
            if now_s() - self._taken_s >= CACHE_TTL_S:
                self._latest = await self._collect_uncached()
                self._taken_s = now_s()
            return self._latest

    async def _collect_uncached(self) -> dict[str, Any]:
        before, reports = await self._fetch_reports()
        now = before
        if any(finding.is_transient for finding in diagnose_cluster(before, now, time.time())):
            await asyncio.sleep(RECHECK_DELAY_S)
            now, reports = await self._fetch_reports()
        return build_overview(before, now, reports, self._replica.member_id, time.time())

    async def _fetch_reports(self) -> tuple[ClusterView, dict[int, MemberReport]]:
        """Request the reports of all members concurrently."""
        taken_s = time.monotonic()
        members = self._replica.members()
        results = await asyncio.gather(*(self._fetch_report(one.id) for one in members))
        reports: dict[int, MemberReport] = {}
        unreachable = []
        for member, packed in zip(members, results, strict=True):
            address = next(iter(client_addresses(member_to_pb(member))), f"{member.id:x}")
            if isinstance(packed, bytes):
                reports[member.id] = report.decode_report(packed, address)
                if not self._detailed:
                    redact_description(reports[member.id].server.description)
            # A missing witness is reported through its peers' connections.
            elif member.client_urls:
                unreachable.append(UnreachableServer(address, packed))
        servers = tuple(one.server for one in reports.values())
        return ClusterView(taken_s, servers, tuple(unreachable)), reports

    async def _fetch_report(self, member_id: int) -> bytes | str:
        """Request a member's status report over the peer connection.

        On success, returns the encoded report as bytes. On failure, returns the reason as a string.
        """
        try:
            return await self._replica.call_member(member_id, REPORT_PEER_CALL, b"", REPORT_TIMEOUT_S)
        except PeerUnreachable:
            return PEER_UNREACHABLE_REASON
        except DqliteError:
            return NO_PEER_RESPONSE_REASON


def build_overview(
    before: ClusterView, now: ClusterView, reports: Mapping[int, MemberReport], own_id: int, now_s: float
) -> dict[str, Any]:
    """Build the cluster overview (problems, members and dashboard metrics) as a JSON-serializable
    dictionary.

    ``own_id`` is this member's id, and ``now_s`` is the Unix time. ``now`` holds the servers'
    current status reports. ``before`` holds earlier ones, which show whether lagging members are
    catching up.
    """
    dashboard = ClusterDashboard(now, reports, reports[own_id], now_s)
    warnings = (defer_without_quorum(now, warning) for warning in dashboard.warnings())
    findings = by_severity([*diagnose_cluster(before, now, now_s), *warnings])
    members = sorted(now.members, key=lambda one: str(one.name))
    return {
        "cluster_id": f"{reports[own_id].server.status.header.cluster_id:x}",
        "auth_enabled": now.auth_enabled,
        "seen_by": member_name(now, own_id),
        "at_s": round(now_s),
        "interval_s": SAMPLE_INTERVAL_S,
        "findings": [_finding_to_json(finding) for finding in findings],
        "members": [dashboard.member_summary(one) for one in members],
        "figures": [asdict(one) for one in dashboard.cluster_tiles()],
    }


def _finding_to_json(finding: Finding) -> dict[str, Any]:
    return {
        "what": capitalize(finding.problem),
        "remedy": capitalize(finding.remedy),
        "severity": "warning" if finding.severity is Severity.WARNING else "critical",
        "keyspace_quota": finding.is_about_keyspace_quota,
    }
