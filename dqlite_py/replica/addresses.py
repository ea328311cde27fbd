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

METHOD: Final = "peers.met"  # answers with [[member id, [peer URL, ...]], ...]


class Whereabouts:
    """Finds members that have moved through others that have met them.

    Two members that have both moved know each other's old address only. Each finds a third that
    stayed where it was, tells it where it is now, and asks it for the other.
    """

    def __init__(self, transport: PeerTransport, router: Calls) -> None:
        self._transport = transport
        router.register(METHOD, self._serve)

    async def run(self) -> None:
        """Look every few seconds whether a member is missing."""
        while True:
            await asyncio.sleep(PATIENCE_S)
            transport = self._transport
            if transport.peers() - transport.connected():
                await self._ask()

    async def _ask(self) -> None:
        """Ask everybody who is there and speaks a version that knows the answer."""
        transport = self._transport
        introductions = transport.introductions()
        for member_id in sorted(transport.connected() & introductions.keys()):
            if introductions[member_id].version < FeatureVersion.INTRODUCTIONS:
                continue
            try:
                answer = await transport.call(member_id, METHOD, b"", PATIENCE_S)
            except DqliteError:  # whoever does not answer is asked again while one is missing
                continue
            for missing, urls in msgpack.unpackb(answer):
                transport.also_dial(missing, urls)

    async def _serve(self, _payload: bytes) -> bytes:
        met = self._transport.introductions().items()
        answer: bytes = msgpack.packb([[one, list(said.peer_urls)] for one, said in met])
        return answer


FORMAT: Final = 1


class OwnAddresses:
    """Puts where this member wants to be reached into the member list when it has moved.

    The member list says where others dial a member. As in etcd, ``member update`` is what lasts,
    and the URLs a member is started with count when it founds or joins a cluster. They count once
    more when they are others than at the last start, which a file remembers: then it has moved.
    """

    def __init__(
        self, env: ReplicaEnv, urls: Sequence[str], neighbours: Neighbours, router: Calls
    ) -> None:
        """``urls`` are those of this start, ``folder`` is the data directory."""
        self._env = env
        self._urls = urls
        self._path = f"{env.directory}/{PEER_URLS_FILE}"
        self._neighbours = neighbours
        self._router = router
        self._last: list[str] | None = None  # once it has been read
        self._unreached_since_s: float | None = None

    async def publish(self) -> bool:
        """Put this member's URLs into the member list if it has moved since its last start.

        Returns False if that can not be said yet, or if the list has one of them for another
        member, which may have to move first. Raises DiskFailed, and as ``Replica.update_member``.
        """
        if not self._urls:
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
                    return False
        if set(self._last) != set(self._urls):
            with suppress(DiskFull):  # the file is a hint, and the next start writes it
                await self._env.files.run(self._store)
                self._last = list(self._urls)
        return True

    def _has_moved(self, record: Member) -> bool | None:
        """Tell whether the settings are newer than the member list; None if it is too early.

        Data of versions that did not write the file say nothing of the last start, and an operator
        may have changed the list since: then it stands if anybody reaches this member by it.
        """
        if self._last:
            return set(self._last) != set(self._urls)
        transport = self._neighbours.transport
        if len(self._neighbours.catalog.members) == 1:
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
        """Have the leader change the list, even if it can not say that it leads.

        A leader of a version that dials members only where they are listed never reaches one that
        has moved, but is reached by it.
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
        except (FileNotFoundError, ValueError):  # a hint: without one the member list decides
            return []
        match document:
            case {"format": int(version), "peer_urls": list(urls)} if version == FORMAT:
                return [str(url) for url in urls]
            case _:
                return []

    def _store(self) -> None:
        document = {"format": FORMAT, "peer_urls": list(self._urls)}
        replace_file(self._env.disk, self._path, json.dumps(document).encode() + b"\n")
