"""Helpers that run restores on simulated clusters."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from dqlite_py.pb import sql_pb2 as pb
from tests.kit.simulation.cluster import SMALL_LIMITS
from tests.kit.simulation.scenarios import leader_of, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SqlCluster

Request = pb.RestoreRequest
CHUNK_BYTES = 32 << 10
# Most restores are sent in parts and spill to the disk.
LIMITS = replace(
    SMALL_LIMITS,
    multi_part_threshold_bytes=32 << 10,
    max_part_frames_bytes=16 << 10,
    max_entry_frames_bytes=1 << 20,
    max_transaction_frames_bytes=2 << 20,
)


def play_restore(directory: Path, scene: Any, *, foreign_keys: bool = False, **options: Any) -> None:
    """Run a scene on a cluster that has an empty database."""

    async def with_database(cluster: SqlCluster) -> None:
        await leader_of(cluster).replica.databases.create(NAME, foreign_keys=foreign_keys)
        await scene(cluster)

    run_scenario(directory, with_database, kind=SqlCluster, **{"limits": LIMITS, **options})


def requests_for(content: bytes, **begin: Any) -> list[pb.RestoreRequest]:
    """Return the requests of one restore."""
    offsets = range(0, len(content), CHUNK_BYTES)
    return [
        Request(begin=Request.Begin(**{"database": NAME, "size_bytes": len(content), **begin})),
        *(Request(data=content[offset : offset + CHUNK_BYTES]) for offset in offsets),
        Request(commit=Request.Commit(sha256=hashlib.sha256(content).digest())),
    ]


async def send(member: Any, requests: list[pb.RestoreRequest]) -> pb.RestoreResponse:
    """Send requests as the Restore route does, and return the last response."""
    upload = member.sql.restores.create_proxy()
    try:
        for request in requests:
            response = await upload.forward(request, None)
            if not upload.is_open:
                break
    finally:
        await upload.abort()
    return response


async def restore(member: Any, content: bytes, **begin: Any) -> pb.RestoreResponse:
    """Restore a file through ``member``."""
    return await send(member, requests_for(content, **begin))


async def restore_successfully(member: Any, content: bytes, **begin: Any) -> int:
    """Restore a file that must be accepted; return the version."""
    response = await restore(member, content, **begin)
    assert not response.HasField("error"), response.error.message
    return response.version


async def save_copy(member: Any, path: Path) -> Path:
    """Write the member's own copy of the database to ``path``."""
    copy = await member.sql.backup(NAME, None)
    try:
        path.write_bytes(b"".join([chunk async for chunk in copy.chunks()]))  # noqa: ASYNC240
    finally:
        copy.close()
    return path


def temporary_files(cluster: SqlCluster) -> list[str]:
    """Return the temporary files on all disks."""
    return [path for member in cluster.members for path in member.disk.files() if "export" in path]
