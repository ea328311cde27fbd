"""Changed peer addresses: publishing this member's, and discovering those of other members."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import msgpack

from dqlite_py.config import DEFAULT_PEER_URLS
from dqlite_py.config.data_directory import PEER_URLS_FILE
from dqlite_py.errors import DiskFull, DqliteError, PeerUrlExists
from dqlite_py.peers.outbound import peer_url_to_address
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.replica.contract import CallRouter, Member
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.network.reachability import UNREACHABLE_GRACE_S, PeerView
from dqlite_py.seams import replace_file

KNOWN_ADDRESSES_CALL: Final = "peers.met"  # the response is [[member id, [peer URL, ...]], ...]


class PeerAddressDiscovery:
    """Discovers the new addresses of unreachable members by querying the connected ones.

    Two members that have both moved know only each other's old address. Each connects to a third
    member that has not moved, reports its own address there, and requests the other's.
    """

    def __init__(self, transport: PeerTransport, router: CallRouter) -> None:
        self._transport = transport
        router.register(KNOWN_ADDRESSES_CALL, self._serve)

    async def run(self) -> None:
        """Query the connected peers every few seconds while any member is unreachable."""
        while True:
            await asyncio.sleep(UNREACHABLE_GRACE_S)
            transport = self._transport
            if transport.peer_ids() - transport.connected_peers():
                await self._query_peers()

    async def _query_peers(self) -> None:
        """Ask the connected peers for the member addresses that they know, and dial those."""
        transport = self._transport
        for member_id in sorted(transport.connected_peers()):
            try:
                response = await transport.call(member_id, KNOWN_ADDRESSES_CALL, b"", UNREACHABLE_GRACE_S)
            except DqliteError:  # the next round retries
                continue
            for missing, urls in msgpack.unpackb(response):
                transport.set_fallback_urls(missing, urls)

    async def _serve(self, _payload: bytes) -> bytes:
        met = self._transport.peer_infos().items()
        return bytes(msgpack.packb([[one, list(introduction.peer_urls)] for one, introduction in met]))


PEER_URLS_FILE_FORMAT: Final = 1


class PeerUrlPublisher:
    """Updates this member's peer URLs in the member list after its address has changed.

    Members dial the URLs in the member list. As in etcd, a member's configured URLs enter the list
    when it bootstraps or joins a cluster, and ``member update`` overrides them. In addition, this
    class updates the list if the configured URLs differ from those of the previous start, which a
    state file records.
    """

    def __init__(self, env: ReplicaEnv, urls: Sequence[str], peer_view: PeerView, router: CallRouter) -> None:
        """Create a publisher for ``urls``, the peer URLs that this process was started with."""
        self._env = env
        self._urls = urls
        self._path = f"{env.directory}/{PEER_URLS_FILE}"
        self._peer_view = peer_view
        self._router = router
        self._previous_urls: list[str] | None = None  # None until the state file has been read
        self._unreached_since_s: float | None = None

    async def publish(self) -> bool:
        """Update the member list if this member's peer URLs have changed since its previous start.

        Returns False if the caller should retry later, and True otherwise. A retry is needed if it
        is not yet known whether the URLs have changed, or if another member still has one of them.
        Raises DiskFailed and the errors of ``ReplicaPort.update_member``.
        """
        if not self._urls:  # pragma: no cover - defensive
            return True
        if self._previous_urls is None:
            self._previous_urls = await self._env.file_worker.run(self._load)
        record = self._peer_view.catalog.member(self._peer_view.member_id)
        if record is not None and set(record.peer_urls) != set(self._urls):
            has_moved = self._has_moved(record)
            if has_moved is None:
                return False
            if has_moved:
                try:
                    await self._update(record.id)
                except PeerUrlExists:
                    return False
        if set(self._previous_urls) != set(self._urls):
            with suppress(DiskFull):  # the file is a hint, and the next start writes it
                await self._env.file_worker.run(self._store)
                self._previous_urls = list(self._urls)
        return True

    def _has_moved(self, record: Member) -> bool | None:
        """Return whether the configured peer URLs should replace this member's listed ones.

        They should if they have changed since the previous start. A state file normally records the
        previous URLs, but older releases wrote no such file. Without the file, the answer depends
        on the addresses at which peers reach this member. If any peer uses a listed URL, the list
        is kept, because an operator may have set it on purpose. Returns None while peers have not
        had enough time to connect.
        """
        if self._previous_urls:
            return set(self._previous_urls) != set(self._urls)
        transport = self._peer_view.transport
        if len(self._peer_view.catalog.members) == 1:  # pragma: no cover - no stored addresses
            # `snapshot restore --data-dir` leaves the default if it is given no address.
            return set(record.peer_urls) == set(DEFAULT_PEER_URLS)
        if reached_at := transport.own_addresses_dialed_by_peers():
            return reached_at.isdisjoint(map(peer_url_to_address, record.peer_urls))
        now_s = self._env.clock.now_s()
        if not transport.connected_peers():
            self._unreached_since_s = None
        elif self._unreached_since_s is None:
            self._unreached_since_s = now_s
        elif now_s - self._unreached_since_s >= UNREACHABLE_GRACE_S:
            return True
        return None

    async def _update(self, member_id: int) -> None:
        """Send this member's new peer URLs to the leader."""
        request = msgpack.packb([member_id, list(self._urls), None, None])
        await self._router.call_leader("member.update", request, self._env.limits.request_timeout_s)

    def _load(self) -> list[str]:
        try:
            document: Any = json.loads(self._env.disk.read(self._path))
        except (FileNotFoundError, ValueError):  # without the file, the member list decides
            return []
        match document:
            case {"format": int(version), "peer_urls": list(urls)} if version == PEER_URLS_FILE_FORMAT:
                return [str(url) for url in urls]
            case _:  # pragma: no cover - newer file format
                return []

    def _store(self) -> None:
        document = {"format": PEER_URLS_FILE_FORMAT, "peer_urls": list(self._urls)}
        replace_file(self._env.disk, self._path, json.dumps(document).encode() + b"\n")
