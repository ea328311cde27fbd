"""What a member tells another one that draws the whole cluster."""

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

# What is told of the present only.
MORE: Final[Mapping[str, str]] = {
    "watchers_behind": "etcd_debugging_mvcc_slow_watcher_total",
    "databases": "dqlite_databases",
    "snapshot_bytes": "dqlite_snapshot_last_size_bytes",
    "files": "os_fd_used",
    "files_most": "os_fd_limit",
}


@dataclass(frozen=True, slots=True)
class Report:
    """One member at one moment, and its last hour."""

    answer: Answer
    now: Mapping[str, float | None]  # by the names of ``SERIES`` and ``MORE``
    hour: Mapping[str, list[float | None]]  # see ``Samples.hour``
    newest: int  # the number of the latest sample
    wall_s: float  # by the clock of that member


async def tell(own: Handlers, metrics: Metrics, samples: Samples) -> bytes:
    """Return this member's report, packed. ``own`` answers calls that nobody made."""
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
    """Return the report of a member that serves clients at ``place``."""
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
