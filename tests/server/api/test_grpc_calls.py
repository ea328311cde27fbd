"""The real routes with fake services on a client port, called through grpcio."""

from __future__ import annotations

import asyncio

import grpc
import grpc.aio
import pytest

from dqlite_py.errors import DqliteError, LeaseNotFound, StartRefused, StatementFailed
from dqlite_py.lib.config import Endpoint
from dqlite_py.pb import health_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.sqlite.supervisor import OutOfMemory
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.error_codes import STATUS_BY_ERROR, Code
from dqlite_py.server.api.listeners import ClientPortServer
from tests.server.api.running_server import (
    ANY_PORT,
    LARGE,
    SETTING,
    TIMEOUT_S,
    RunningServer,
    grpc_error_of,
    no_pages,
    run_with_server,
)

PUT = ("/etcdserverpb.KV/Put", rpc.PutRequest(key=b"k"), rpc.PutResponse)
RANGE = ("/etcdserverpb.KV/Range", rpc.RangeRequest(key=b"abc"), rpc.RangeResponse)


def test_response_headers_carry_the_ids_and_term_of_the_member() -> None:
    async def scenario(world: RunningServer) -> None:
        response = await world.call(*RANGE)
        assert response.count == 3
        assert response.header == rpc.ResponseHeader(cluster_id=22, member_id=11, revision=5, raft_term=3)
        assert world.calls.finished_count(["/etcdserverpb.KV/Range"], list(Code)) == 1
        assert world.calls.finished_count(["/etcdserverpb.KV/Range"], [Code.OK]) == 1

    run_with_server(scenario)


def test_a_large_response_arrives_intact() -> None:
    async def scenario(world: RunningServer) -> None:
        request = rpc.RangeRequest(key=b"a", range_end=b"b")
        for compression in (grpc.Compression.NoCompression, grpc.Compression.Gzip):
            response = await world.call(RANGE[0], request, RANGE[2], compression=compression)
            assert (response.count, list(response.kvs)) == (len(LARGE), LARGE)
            assert (response.header.revision, response.header.member_id) == (5, 11)

    run_with_server(scenario)


def test_every_error_of_the_table_arrives_with_its_code_and_text() -> None:
    async def scenario(world: RunningServer) -> None:
        for cls, (code, text) in STATUS_BY_ERROR.items():
            world.services.outcome = cls(**dict.fromkeys(cls.FIELDS, "secret"))
            assert await grpc_error_of(world.call(*PUT)) == (code.name, text)
        assert world.failures == []

    run_with_server(scenario)


def test_an_unknown_error_is_internal_hides_its_details_and_is_reported_once() -> None:
    async def scenario(world: RunningServer) -> None:
        world.services.outcome = ValueError("secret")
        assert await grpc_error_of(world.call(*PUT)) == ("INTERNAL", "internal error")
        assert world.failures == [("/etcdserverpb.KV/Put", "ValueError('secret')")]

    run_with_server(scenario)


def test_methods_that_are_not_in_the_table_are_unimplemented() -> None:
    async def scenario(world: RunningServer) -> None:
        call = world.call("/etcdserverpb.Auth/AuthEnable", rpc.AuthEnableRequest(), rpc.AuthEnableResponse)
        assert (await grpc_error_of(call))[0] == "UNIMPLEMENTED"

    run_with_server(scenario)


def test_requests_up_to_two_mebibytes_are_received_and_larger_ones_are_not() -> None:
    async def scenario(world: RunningServer) -> None:
        fits = rpc.PutRequest(key=b"k", value=bytes(2 * 1024 * 1024 - 100))
        await world.call(PUT[0], fits, PUT[2])
        too_large = rpc.PutRequest(key=b"k", value=bytes(2 * 1024 * 1024))
        code, _ = await grpc_error_of(world.call(PUT[0], too_large, PUT[2]))
        assert code == "RESOURCE_EXHAUSTED"

    run_with_server(scenario)


def test_hasleader_fails_immediately_without_a_leader() -> None:
    async def scenario(world: RunningServer) -> None:
        world.replica.leader_id = 0
        call = world.call(*RANGE, metadata=(("hasleader", "true"),))
        assert await grpc_error_of(call) == ("UNAVAILABLE", "etcdserver: no leader")
        assert (await world.call(*RANGE)).count == 3

    run_with_server(scenario)


def test_an_open_stream_with_hasleader_ends_after_three_leaderless_timeouts() -> None:
    async def scenario(world: RunningServer) -> None:
        path = "/etcdserverpb.Watch/Watch"
        stream = world.stream(path, rpc.WatchResponse, metadata=(("hasleader", "true"),))
        await stream.write(rpc.WatchRequest())
        assert (await stream.read()).created
        world.replica.leader_id = 0
        assert await grpc_error_of(stream.read()) == ("UNAVAILABLE", "etcdserver: no leader")
        assert world.calls.finished_count([path], list(Code)) == 1
        assert world.calls.finished_count([path], [Code.UNAVAILABLE]) == 1

    run_with_server(scenario)


def test_a_cancelled_stream_cancels_its_handler() -> None:
    async def scenario(world: RunningServer) -> None:
        stream = world.stream("/etcdserverpb.Watch/Watch", rpc.WatchResponse)
        await stream.write(rpc.WatchRequest())
        await stream.read()
        stream.cancel()
        async with asyncio.timeout(TIMEOUT_S):
            await world.cancelled.wait()

    run_with_server(scenario)


def test_a_learner_serves_status_and_serializable_range_only() -> None:
    async def scenario(world: RunningServer) -> None:
        world.replica.is_leader, world.replica.is_learner = False, True
        refusal = ("FAILED_PRECONDITION", "etcdserver: rpc not supported for learner")
        assert await grpc_error_of(world.call(*RANGE)) == refusal
        assert await grpc_error_of(world.call(*PUT)) == refusal
        stream = world.stream("/etcdserverpb.Watch/Watch", rpc.WatchResponse)
        assert await grpc_error_of(stream.read()) == refusal
        local = rpc.RangeRequest(key=b"abc", serializable=True)
        assert (await world.call(RANGE[0], local, RANGE[2])).count == 3
        status = await world.call("/etcdserverpb.Maintenance/Status", rpc.StatusRequest(), rpc.StatusResponse)
        assert status.isLearner

    run_with_server(scenario)


def test_keepalives_get_responses_until_an_error_ends_the_stream() -> None:
    async def scenario(world: RunningServer) -> None:
        stream = world.stream("/etcdserverpb.Lease/LeaseKeepAlive", rpc.LeaseKeepAliveResponse)
        for lease_id in (4, 5):
            await stream.write(rpc.LeaseKeepAliveRequest(ID=lease_id))
            answer = await stream.read()
            assert (answer.ID, answer.TTL, answer.header.member_id) == (lease_id, 9, 11)
        world.services.outcome = LeaseNotFound()
        await stream.write(rpc.LeaseKeepAliveRequest(ID=6))
        assert await grpc_error_of(stream.read()) == ("NOT_FOUND", "etcdserver: requested lease not found")

    run_with_server(scenario)


@pytest.mark.parametrize("url", ["", "127.0.0.1:1", "http://x", "ftp://x:1", "http://x:1/y"])
def test_members_with_unusable_peer_urls_are_refused(url: str) -> None:
    async def scenario(world: RunningServer) -> None:
        request = rpc.MemberAddRequest(peerURLs=[url] if url else [])
        call = world.call("/etcdserverpb.Cluster/MemberAdd", request, rpc.MemberAddResponse)
        assert await grpc_error_of(call) == ("INVALID_ARGUMENT", "etcdserver: given member URLs are invalid")
        assert world.replica.calls == []

    run_with_server(scenario)


def test_member_update_reports_an_unknown_member_before_invalid_urls() -> None:
    async def scenario(world: RunningServer) -> None:
        path = "/etcdserverpb.Cluster/MemberUpdate"
        call = world.call(path, rpc.MemberUpdateRequest(ID=99), rpc.MemberUpdateResponse)
        assert await grpc_error_of(call) == ("NOT_FOUND", "etcdserver: member not found")

    run_with_server(scenario)


def test_a_member_is_added_as_learner_and_listed_linearizably() -> None:
    async def scenario(world: RunningServer) -> None:
        request = rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:2390"], isLearner=True)
        added = await world.call("/etcdserverpb.Cluster/MemberAdd", request, rpc.MemberAddResponse)
        assert (added.member.ID, added.member.isLearner, added.header.revision) == (12, True, 0)
        listed = await world.call(
            "/etcdserverpb.Cluster/MemberList", rpc.MemberListRequest(linearizable=True), rpc.MemberListResponse
        )
        assert listed.members == added.members
        assert world.replica.calls[-1] == ("barrier",)

    run_with_server(scenario)


def test_health_is_serving() -> None:
    async def scenario(world: RunningServer) -> None:
        path, answer = "/grpc.health.v1.Health/Check", health_pb2.HealthCheckResponse
        response = await world.call(path, health_pb2.HealthCheckRequest(), answer)
        assert response.status == health_pb2.HealthCheckResponse.SERVING
        unknown = world.call(path, health_pb2.HealthCheckRequest(service="x"), answer)
        assert await grpc_error_of(unknown) == ("NOT_FOUND", "unknown service")

    run_with_server(scenario)


def test_a_second_server_on_the_same_port_is_refused_in_one_line() -> None:
    async def main() -> None:
        calls = CallInstrumentation([], lambda *_: None)
        first, second = (
            ClientPortServer({}, no_pages, calls, lambda reason: None, max_request_bytes=1) for _ in range(2)
        )
        [port] = await first.start([ANY_PORT], None, SETTING)
        with pytest.raises(StartRefused) as caught:
            await second.start([Endpoint("http", "127.0.0.1", port)], None, SETTING)
        assert f"127.0.0.1:{port}" in caught.value.reason
        assert "\n" not in caught.value.reason
        await first.stop(0)

    asyncio.run(main())


def test_the_status_table_covers_every_request_error() -> None:
    covered = {cls for cls in DqliteError.registry.values() if set(cls.__mro__) & set(STATUS_BY_ERROR)}
    requests = [DqliteError.registry[name] for name in ("RequestRefused", "OutcomeUnknown")]
    missing = {
        cls
        for cls in DqliteError.registry.values()
        if any(issubclass(cls, root) and cls is not root for root in requests)
    } - covered
    # If SQLite rejects the server's own SQL, that is a bug: INTERNAL, and reported.
    assert missing == {StatementFailed, OutOfMemory}
