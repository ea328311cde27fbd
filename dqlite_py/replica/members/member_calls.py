"""The peer calls that change members or transfer leadership, on the caller and on the leader."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import msgpack

from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.catalog import pack_member, unpack_member
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.members.leader_priority import PriorityHandoff
from dqlite_py.replica.members.membership import MembershipChanger
from dqlite_py.replica.write.routing import LeaderRouter

MemberIdFactory = Callable[[Sequence[str], float, Iterable[int]], int]
"""A function that derives a new member's id from its peer URLs, the time and the ids in use."""


class MembershipCalls:
    """Sends membership requests to the leader, and serves them on the leader. Event loop only.

    Each response carries the leader's applied index, and the requesting member waits until it has
    applied that index too. ``ReplicaPort`` documents the errors of each request.
    """

    def __init__(
        self,
        env: ReplicaEnv,
        router: LeaderRouter,
        membership: MembershipChanger,
        priority_handoff: PriorityHandoff,
        make_member_id: MemberIdFactory,
    ) -> None:
        self._env = env
        self._router = router
        self._membership = membership
        self._priority_handoff = priority_handoff
        self._make_member_id = make_member_id
        router.register("member.add", self._serve_add)
        router.register("member.add-read-replica", partial(self._serve_add, stays_learner=True))
        router.register("member.remove", self._serve_remove)
        router.register("member.promote", self._serve_promote)
        router.register("member.update", self._serve_update)
        router.register("leader.transfer", self._serve_transfer)

    async def _change(self, method: str, payload: Any) -> bytes:
        data = msgpack.packb(payload)
        response = await self._router.call_leader(method, data, self._env.limits.request_timeout_s)
        index = int.from_bytes(response[:8], "big")
        await self._env.applied.wait_within(index, self._env.limits.request_timeout_s)
        return response[8:]

    def _reply(self, body: bytes = b"") -> bytes:
        return self._env.applied.index.to_bytes(8, "big") + body

    async def add_member(
        self,
        peer_urls: Sequence[str],
        *,
        is_learner: bool,
        name: str = "",
        token_id: str = "",
        is_witness: bool = False,
    ) -> Member:
        """Add a member. As in etcd, its id is derived from its peer URLs and the current time."""
        request = [list(peer_urls), is_learner, name, token_id, *([True] if is_witness else [])]
        response = await self._change("member.add", request)
        return unpack_member(msgpack.unpackb(response))

    async def add_read_replica(self, peer_urls: Sequence[str], *, name: str, token_id: str) -> Member:
        """Add a joining server as a learner that is not promoted automatically."""
        response = await self._change("member.add-read-replica", [list(peer_urls), True, name, token_id])
        return unpack_member(msgpack.unpackb(response))

    async def _serve_add(self, payload: bytes, *, stays_learner: bool = False) -> bytes:
        peer_urls, is_learner, name, token_id, *witness = msgpack.unpackb(payload)
        catalog = self._env.history.latest.catalog
        taken = [*catalog.removed_member_ids, *(m.id for m in catalog.members)]
        member_id = self._make_member_id(peer_urls, self._env.clock.wall_s(), taken)
        member = Member(member_id, name, tuple(peer_urls), (), is_learner, stays_learner, is_witness=bool(witness))
        member = await self._membership.add(member, token_id)
        return self._reply(msgpack.packb(pack_member(member)))

    async def remove_member(self, member_id: int) -> None:
        """Remove a member from the cluster."""
        await self._change("member.remove", member_id)

    async def _serve_remove(self, payload: bytes) -> bytes:
        await self._membership.remove(msgpack.unpackb(payload))
        return self._reply()

    async def promote_member(self, member_id: int) -> None:
        """Promote a learner to a voter, provided that it has caught up with the log."""
        await self._change("member.promote", member_id)

    async def _serve_promote(self, payload: bytes) -> bytes:
        await self._membership.promote(msgpack.unpackb(payload))
        return self._reply()

    async def update_member(
        self,
        member_id: int,
        *,
        peer_urls: Sequence[str] | None = None,
        name: str | None = None,
        client_urls: Sequence[str] | None = None,
    ) -> None:
        """Replace the given fields of a member record."""
        fields = [
            list(peer_urls) if peer_urls is not None else None,
            name,
            list(client_urls) if client_urls is not None else None,
        ]
        await self._change("member.update", [member_id, *fields])

    async def _serve_update(self, payload: bytes) -> bytes:
        member_id, peer_urls, name, client_urls = msgpack.unpackb(payload)

        def change(member: Member) -> Member:
            return replace(
                member,
                peer_urls=member.peer_urls if peer_urls is None else tuple(peer_urls),
                name=member.name if name is None else name,
                client_urls=member.client_urls if client_urls is None else tuple(client_urls),
            )

        await self._membership.update(member_id, change)
        return self._reply()

    async def transfer_leadership(self, target_id: int) -> None:
        """Transfer leadership to ``target_id`` (0: the most up-to-date voter) and wait for it."""
        await self._router.call_leader("leader.transfer", msgpack.packb(target_id), self._env.limits.request_timeout_s)

    async def _serve_transfer(self, payload: bytes) -> bytes:
        target_id = msgpack.unpackb(payload)
        await self._membership.transfer_leadership(target_id)
        if target_id:  # only an operator names the target
            await self._priority_handoff.hold_after_manual_transfer(target_id)
        return b""
