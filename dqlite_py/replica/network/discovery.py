"""Discovery of the addresses to which other members have moved."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from typing import Final

import msgpack

from dqlite_py.errors import DiskFull, DqliteError
from dqlite_py.lib.seams import Disk, replace_file
from dqlite_py.replica.contract import CallRouter
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.network.reachability import UNREACHABLE_GRACE_S
from dqlite_py.replica.peers.transport import PeerTransport

KNOWN_ADDRESSES_CALL: Final = "peers.met"  # the response is [[member id, [peer URL, ...]], ...]
LOOKUP_URLS_FILE: Final = "lookup-urls.json"  # {member id: [URL, ...]}; only a hint, so it may be missing


def load_lookup_urls(disk: Disk, directory: str) -> dict[int, tuple[str, ...]]:
    """Return the stored URLs with the other members' link-local addresses and host names, by member id. Blocks."""
    with suppress(FileNotFoundError, ValueError, TypeError, AttributeError):  # handshakes replace a damaged file
        document = json.loads(disk.read(f"{directory}/{LOOKUP_URLS_FILE}"))
        return {int(one, 16): tuple(map(str, urls)) for one, urls in document.items()}
    return {}


class PeerAddressDiscovery:
    """Finds the new addresses of unreachable members.

    Two members that have both moved know only each other's old address. Each asks the members to
    which it is connected, and tries the other's lookup URLs, which it remembers across restarts.
    """

    def __init__(self, env: ReplicaEnv, transport: PeerTransport, router: CallRouter) -> None:
        self._env = env
        self._transport = transport
        self._path = f"{env.directory}/{LOOKUP_URLS_FILE}"
        self._lookup_urls: dict[int, tuple[str, ...]] = {}
        router.register(KNOWN_ADDRESSES_CALL, self._serve)

    async def run(self) -> None:
        """Search every few seconds while any member is unreachable, until cancelled."""
        self._lookup_urls = await self._env.file_worker.run(
            lambda: load_lookup_urls(self._env.disk, self._env.directory)
        )
        self._env.tasks.spawn(self._remember_lookup_urls())
        transport = self._transport
        while True:
            await asyncio.sleep(UNREACHABLE_GRACE_S)
            if missing := sorted(transport.peer_ids() - transport.connected_peers()):
                await self._query_peers()
                await asyncio.gather(*(transport.look_up(one, self._lookup_urls.get(one, ())) for one in missing))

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

    async def _remember_lookup_urls(self) -> None:
        """Store the lookup URLs whenever a handshake changes them."""
        stored = self._lookup_urls
        while True:
            self._transport.handshake_completed.clear()
            known = self._lookup_urls | {one: info.lookup_urls for one, info in self._transport.peer_infos().items()}
            removed = self._env.history.latest.catalog.removed_member_ids
            self._lookup_urls = {one: urls for one, urls in known.items() if urls and one not in removed}
            if self._lookup_urls == stored:
                await self._transport.handshake_completed.wait()
                continue
            try:
                await self._env.file_worker.run(self._store)
                stored = self._lookup_urls
            except DiskFull:
                await asyncio.sleep(UNREACHABLE_GRACE_S)

    def _store(self) -> None:
        document = {f"{one:x}": urls for one, urls in self._lookup_urls.items()}
        replace_file(self._env.disk, self._path, json.dumps(document).encode() + b"\n")
