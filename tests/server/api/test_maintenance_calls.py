"""The Maintenance calls over a real client port, on fake services."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from dqlite_py.errors import NotRead, RequestTimeout
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import DatabaseCopy
from dqlite_py.server.api import maintenance
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.routes import CallContext
from tests.kit.fakes.replica import FakeReplica
from tests.kit.simulation.loop import run_virtual
from tests.server.api.running_server import RunningServer, grpc_error_of, run_with_server


def test_status_names_alarms_and_a_missing_leader() -> None:
    async def scenario(world: RunningServer) -> None:
        world.replica.leader_id = 0
        status = await world.call("/etcdserverpb.Maintenance/Status", rpc.StatusRequest(), rpc.StatusResponse)
        assert list(status.errors) == ["etcdserver: no leader", "memberID:11 alarm:NOSPACE "]
        assert (status.version, status.storageVersion) == ("3.6.14", "3.6.0")
        assert (status.raftIndex, status.raftAppliedIndex, status.dbSize) == (8, 7, 8192)
        assert status.dbSizeQuota == 2**31
        assert status.downgradeInfo == rpc.DowngradeInfo(enabled=True, targetVersion="3.5.0")

    run_with_server(scenario)


def test_only_the_leader_moves_leadership() -> None:
    async def scenario(world: RunningServer) -> None:
        path = "/etcdserverpb.Maintenance/MoveLeader"
        request = rpc.MoveLeaderRequest(targetID=12)
        response = await world.call(path, request, rpc.MoveLeaderResponse)
        assert not response.HasField("header")
        world.replica.leader_id = 12
        refusal = await grpc_error_of(world.call(path, request, rpc.MoveLeaderResponse))
        assert refusal == ("FAILED_PRECONDITION", "etcdserver: not leader")
        assert world.replica.calls == [("barrier",), ("transfer", 12)]

    run_with_server(scenario)


def test_move_leader_requires_a_target() -> None:
    async def scenario(world: RunningServer) -> None:
        path = "/etcdserverpb.Maintenance/MoveLeader"
        call = world.call(path, rpc.MoveLeaderRequest(), rpc.MoveLeaderResponse)
        assert await grpc_error_of(call) == ("FAILED_PRECONDITION", "etcdserver: bad leader transferee")
        assert world.replica.calls == []

    run_with_server(scenario)


def test_a_transfer_timeout_has_etcds_message() -> None:
    async def scenario(world: RunningServer) -> None:
        async def too_slow(_target_id: int) -> None:
            raise RequestTimeout

        world.replica.transfer_leadership = too_slow  # type: ignore[method-assign]
        request = rpc.MoveLeaderRequest(targetID=12)
        call = world.call("/etcdserverpb.Maintenance/MoveLeader", request, rpc.MoveLeaderResponse)
        text = "etcdserver: request timed out, leader transfer took too long"
        assert await grpc_error_of(call) == ("UNKNOWN", text)

    run_with_server(scenario)


def test_maintenance_responses_have_the_same_headers_as_etcds() -> None:
    async def scenario(world: RunningServer) -> None:
        path = "/etcdserverpb.Maintenance/"
        response = await world.call(path + "Hash", rpc.HashRequest(), rpc.HashResponse)
        assert (response.hash, response.header.revision, response.header.member_id) == (2, 5, 11)
        response = await world.call(path + "Downgrade", rpc.DowngradeRequest(), rpc.DowngradeResponse)
        assert (response.version, response.header.revision, response.header.raft_term) == ("3.6", 5, 3)
        response = await world.call(path + "Defragment", rpc.DefragmentRequest(), rpc.DefragmentResponse)
        assert not response.HasField("header")

    run_with_server(scenario)


class FakeCopies:
    """Fake database copies of ``image`` that are read in chunks; counts the open ones."""

    def __init__(self, image: bytes, chunk_bytes: int) -> None:
        self.image = image
        self.chunk_bytes = chunk_bytes
        self.open = 0

    async def copy(self) -> DatabaseCopy:
        self.open += 1
        digest = hashlib.sha256(self.image).digest()
        return DatabaseCopy(7, len(self.image), digest, self.read, self.close)

    async def read(self, offset: int) -> bytes:
        return self.image[offset : offset + self.chunk_bytes]

    def close(self) -> None:
        self.open -= 1


async def snapshot(world: RunningServer) -> AsyncIterator[rpc.SnapshotResponse]:
    call = world.channel.unary_stream(
        "/etcdserverpb.Maintenance/Snapshot",
        request_serializer=lambda message: message.SerializeToString(),
        response_deserializer=rpc.SnapshotResponse.FromString,
    )
    async for chunk in call(rpc.SnapshotRequest(), timeout=10.0):
        yield chunk


def test_a_snapshot_is_the_file_in_chunks_followed_by_its_digest() -> None:
    async def scenario(world: RunningServer) -> None:
        image = bytes(range(256)) * 16 * 41  # 41 pages: not a multiple of the chunk size
        copies = FakeCopies(image, 64 * 1024)
        world.replica.copy_primary_database = copies.copy  # type: ignore[attr-defined]
        chunks = [chunk async for chunk in snapshot(world)]
        *blobs, digest = (chunk.blob for chunk in chunks)
        assert b"".join(blobs) == image
        assert digest == hashlib.sha256(image).digest()
        assert max(map(len, blobs)) == 32 * 1024
        left = [len(image) - sum(map(len, blobs[: n + 1])) for n in range(len(blobs))]
        assert [chunk.remaining_bytes for chunk in chunks] == [*left, 0]
        assert {chunk.version for chunk in chunks} == {"3.6.0"}
        assert not any(chunk.HasField("header") for chunk in chunks)
        assert copies.open == 0

    run_with_server(scenario)


def test_a_disconnect_during_a_snapshot_releases_the_copy() -> None:
    async def scenario(world: RunningServer) -> None:
        copies = FakeCopies(bytes(8 << 20), 1 << 20)
        world.replica.copy_primary_database = copies.copy  # type: ignore[attr-defined]
        chunks = snapshot(world)
        await anext(chunks)
        assert copies.open == 1
        await chunks.aclose()
        await world.channel.close()
        while copies.open:
            await asyncio.sleep(0.01)

    run_with_server(scenario)


def test_a_stalled_snapshot_is_aborted_and_releases_the_copy() -> None:
    async def main() -> None:
        replica, copies = FakeReplica(), FakeCopies(bytes(1 << 20), 1 << 20)
        replica.copy_primary_database = copies.copy  # type: ignore[attr-defined]
        headers = HeaderFiller(replica)  # type: ignore[arg-type]
        services: Any = None
        listed = maintenance.MaintenanceHandlers(
            services,
            services,
            services,
            replica,
            headers,
            quota_bytes=0,  # type: ignore[arg-type]
        ).routes()
        snapshot = next(route for route in listed if route.path.endswith("/Snapshot"))
        taken: list[rpc.SnapshotResponse] = []

        async def slow(chunk: rpc.SnapshotResponse) -> None:
            taken.append(chunk)
            await asyncio.sleep(59.0 if len(taken) < 5 else 61.0)

        with pytest.raises(NotRead):
            await snapshot.handler(rpc.SnapshotRequest(), slow, CallContext())
        assert len(taken) == 5
        assert copies.open == 0

    run_virtual(main)
