"""Routes of etcdserverpb.Cluster: listing and changing the members."""

from __future__ import annotations

from collections.abc import Iterable
from urllib.parse import urlsplit

from dqlite_py.cluster.join_protocol import member_to_pb
from dqlite_py.errors import MemberBadUrls, MemberNotFound
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import ReplicaPort
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.routes import Access, CallContext, Route, make_route


class _ClusterHandlers:
    """Handlers of the Cluster service. Their responses carry no revision (etcd behaviour)."""

    def __init__(self, replica: ReplicaPort, headers: HeaderFiller) -> None:
        self._replica = replica
        self._headers = headers

    async def member_list(self, request: rpc.MemberListRequest, _call: CallContext) -> rpc.MemberListResponse:
        if request.linearizable:
            await self._replica.read_barrier()
        return self._headers.fill(rpc.MemberListResponse(members=self._members()))

    async def member_add(self, request: rpc.MemberAddRequest, _call: CallContext) -> rpc.MemberAddResponse:
        validate_peer_urls(request.peerURLs)
        added = await self._replica.add_member(list(request.peerURLs), is_learner=request.isLearner)
        members = self._replica.members()
        # Report the member as it is listed: a member added as a voter starts as a learner.
        member = next((record for record in members if record.id == added.id), added)
        response = rpc.MemberAddResponse(
            member=member_to_pb(member), members=[member_to_pb(record) for record in members]
        )
        return self._headers.fill(response)

    async def member_remove(self, request: rpc.MemberRemoveRequest, _call: CallContext) -> rpc.MemberRemoveResponse:
        await self._replica.remove_member(request.ID)
        return self._headers.fill(rpc.MemberRemoveResponse(members=self._members()))

    async def member_update(self, request: rpc.MemberUpdateRequest, _call: CallContext) -> rpc.MemberUpdateResponse:
        try:
            validate_peer_urls(request.peerURLs)
        except MemberBadUrls:
            await self._replica.read_barrier()
            if all(member.id != request.ID for member in self._replica.members()):
                raise MemberNotFound from None  # this error takes precedence (etcd behaviour)
            raise
        await self._replica.update_member(request.ID, peer_urls=list(request.peerURLs))
        return self._headers.fill(rpc.MemberUpdateResponse(members=self._members()))

    async def member_promote(self, request: rpc.MemberPromoteRequest, _call: CallContext) -> rpc.MemberPromoteResponse:
        await self._replica.promote_member(request.ID)
        return self._headers.fill(rpc.MemberPromoteResponse(members=self._members()))

    def _members(self) -> list[rpc.Member]:
        return [member_to_pb(member) for member in self._replica.members()]


def routes(replica: ReplicaPort, headers: HeaderFiller) -> list[Route]:
    """Return the routes of the Cluster service.

    MemberAdd and MemberUpdate raise MemberBadUrls for malformed peer URLs. All other errors come
    from the replica.
    """
    handlers = _ClusterHandlers(replica, headers)
    path = "/etcdserverpb.Cluster/"
    return [
        make_route(path + "MemberList", handlers.member_list, Access.ANY_USER),
        make_route(path + "MemberAdd", handlers.member_add, Access.ROOT_GATE_ONLY),
        make_route(path + "MemberRemove", handlers.member_remove, Access.ROOT_GATE_ONLY),
        make_route(path + "MemberUpdate", handlers.member_update, Access.ROOT_GATE_ONLY),
        make_route(path + "MemberPromote", handlers.member_promote, Access.ROOT_GATE_ONLY),
    ]


def validate_peer_urls(urls: Iterable[str]) -> None:
    """Raise MemberBadUrls unless there is at least one URL and each is scheme://host:port."""
    checked = list(urls)
    if not checked or not all(_is_peer_url(url) for url in checked):
        raise MemberBadUrls


def _is_peer_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        return False
    if parts.scheme in {"unix", "unixs"}:
        return bool(parts.netloc or parts.path)
    return parts.scheme in {"http", "https"} and parts.hostname is not None and port is not None and parts.path == ""
