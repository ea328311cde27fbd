"""The report that a member sends to the member that builds the cluster overview."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final

import msgpack

from dqlite_py.http.grpc.service import Call
from dqlite_py.metrics.registry import Metrics
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.records import dataclass
from dqlite_py.status.contract import Handlers
from dqlite_py.status.findings import Answer
from dqlite_py.status.samples import SERIES, Samples

# Metrics that are reported with their current value only, without a history.
MORE: Final[Mapping[str, str]] = {
    "watchers_behind": "etcd_debugging_mvcc_slow_watcher_total",
    "databases": "dqlite_databases",
    "snapshot_bytes": "dqlite_snapshot_last_size_bytes",
    "files": "os_fd_used",
    "files_most": "os_fd_limit",
}


@dataclass(frozen=True, slots=True)
class Report:
    """One member's status and current metrics, with its last hour of samples."""

    answer: Answer
    now: Mapping[str, float | None]  # keyed like ``SAMPLED_SERIES`` and ``CURRENT_ONLY_SERIES``
    hour: Mapping[str, list[float | None]]  # see ``MetricHistory.last_hour``
    newest: int  # the number of the latest sample
    wall_s: float  # Unix time on that member's clock


async def tell(own: Handlers, metrics: Metrics, samples: Samples) -> bytes:
    """Return this member's report as msgpack.

    ``handlers`` are its own handlers, without the access gate.
    """
    status = await own["/etcdserverpb.Maintenance/Status"](rpc_pb2.StatusRequest(), Call())
    listed = await own["/etcdserverpb.Cluster/MemberList"](rpc_pb2.MemberListRequest(), Call())
    described = await own["/dqlite.v1.Admin/Describe"](admin_pb2.DescribeRequest(), Call())
    told = (*SERIES.items(), *MORE.items())
    packed: bytes = msgpack.packb(
        {
            "status": status.SerializeToString(),
            "members": listed.SerializeToString(),
            "described": described.SerializeToString(),
            "now": {name: metrics.number(series) for name, series in told},
            "hour": samples.hour(),
            "newest": samples.newest,
            "wall_s": time.time(),
        }
    )
    return packed


def read(packed: bytes, place: str) -> Report:
    """Decode the report of the member that serves clients at ``address``."""
    told = msgpack.unpackb(packed)
    answer = Answer(
        place,
        rpc_pb2.StatusResponse.FromString(told["status"]),
        tuple(rpc_pb2.MemberListResponse.FromString(told["members"]).members),
        is_earlier=False,
        described=admin_pb2.DescribeResponse.FromString(told["described"]),
        certificate=None,
    )
    return Report(answer, told["now"], told["hour"], told["newest"], told["wall_s"])
