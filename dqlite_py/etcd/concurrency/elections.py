"""The v3electionpb.Election service: candidates elect one leader, which publishes a value."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from dqlite_py import errors
from dqlite_py.etcd.concurrency import locks
from dqlite_py.etcd.concurrency.locks import KeyspaceClient, LockContender, LockWaitQueue
from dqlite_py.lib.key_range import prefix_end
from dqlite_py.pb import election_pb2, kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc

SendLeaderResponse = Callable[[election_pb2.LeaderResponse], Awaitable[None]]


class ElectionService:
    """Implements the Campaign, Proclaim, Leader, Observe and Resign calls for clients."""

    def __init__(self, queue: LockWaitQueue) -> None:
        self._queue = queue

    async def campaign(
        self, client: KeyspaceClient, request: election_pb2.CampaignRequest
    ) -> election_pb2.CampaignResponse:
        """Enter the election and return once the caller is the election's leader.

        Candidates wait in a queue, in which each is represented by a key. The caller stays leader
        until its key is deleted or its lease ends. A second campaign with the same lease keeps its
        position in the queue and replaces the value. The response carries the header of the
        transaction that added the caller to the queue (etcd behaviour).

        Raises LeaseNotFound. Raises ElectionNotLeader if the lease ended during the wait, a case
        that etcd does not report.
        """
        contender = await locks.enqueue_contender(client, request.name, request.lease, request.value)
        try:
            if contender.value != request.value:
                await self._replace_value(client, contender, request.value)
            if not contender.is_owner:
                await self._queue.wait_for_ownership(client, contender)
        except errors.SessionExpired:
            raise errors.ElectionNotLeader from None
        leader = election_pb2.LeaderKey(
            name=request.name, key=contender.key, rev=contender.create_revision, lease=contender.lease
        )
        return election_pb2.CampaignResponse(header=contender.header, leader=leader)

    async def proclaim(
        self, client: KeyspaceClient, request: election_pb2.ProclaimRequest
    ) -> election_pb2.ProclaimResponse:
        """Replace the value that the election's leader publishes.

        Raises LeaderKeyMissing, ElectionNotLeader or LeaseNotFound.
        """
        leader = _require_leader_key(request)
        lease = await locks.grant_lease_if_unset(client, leader.lease)
        response = await client.txn(locks.build_put_if_create_rev_txn(leader.key, leader.rev, request.value, lease))
        if not response.succeeded:
            raise errors.ElectionNotLeader
        return election_pb2.ProclaimResponse(header=response.header)

    async def leader(self, client: KeyspaceClient, request: election_pb2.LeaderRequest) -> election_pb2.LeaderResponse:
        """Return the key and value of the election's leader. Raises ElectionNoLeader."""
        response = await client.range(locks.oldest_key_request(locks.lock_key_prefix(request.name)))
        if not response.kvs:
            raise errors.ElectionNoLeader
        return election_pb2.LeaderResponse(header=response.header, kv=response.kvs[0])

    async def observe(
        self, client: KeyspaceClient, request: election_pb2.LeaderRequest, send: SendLeaderResponse
    ) -> None:
        """Stream the current leader, each value that it proclaims, and every later leader.

        The stream ends only with an error. A leader that is elected and resigns while this member
        is busy may be skipped (etcd behaviour).
        """
        await _ElectionObserver(client, locks.lock_key_prefix(request.name), send).run()

    async def resign(self, client: KeyspaceClient, request: election_pb2.ResignRequest) -> election_pb2.ResignResponse:
        """Withdraw a candidate or leader from the election.

        Resigning a key that no longer exists succeeds (etcd behaviour). Raises LeaderKeyMissing.
        """
        leader = _require_leader_key(request)
        response = await client.txn(locks.build_delete_if_create_rev_txn(leader.key, leader.rev))
        return election_pb2.ResignResponse(header=response.header)

    async def _replace_value(self, client: KeyspaceClient, contender: LockContender, value: bytes) -> None:
        put = locks.build_put_if_create_rev_txn(contender.key, contender.create_revision, value, contender.lease)
        if not (await client.txn(put)).succeeded:
            raise errors.SessionExpired


class _ElectionObserver:
    """Follows one election and sends each change of leader or value to one client."""

    def __init__(self, client: KeyspaceClient, prefix: bytes, send: SendLeaderResponse) -> None:
        self._client = client
        self._prefix = prefix
        self._send = send
        self._last_sent = b"", 0  # key and mod revision of the leader that the client was sent last

    async def run(self) -> None:
        while True:
            response = await self._client.range(locks.oldest_key_request(self._prefix))
            if response.kvs:
                leader = response.kvs[0]
                await self._send_if_new(response.header, leader)
                await self._follow_leader(leader.key, response.header.revision)
            else:
                await self._wait_for_candidate(response.header.revision)

    async def _wait_for_candidate(self, revision: int) -> None:
        """Wait until a candidate enters the election, which had none at ``revision``."""

        async def on_response(response: rpc.WatchResponse) -> bool:
            return locks.is_watch_compacted(response) or bool(response.events)

        await self._client.watch(
            rpc.WatchCreateRequest(
                key=self._prefix,
                range_end=prefix_end(self._prefix),
                start_revision=revision + 1,
                filters=[rpc.WatchCreateRequest.NODELETE],
            ),
            on_response,
        )

    async def _follow_leader(self, key: bytes, revision: int) -> None:
        """Send the client each value that the election's leader publishes after ``revision``.

        Returns when the leader's key is deleted.
        """

        async def on_response(response: rpc.WatchResponse) -> bool:
            for event in response.events:
                if event.type == kv_pb2.Event.DELETE:
                    return True
                await self._send_if_new(response.header, event.kv)
            return locks.is_watch_compacted(response)

        await self._client.watch(rpc.WatchCreateRequest(key=key, start_revision=revision + 1), on_response)

    async def _send_if_new(self, header: rpc.ResponseHeader, leader: kv_pb2.KeyValue) -> None:
        # Compare the key too: a new leader's mod revision can be lower than the previous leader's.
        key, revision = self._last_sent
        if leader.key != key or leader.mod_revision > revision:
            self._last_sent = leader.key, leader.mod_revision
            await self._send(election_pb2.LeaderResponse(header=header, kv=leader))


def _require_leader_key(request: election_pb2.ProclaimRequest | election_pb2.ResignRequest) -> election_pb2.LeaderKey:
    if not request.HasField("leader"):
        raise errors.LeaderKeyMissing
    return request.leader
