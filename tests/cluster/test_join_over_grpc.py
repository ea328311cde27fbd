from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import grpc.aio
import pytest

from dqlite_py.cluster.admission import JoinService
from dqlite_py.cluster.join_protocol import JoinRequest
from dqlite_py.cluster.joiner import CHALLENGE_METHOD, REDEEM_METHOD, join_cluster
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import AuthenticationFailed, ConnectionLost, StartRefused, TooManyLearners
from dqlite_py.pb import join_pb2
from dqlite_py.replica.contract import Member
from tests.cluster.member_list_replica import MemberListReplica

TOKEN = ClusterToken.parse("open-sesame")
REQUEST = JoinRequest("n2", ("http://127.0.0.1:11",), ("http://127.0.0.1:12",))


class StoppedClock:
    def cpu_s(self) -> float:
        return 0.0

    def now_s(self) -> float:
        return 0.0

    def wall_s(self) -> float:
        return 0.0


def service(replica: Any) -> JoinService:
    return JoinService(replica, TOKEN, StoppedClock(), secrets.token_bytes)


@asynccontextmanager
async def served(challenge: Any, redeem: Any) -> AsyncIterator[str]:
    """Serve the Challenge and Redeem handlers on a free loopback port, and yield the URL."""

    def method(handler: Any, request_type: Any) -> grpc.RpcMethodHandler:
        async def result(request: Any, context: Any) -> Any:
            try:
                return await handler(request)
            except AuthenticationFailed:
                await context.abort(grpc.StatusCode.UNAUTHENTICATED, "no")

        return grpc.unary_unary_rpc_method_handler(
            result,
            request_deserializer=request_type.FromString,
            response_serializer=lambda message: message.SerializeToString(),
        )

    handlers = {
        CHALLENGE_METHOD.rpartition("/")[2]: method(challenge, join_pb2.ChallengeRequest),
        REDEEM_METHOD.rpartition("/")[2]: method(redeem, join_pb2.RedeemRequest),
    }
    server = grpc.aio.server()
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("dqlite.v1.Join", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        await server.stop(None)


async def join_through(replica: Any, request: JoinRequest = REQUEST, token: ClusterToken = TOKEN) -> Any:
    member = service(replica)
    async with served(member.challenge, member.redeem) as url:
        return await join_cluster([url], token, request, secrets.token_bytes)


def test_a_joiner_becomes_a_learner_and_learns_the_members() -> None:
    leader = MemberListReplica()
    result = asyncio.run(join_through(leader))
    assert (result.cluster_id, result.member_id) == (99, 2)
    assert [one.name for one in result.members] == ["n1", "n2"]
    assert result.members[1].is_learner
    assert leader.token_ids == [TOKEN.id]
    assert leader.barriers == 1


def test_a_follower_forwards_admission_to_the_leader() -> None:
    leader = MemberListReplica()
    follower = MemberListReplica(member_id=3, leader=leader)
    service(leader)
    result = asyncio.run(join_through(follower))
    assert result.member_id == 2
    assert len(leader.records) == 2
    assert len(follower.records) == 1


class ChangingReplica(MemberListReplica):
    """A fake replica that can also remove and rename members."""

    def __init__(self) -> None:
        super().__init__()
        self.removed: list[int] = []

    async def remove_member(self, member_id: int) -> None:
        self.removed.append(member_id)
        self.records = [one for one in self.records if one.id != member_id]

    async def add_member(self, *given: Any, **more: Any) -> Member:
        added = replace(await super().add_member(*given, **more), id=10 + len(self.removed))
        self.records[-1] = added
        return added

    async def add_read_replica(self, peer_urls: Any, **more: Any) -> Member:
        self.records[-1] = added = replace(
            await self.add_member(peer_urls, is_learner=True, **more), stays_learner=True
        )
        return added

    async def update_member(self, member_id: int, *, name: str) -> None:
        self.records = [replace(one, name=name) if one.id == member_id else one for one in self.records]


def test_joining_twice_replaces_the_member_with_a_new_id() -> None:
    leader = ChangingReplica()
    first = asyncio.run(join_through(leader))
    second = asyncio.run(join_through(leader))
    assert first.member_id != second.member_id
    assert leader.removed == [first.member_id]
    assert [one.id for one in leader.records] == [1, second.member_id]


def test_a_member_that_was_added_without_a_name_is_claimed_once() -> None:
    leader = ChangingReplica()
    leader.records.append(Member(7, "", REQUEST.peer_urls, (), True))
    assert asyncio.run(join_through(leader)).member_id == 7
    assert leader.records[1].name == REQUEST.name
    assert asyncio.run(join_through(leader)).member_id != 7
    assert leader.removed == [7]


def test_a_permanent_learner_stays_a_learner_when_it_rejoins() -> None:
    leader = ChangingReplica()
    learner = Member(7, REQUEST.name, REQUEST.peer_urls, (), True, stays_learner=True)
    leader.records.append(learner)
    assert asyncio.run(join_through(leader)).member_id != 7
    assert (leader.records[1].name, leader.records[1].stays_learner) == (REQUEST.name, True)


@pytest.mark.parametrize(
    "earlier",
    [
        Member(7, "", REQUEST.peer_urls, (), True),  # added as a future voter
        Member(7, REQUEST.name, REQUEST.peer_urls, (), True, is_self_joined=True),  # joined without the flag
        Member(7, REQUEST.name, REQUEST.peer_urls, (), True, stays_learner=True),  # an interrupted join
        Member(7, REQUEST.name, ("http://mistyped:1",), (), True, stays_learner=True),
    ],
)
def test_a_read_replica_replaces_an_earlier_member_that_never_served(earlier: Member) -> None:
    leader = ChangingReplica()
    leader.records.append(earlier)
    leader.away.add(earlier.id)
    asyncio.run(service(leader).admit(replace(REQUEST, is_read_replica=True)))
    assert [(one.name, one.peer_urls, one.stays_learner) for one in leader.records[1:]] == [
        (REQUEST.name, REQUEST.peer_urls, True)
    ]


def test_the_second_of_two_voters_is_admitted_without_a_leader() -> None:
    lone = MemberListReplica()
    lone.is_leader, lone.leader_id = False, 0  # type: ignore[attr-defined]
    lone.records.append(Member(7, "", REQUEST.peer_urls, (), False))
    assert asyncio.run(join_through(lone)).member_id == 7


def test_a_member_that_has_served_is_refused() -> None:
    leader = MemberListReplica()
    asyncio.run(join_through(leader))
    leader.records[1] = replace(leader.records[1], client_urls=REQUEST.client_urls)
    with pytest.raises(StartRefused, match="member remove 2"):
        asyncio.run(join_through(leader))


def test_transient_errors_are_retried() -> None:
    leader = MemberListReplica()
    leader.raised = [TooManyLearners(), ConnectionLost()]
    assert asyncio.run(join_through(leader)).member_id == 2


def test_a_server_without_client_urls_is_admitted_as_a_witness() -> None:
    replica = MemberListReplica()
    replica.records.append(Member(7, "second", ("http://o:1",), ("http://o:2",), False))
    witness = replace(REQUEST, name="w", client_urls=())
    result = asyncio.run(join_through(replica, witness))
    assert next(one for one in replica.records if one.id == result.member_id).is_witness


def test_a_wrong_token_is_refused_without_retries() -> None:
    leader = MemberListReplica()
    with pytest.raises(StartRefused, match="dqlite-py token"):
        asyncio.run(join_through(leader, token=ClusterToken.parse("wrong-token")))
    assert len(leader.records) == 1


def test_a_server_without_the_token_gets_no_redeem_request() -> None:
    requests: list[Any] = []

    async def challenge(request: Any) -> Any:
        return join_pb2.ChallengeResponse(version=1, server_nonce=b"s" * 32, cluster_id=1, member_id=1, proof=b"p" * 32)

    async def redeem(request: Any) -> Any:
        requests.append(request)
        return join_pb2.RedeemResponse()

    async def attempt() -> None:
        async with served(challenge, redeem) as url:
            await join_cluster([url], TOKEN, REQUEST, secrets.token_bytes)

    with pytest.raises(StartRefused, match="token"):
        asyncio.run(attempt())
    assert requests == []


def test_a_replayed_redeem_is_rejected() -> None:
    leader = MemberListReplica()
    member = service(leader)
    seen: list[Any] = []

    async def redeem(request: Any) -> Any:
        seen.append(request)
        return await member.redeem(request)

    async def attempt() -> None:
        async with served(member.challenge, redeem) as url:
            await join_cluster([url], TOKEN, REQUEST, secrets.token_bytes)
        leader.records = leader.records[:1]  # the member was removed since
        await member.redeem(seen[0])

    with pytest.raises(AuthenticationFailed):
        asyncio.run(attempt())
    assert len(leader.records) == 1


def test_the_token_and_its_key_are_never_sent() -> None:
    leader = MemberListReplica()
    member = service(leader)
    wire: list[bytes] = []

    def recorded(handler: Any) -> Any:
        async def record(request: Any) -> Any:
            response = await handler(request)
            wire.extend([request.SerializeToString(), response.SerializeToString()])
            return response

        return record

    async def attempt() -> None:
        async with served(recorded(member.challenge), recorded(member.redeem)) as url:
            await join_cluster([url], TOKEN, REQUEST, secrets.token_bytes)

    asyncio.run(attempt())
    everything = b"".join(wire)
    assert len(wire) == 4
    assert TOKEN.text.encode() not in everything
    assert TOKEN.key not in everything


def test_an_unreachable_url_gives_a_one_line_error_after_the_timeout() -> None:
    async def attempt() -> None:
        await join_cluster(["http://127.0.0.1:1"], TOKEN, REQUEST, secrets.token_bytes, timeout_s=0.3)

    with pytest.raises(StartRefused, match="join") as refused:
        asyncio.run(attempt())
    assert "\n" not in refused.value.reason
