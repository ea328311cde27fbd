"""Publishing this member's peer URLs after its address has changed."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgpack

from dqlite_py.errors import DiskFull, DqliteError, Fatal, PeerUrlExists
from dqlite_py.lib.config import DEFAULT_PEER_URLS
from dqlite_py.lib.config.data_directory import PEER_URLS_FILE
from dqlite_py.lib.seams import replace_file
from dqlite_py.replica.contract import CallRouter, Member
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.network.reachability import UNREACHABLE_GRACE_S, PeerView, with_placeholder
from dqlite_py.replica.peers.outbound import peer_url_to_address

PUBLISH_RETRY_S: Final = 2.0
PEER_URLS_FILE_FORMAT: Final = 1


class _State(NamedTuple):
    """The content of the state file."""

    urls: tuple[str, ...] = ()
    is_pending: bool = False  # the leader has not confirmed that it has listed the URLs


def _host(address: str) -> str:
    """Return the host of a URL or of ``host:port``."""
    return address.rpartition("//")[2].rpartition(":")[0].strip("[]")


class PeerUrlPublisher:
    """Updates this member's peer URLs in the member list after its address has changed.

    Members dial the URLs in the member list. As in etcd, a member's configured URLs enter the list
    when it bootstraps or joins a cluster, and ``member update`` overrides them. In addition, this
    class updates the list if the configured URLs differ from those of the previous start, which a
    state file records, and when the member moves while it runs.
    """

    def __init__(self, env: ReplicaEnv, urls: Sequence[str], peer_view: PeerView, router: CallRouter) -> None:
        """Create a publisher for ``urls``, the peer URLs that this process was started with."""
        self._env = env
        self._configured_urls = self._urls = urls
        self._moved = asyncio.Event()
        self._path = f"{env.directory}/{PEER_URLS_FILE}"
        self._peer_view = peer_view
        self._router = router
        self._state: _State | None = None  # None until the state file has been read
        self._unreached_since_s: float | None = None
        self.is_address_lost = False  # the machine no longer has the address in the advertised URLs

    def dialed_hosts(self) -> list[str]:
        """Return the hosts at which the connected members have reached this one."""
        return sorted(map(_host, self._peer_view.transport.own_addresses_dialed_by_peers()))

    def peer_hosts(self) -> list[str]:
        """Return the hosts that the connected members advertise."""
        transport = self._peer_view.transport
        return sorted(_host(url) for one in transport.connected_peers() for url in transport.advertised_urls(one))

    def move_to(self, urls: tuple[str, ...], lookup_urls: tuple[str, ...]) -> None:
        """Advertise other URLs from now on, and let ``run`` publish them. Repeating a call has no effect."""
        if self._peer_view.transport.advertise(urls, lookup_urls):
            self._urls = urls
            self._moved.set()

    def unpublished_urls(self) -> Sequence[str]:
        """Return this member's peer URLs if it is known to have moved, and the member list lacks them.

        While the member has no address, their host is a placeholder for the operator.
        """
        record = self._peer_view.catalog.member(self._peer_view.member_id)
        if record is not None and self.is_address_lost:
            return [with_placeholder(self._urls[0])]
        is_unlisted = record is not None and set(record.peer_urls) != set(self._urls) and self._has_moved(record)
        return self._urls if is_unlisted else ()

    async def load(self) -> None:
        """Read the state file, unless that has been done. Raises DiskFailed."""
        if self._state is None:
            self._state = await self._env.file_worker.run(self._load)

    async def run(self, publish_client_urls: Callable[[], Awaitable[object]] | None = None) -> None:
        """Publish the URLs now and after each move, with retries, until cancelled. Raises Fatal."""
        while True:
            self._moved.clear()
            try:
                if publish_client_urls is not None:
                    await publish_client_urls()
                is_done = await self.publish()
            except Fatal:
                raise
            except DqliteError:  # there is no leader, which ``UnreachablePeers`` reports
                is_done = False
            await (self._moved.wait() if is_done else asyncio.sleep(PUBLISH_RETRY_S))

    async def publish(self) -> bool:
        """Update the member list if this member's peer URLs have changed since it last published them.

        Returns False if the caller should retry later, and True otherwise. A retry is needed if it
        is not yet known whether the URLs have changed, or if another member still has one of them.
        Raises DiskFailed and the errors of ``ReplicaPort.update_member``.
        """
        if not self._urls:  # pragma: no cover - defensive
            return True
        await self.load()
        urls, record = tuple(self._urls), self._peer_view.catalog.member(self._peer_view.member_id)
        has_moved = record is not None and (self._has_moved(record) or self._seems_moved(record))
        if has_moved is None:
            return False
        if has_moved:
            # The update may take effect unnoticed. If the member then moves back, it must publish again.
            await self._save(_State(urls, is_pending=True))
            try:
                await self._update(urls)
            except PeerUrlExists:
                return False
        await self._save(_State(urls))
        return True

    def _has_moved(self, record: Member) -> bool:
        """Return whether the URLs differ from those last published, or have replaced the configured and listed ones."""
        state = self._state or _State()
        if state.is_pending or (state.urls and set(state.urls) != set(self._urls)):
            return True
        return set(record.peer_urls) == set(self._configured_urls) != set(self._urls)

    def _seems_moved(self, record: Member) -> bool | None:
        """Return whether a member without a state file should replace its listed URLs.

        The answer depends on the addresses at which peers reach this member. If any peer uses a
        listed URL, the list is kept, because an operator may have set it on purpose. Returns None
        while peers have not had enough time to connect.
        """
        if self._state != _State() or set(record.peer_urls) == set(self._urls):
            return False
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

    async def _update(self, urls: Sequence[str]) -> None:
        """Send this member's new peer URLs to the leader."""
        request = msgpack.packb([self._peer_view.member_id, list(urls), None, None])
        await self._router.call_leader("member.update", request, self._env.limits.request_timeout_s)

    def _load(self) -> _State:
        try:
            document: Any = json.loads(self._env.disk.read(self._path))
        except (FileNotFoundError, ValueError):  # without the file, the member list decides
            return _State()
        match document:
            case {"format": int(version), "peer_urls": list(urls)} if version == PEER_URLS_FILE_FORMAT:
                return _State(tuple(map(str, urls)), document.get("is_pending") is True)
            case _:  # pragma: no cover - newer file format
                return _State()

    async def _save(self, state: _State) -> None:
        if state == self._state:
            return
        self._state = state
        document = {"format": PEER_URLS_FILE_FORMAT, "peer_urls": state.urls, "is_pending": state.is_pending}
        content = json.dumps(document).encode() + b"\n"
        with suppress(DiskFull):  # the file is a hint, and the next start writes it
            await self._env.file_worker.run(lambda: replace_file(self._env.disk, self._path, content))
