"""The v3electionpb.Election service: candidates elect one leader, which publishes a value."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from dqlite_py import errors
from dqlite_py.concurrency.locks import (
    Client,
    Line,
    Place,
    delete_if,
    end_of,
    enter,
    is_over,
    lease_of,
    oldest,
    prefix_of,
    put_if,
)
from dqlite_py.pb import election_pb2, kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc

Tell = Callable[[election_pb2.LeaderResponse], Awaitable[None]]


class Elections:
    """Implements the Campaign, Proclaim, Leader, Observe and Resign calls for clients."""

    def __init__(self, line: Line) -> None:
        self._line = line

    async def campaign(
        self, client: Client, request: election_pb2.CampaignRequest
    ) -> election_pb2.CampaignResponse:
        """Enter the election and return once the caller is the leader.

        The caller stays leader until its key is deleted or its lease ends. A lease that is already
        a candidate keeps its position and takes the new value. The response has the header of the
        transaction that entered the election (etcd behaviour). Raises LeaseNotFound. Raises
        ElectionNotLeader if the lease ended during the wait, a case that etcd does not report.
        """
        place = await enter(client, request.name, request.lease, request.value)
        try:
            if place.value != request.value:
                await self._replace(client, place, request.value)
            if not place.is_first:
                await self._line.until_first(client, place)
        except errors.SessionExpired:
            raise errors.ElectionNotLeader from None
        leader = election_pb2.LeaderKey(
            name=request.name, key=place.key, rev=place.revision, lease=place.lease
        )
        return election_pb2.CampaignResponse(header=place.header, leader=leader)

    async def proclaim(
        self, client: Client, request: election_pb2.ProclaimRequest
    ) -> election_pb2.ProclaimResponse:
        """Replace the value that the election's leader publishes.

        Raises LeaderKeyMissing, ElectionNotLeader or LeaseNotFound.
        """
        leader = _given(request)
        lease = await lease_of(client, leader.lease)
        done = await client.txn(put_if(leader.key, leader.rev, request.value, lease))
        if not done.succeeded:
            raise errors.ElectionNotLeader
        return election_pb2.ProclaimResponse(header=done.header)

    async def leader(
        self, client: Client, request: election_pb2.LeaderRequest
    ) -> election_pb2.LeaderResponse:
        """Return the key and value of the election's leader. Raises ElectionNoLeader."""
        found = await client.range(oldest(prefix_of(request.name)))
        if not found.kvs:
            raise errors.ElectionNoLeader
        return election_pb2.LeaderResponse(header=found.header, kv=found.kvs[0])

    async def observe(
        self, client: Client, request: election_pb2.LeaderRequest, tell: Tell
    ) -> None:
        """Stream the current leader, each value that it proclaims, and every later leader.

        The stream ends only with an error. A leader that is elected and resigns while this member
        is busy may be skipped (etcd behaviour).
        """
        await _Observer(client, prefix_of(request.name), tell).run()

    async def resign(
        self, client: Client, request: election_pb2.ResignRequest
    ) -> election_pb2.ResignResponse:
        """Withdraw a candidate or leader from the election.

        Resigning a key that no longer exists succeeds (etcd behaviour). Raises LeaderKeyMissing.
        """
        leader = _given(request)
        done = await client.txn(delete_if(leader.key, leader.rev))
        return election_pb2.ResignResponse(header=done.header)

    async def _replace(self, client: Client, place: Place, value: bytes) -> None:
        put = put_if(place.key, place.revision, value, place.lease)
        if not (await client.txn(put)).succeeded:
            raise errors.SessionExpired


class _Observer:
    """Follows one election and sends each change of leader or value to one client."""

    def __init__(self, client: Client, prefix: bytes, tell: Tell) -> None:
        self._client = client
        self._prefix = prefix
        self._tell = tell
        self._told = b"", 0  # key and mod revision of the leader that the client was sent last

    async def run(self) -> None:
        while True:
            found = await self._client.range(oldest(self._prefix))
            if found.kvs:
                leader = found.kvs[0]
                await self._say(found.header, leader)
                await self._follow(leader.key, found.header.revision)
            else:
                await self._await_first(found.header.revision)

    async def _await_first(self, revision: int) -> None:
        """Wait until a candidate enters the election, which had none at ``revision``."""

        async def see(response: rpc.WatchResponse) -> bool:
            return is_over(response) or bool(response.events)

        await self._client.watch(
            rpc.WatchCreateRequest(
                key=self._prefix,
                range_end=end_of(self._prefix),
                start_revision=revision + 1,
                filters=[rpc.WatchCreateRequest.NODELETE],
            ),
            see,
        )

    async def _follow(self, key: bytes, revision: int) -> None:
        """Send each change of the leader's key after ``revision``, until the key is deleted."""

        async def see(response: rpc.WatchResponse) -> bool:
            for event in response.events:
                if event.type == kv_pb2.Event.DELETE:
                    return True
                await self._say(response.header, event.kv)
            return is_over(response)

        await self._client.watch(rpc.WatchCreateRequest(key=key, start_revision=revision + 1), see)

    async def _say(self, header: rpc.ResponseHeader, leader: kv_pb2.KeyValue) -> None:
        # Compare the key too: a new leader's mod revision can be lower than the previous leader's.
        key, revision = self._told
        if leader.key != key or leader.mod_revision > revision:
            self._told = leader.key, leader.mod_revision
            await self._tell(election_pb2.LeaderResponse(header=header, kv=leader))


def _given(
    request: election_pb2.ProclaimRequest | election_pb2.ResignRequest,
) -> election_pb2.LeaderKey:
    if not request.HasField("leader"):
        raise errors.LeaderKeyMissing
    return request.leader
