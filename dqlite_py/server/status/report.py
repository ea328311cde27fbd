"""The report of one member's status and metrics.

The member that serves the status page requests one from every member.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import msgpack

from dqlite_py.lib.http.grpc.service import CallContext
from dqlite_py.lib.metrics.registry import MetricsRegistry
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.contract import HandlersByPath
from dqlite_py.server.status.findings import ServerReport
from dqlite_py.server.status.samples import SAMPLED_SERIES, MetricHistory

# Metrics that are reported with their current value only, without a history.
CURRENT_ONLY_SERIES: Final[Mapping[str, str]] = {
    "watchers_behind": "etcd_debugging_mvcc_slow_watcher_total",
    "databases": "dqlite_databases",
    "snapshot_bytes": "dqlite_snapshot_last_size_bytes",
    "files": "os_fd_used",
    "files_most": "os_fd_limit",
}


@dataclass(frozen=True, slots=True)
class MemberReport:
    """One member's status, the current values of its metrics, and their history for the last hour."""

    server: ServerReport
    current: Mapping[str, float | None]  # keyed like ``SAMPLED_SERIES`` and ``CURRENT_ONLY_SERIES``
    history: Mapping[str, list[float | None]]  # see ``MetricHistory.last_hour``
    newest_sample: int  # the number of the latest sample
    wall_s: float  # Unix time on that member's clock


async def encode_report(handlers: HandlersByPath, metrics: MetricsRegistry, samples: MetricHistory) -> bytes:
    """Return this member's status and recent metrics, encoded as msgpack.

    ``handlers`` are this member's gRPC handlers without access checks, which supply the status.
    """
    status = await handlers["/etcdserverpb.Maintenance/Status"](rpc_pb2.StatusRequest(), CallContext())
    listed = await handlers["/etcdserverpb.Cluster/MemberList"](rpc_pb2.MemberListRequest(), CallContext())
    described = await handlers["/dqlite.v1.Admin/Describe"](admin_pb2.DescribeRequest(), CallContext())
    series_by_name = (*SAMPLED_SERIES.items(), *CURRENT_ONLY_SERIES.items())
    packed: bytes = msgpack.packb(
        {
            "status": status.SerializeToString(),
            "members": listed.SerializeToString(),
            "described": described.SerializeToString(),
            "now": {name: metrics.current_value(series) for name, series in series_by_name},
            "hour": samples.last_hour(),
            "newest": samples.newest_sample,
            "wall_s": time.time(),
        }
    )
    return packed


def decode_report(packed: bytes, address: str) -> MemberReport:
    """Decode a member's status report from msgpack.

    ``address`` is the member's client address, which is used in messages.
    """
    fields = msgpack.unpackb(packed)
    server = ServerReport(
        address,
        rpc_pb2.StatusResponse.FromString(fields["status"]),
        tuple(rpc_pb2.MemberListResponse.FromString(fields["members"]).members),
        description=admin_pb2.DescribeResponse.FromString(fields["described"]),
        certificate=None,
    )
    return MemberReport(server, fields["now"], fields["hour"], fields["newest"], fields["wall_s"])
