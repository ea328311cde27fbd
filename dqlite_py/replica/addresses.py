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
from dqlite_py.errors import (
    DiskFull,
    DqliteError,
    NoLeader,
    NotLeader,
    PeerUnreachable,
    PeerUrlExists,
)
from dqlite_py.peers.contract import FeatureVersion
from dqlite_py.peers.outbound import address_of
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.replica.contract import Calls, Member
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.reachability import PATIENCE_S, Neighbours
from dqlite_py.seams import replace_file

METHOD: Final = "peers.met"  # the response is [[member id, [peer URL, ...]], ...]


class Whereabouts:
    """Discovers the new addresses of unreachable members by querying the connected ones.

    Two members that have both moved know only each other's old address. Each connects to a third
    member that has not moved, reports its own address there, and requests the other's.
    """

    def __init__(self, transport: PeerTransport, router: Calls) -> None:
        self._transport = transport
        router.register(METHOD, self._serve)

    async def run(self) -> None:
        """Query the connected peers every few seconds while any member is unreachable."""
        while True:
            await asyncio.sleep(PATIENCE_S)
            transport = self._transport
            if transport.peers() - transport.connected():
                await self._ask()

    async def _ask(self) -> None:
        """Request and dial the addresses known to each connected peer that supports the call."""
        transport = self._transport
        introductions = transport.introductions()
        for member_id in sorted(transport.connected() & introductions.keys()):
            if introductions[member_id].version < FeatureVersion.INTRODUCTIONS:
                continue
            try:
                answer = await transport.call(member_id, METHOD, b"", PATIENCE_S)
            except DqliteError:  # the next round retries
                continue
            for missing, urls in msgpack.unpackb(answer):
                transport.also_dial(missing, urls)

    async def _serve(self, _payload: bytes) -> bytes:
        met = self._transport.introductions().items()
        answer: bytes = msgpack.packb([[one, list(said.peer_urls)] for one, said in met])
        return answer


FORMAT: Final = 1


class OwnAddresses:
    """Updates this member's peer URLs in the member list after it has moved.

    Members dial the URLs in the member list. As in etcd, the configured URLs are used when a member
    bootstraps or joins a cluster, and ``member update`` overrides them. In addition, a member
    counts as moved if its configured URLs differ from those of its previous start, which a state
    file records.
    """

    def __init__(
        self, env: ReplicaEnv, urls: Sequence[str], neighbours: Neighbours, router: Calls
    ) -> None:
        """``urls`` are the peer URLs that this process was started with."""
        self._env = env
        self._urls = urls
        self._path = f"{env.directory}/{PEER_URLS_FILE}"
        self._neighbours = neighbours
        self._router = router
        self._last: list[str] | None = None  # None until the state file has been read
        self._unreached_since_s: float | None = None

    async def publish(self) -> bool:
        """Update the member list if this member's peer URLs have changed since its previous start.

        Returns False if the caller should retry later: either it is too early to decide, or another
        member still has one of the URLs. Raises DiskFailed and the errors of
        ``ReplicaPort.update_member``.
        """
        if not self._urls:  # pragma: no cover - defensive
            return True
        if self._last is None:
            self._last = await self._env.files.run(self._load)
        record = self._neighbours.catalog.member(self._neighbours.member_id)
        if record is not None and set(record.peer_urls) != set(self._urls):
            has_moved = self._has_moved(record)
            if has_moved is None:
                return False
            if has_moved:
                try:
                    await self._update(record.id)
                except PeerUrlExists:
                    return False  # pragma: no cover - address conflict
        if set(self._last) != set(self._urls):
            with suppress(DiskFull):  # the file is a hint, and the next start writes it
                await self._env.files.run(self._store)
                self._last = list(self._urls)
        return True

    def _has_moved(self, record: Member) -> bool | None:
        """Return whether the configured URLs should replace the listed ones; None if undecided.

        Older releases wrote no state file, and an operator may have updated the member list since.
        Without the file, the list is kept if any peer reaches this member at a listed URL.
        """
        if self._last:
            return set(self._last) != set(self._urls)
        transport = self._neighbours.transport
        if len(self._neighbours.catalog.members) == 1:  # pragma: no cover - no stored addresses
            # `snapshot restore --data-dir` leaves the default if it is given no address.
            return set(record.peer_urls) == set(DEFAULT_PEER_URLS)
        if reached_at := transport.reached_at():
            return not reached_at & {"", *map(address_of, record.peer_urls)}
        now_s = self._env.clock.now_s()
        if not transport.connected():
            self._unreached_since_s = None
        elif self._unreached_since_s is None:
            self._unreached_since_s = now_s
        elif now_s - self._unreached_since_s >= PATIENCE_S:
            return True
        return None

    async def _update(self, member_id: int) -> None:
        """Send the new URLs to the leader, trying every connected peer if no leader is known.

        A leader of an older release dials only listed addresses. It never reaches a member that has
        moved, but that member can reach it.
        """
        transport, method = self._neighbours.transport, "member.update"
        request = msgpack.packb([member_id, list(self._urls), None, None])
        if self._neighbours.raw.leader_id:
            await self._router.call_leader(method, request, self._env.limits.request_timeout_s)
            return
        for other in sorted(transport.connected()):
            with suppress(NotLeader, PeerUnreachable):
                await transport.call(other, method, request, self._env.limits.request_timeout_s)
                return
        raise NoLeader

    def _load(self) -> list[str]:
        try:
            document: Any = json.loads(self._env.disk.read(self._path))
        except (FileNotFoundError, ValueError):  # without the file, the member list decides
            return []
        match document:
            case {"format": int(version), "peer_urls": list(urls)} if version == FORMAT:
                return [str(url) for url in urls]
            case _:  # pragma: no cover - newer file format
                return []

    def _store(self) -> None:
        document = {"format": FORMAT, "peer_urls": list(self._urls)}
        replace_file(self._env.disk, self._path, json.dumps(document).encode() + b"\n")
