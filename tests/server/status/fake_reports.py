"""Fake reports of a cluster that has run for an hour, for screenshots and tests."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, Final

from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.findings import ClusterView, ServerReport, UnreachableServer
from dqlite_py.server.status.formatting import PEER_UNREACHABLE_REASON
from dqlite_py.server.status.overview import build_overview
from dqlite_py.server.status.report import MemberReport
from dqlite_py.server.status.samples import RETAINED_SAMPLES, SAMPLE_INTERVAL_S
from dqlite_py.version import RELEASE

NOW_S: Final = 1_798_077_600  # 2026-12-24 02:00 UTC
NEWEST: Final = NOW_S // SAMPLE_INTERVAL_S
MIB: Final = 1 << 20
CLUSTER_ID: Final = 0x5C1E_A27B_90D4_63F8
Line = list[float | None]


def members(names: Sequence[str]) -> list[rpc_pb2.Member]:
    """Return a member list; ids count from 1."""
    return [
        rpc_pb2.Member(ID=at, name=name, clientURLs=[f"https://10.0.0.{at}:2379"]) for at, name in enumerate(names, 1)
    ]


def report(
    names: Sequence[str],
    member_id: int,
    hour: Mapping[str, Line] | None = None,
    now: Mapping[str, float] | None = None,
    **status: Any,
) -> MemberReport:
    """Return a fake report of one member. The first member is the leader."""
    lines = hour or {}
    known = {name: line[-1] for name, line in lines.items()}
    fields = {"leader": 1, "raftIndex": 100, "raftAppliedIndex": 100, "raftTerm": 2} | status
    answer = ServerReport(
        f"10.0.0.{member_id}:2379",
        rpc_pb2.StatusResponse(
            header=rpc_pb2.ResponseHeader(cluster_id=CLUSTER_ID, member_id=member_id, revision=48_213), **fields
        ),
        tuple(members(names)),
        description=admin_pb2.DescribeResponse(
            version=RELEASE.removesuffix(".dev0"),
            auth_enabled=True,
            files=[
                admin_pb2.DatedFile(
                    port="client",
                    kind="server",
                    name=names[member_id - 1],
                    begins_s=NOW_S - 200 * 86400,
                    ends_s=NOW_S + (160 + member_id) * 86400,
                )
            ],
        ),
        certificate=None,
    )
    return MemberReport(answer, known | dict(now or {}), lines, NEWEST, NOW_S)


def busy_hour(member_id: int, seed: int = 7) -> dict[str, Line]:
    """Return an hour of samples for a member of a busy cluster."""
    random = Random(seed)  # the same writes on all members
    applied, lines = 40_000.0, []
    for at in range(RETAINED_SAMPLES):
        applied += SAMPLE_INTERVAL_S * (14 + 6 * math.sin(at / 17) + random.uniform(0, 5))
        lines.append(float(round(applied)))
    own = Random(seed + member_id)
    leads = member_id == 1
    late = {at: 900 - 60 * (at - 120) for at in range(120, 135)} if member_id == 3 else {}
    syncs = [float(200 * at) for at in range(RETAINED_SAMPLES)]
    syncing, slow, total_s, count = [], [], 0.0, 0
    for at in range(RETAINED_SAMPLES):
        total_s += 200 * (0.0011 + 0.0006 * own.random() + (0.004 if at in late else 0))
        count += (at in late and at % 4 == 0) or (leads and at == 41)
        syncing.append(total_s)
        slow.append(float(count))
    return {
        "applied": [value - late.get(at, 0) for at, value in enumerate(lines)],
        "sql_bytes": [(86 + at // 40) * MIB for at in range(RETAINED_SAMPLES)],
        "watchers": [float(310 + 12 * (at // 50) + own.randrange(4)) for at in range(RETAINED_SAMPLES)],
        "leases": [float(96 + own.randrange(5)) if leads else None for _ in range(RETAINED_SAMPLES)],
        "clients": [float(14 + 3 * member_id + own.randrange(3)) for _ in range(RETAINED_SAMPLES)],
        "available_bytes": [(42_000 + 500 * member_id - 2 * at) * MIB for at in range(RETAINED_SAMPLES)],
        "slow_calls": slow,
        "alarms": [0.0] * RETAINED_SAMPLES,
        "syncing_s": syncing,
        "syncs": syncs,
        "snapshot_s": [float(NOW_S - 9000 + (7200 if at > 120 else 0)) for at in range(RETAINED_SAMPLES)],
    }


def cluster_overview(*, trouble: bool = False) -> dict[str, Any]:
    """Return the overview of three busy members; with ``trouble``, one is down and quotas are exceeded."""
    names = ["shop-1", "shop-2", "shop-3"]
    status: dict[str, Any] = {"raftIndex": 52_213, "raftAppliedIndex": 52_213, "dbSizeQuota": 2048 * MIB}
    status["dbSize"] = 2040 * MIB if trouble else 440 * MIB
    if trouble:
        status["errors"] = ["memberID:1 alarm:NOSPACE "]
    more = {"databases": 4, "snapshot_bytes": 61 * MIB, "watchers_behind": 0}
    there = (1, 2) if trouble else (1, 2, 3)
    hours = {one: busy_hour(one) for one in there}
    for hour in hours.values():
        hour["size_bytes"] = [status["dbSize"] - (RETAINED_SAMPLES - at) * MIB / 9 for at in range(RETAINED_SAMPLES)]
    reports = {one: report(names, one, hours[one], more, **status) for one in there}
    for member_id, member in reports.items():
        disk = member.server.description.disks.add(member_id=member_id, capacity_bytes=64 << 30)
        disk.available_bytes = int(hours[member_id]["available_bytes"][-1] or 0)
        if trouble:
            member.server.description.databases_near_quota.add(size_bytes=64 * MIB, quota_bytes=64 * MIB)
    gone = (UnreachableServer("10.0.0.3:2379", PEER_UNREACHABLE_REASON),) if trouble else ()
    sight = ClusterView(0.0, tuple(one.server for one in reports.values()), gone)
    return build_overview(sight, sight, reports, 1, NOW_S)
