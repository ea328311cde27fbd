"""A TCP proxy that connects k3s to the first member that accepts a connection.

k3s reads its list of endpoints only at its start. Its second endpoint is therefore this proxy,
which follows the cluster's membership. TLS passes through: every member's certificate is valid for
127.0.0.1, and the member verifies k3s's certificate.

Usage: python -m dqlite_py.cli.installer.proxy PORT LOCAL_URL DATA_DIRECTORY CACHE_FILE
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.cluster.enrollment import STATUS_REQUEST, EnrollmentFailed, EnrollmentFailureReason, send_request
from dqlite_py.cluster.token_rotation import load_current_token, load_former_token
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError
from dqlite_py.journal.datadir import IDENTITY_FILE
from dqlite_py.system.disk import atomic_write

log = logging.getLogger(__name__)

REFRESH_INTERVAL_S: Final = 2.0
CONNECT_TIMEOUT_S: Final = 1.5  # a lost SYN is retransmitted after 1 s
CHUNK_BYTES: Final = 256 << 10
# A connection to a machine that lost power ends after this time, even if k3s is only waiting.
DEAD_PEER_TIMEOUT_S: Final = 10


class Members:
    """The client URLs of the cluster, with the local member first, and then the member that last responded.

    The list is cached in a file, because the local member may be down after a reboot. The next
    response of a member replaces it.
    """

    def __init__(self, local_url: str, data_directory: str, cache: Path) -> None:
        self._local_url = local_url
        self._data_directory = data_directory
        self._cache = cache
        self._tokens: list[ClusterToken] = []  # read again when no member accepts them
        self._others: list[str] = []
        try:
            self._others = list(json.loads(cache.read_bytes()))
        except (OSError, TypeError, ValueError) as error:
            log.info("the other members are not known yet: %s", error)

    @property
    def urls(self) -> list[str]:
        """The URLs in the order in which they are tried."""
        return [self._local_url, *self._others]

    def refresh(self) -> None:
        """Fetch the member list from the first member that responds. Blocks. Raises OSError and DqliteError."""
        if not self._tokens:
            stored = (load(self._data_directory) for load in (load_current_token, load_former_token))
            self._tokens = [token for token in stored if token]
        for url in self.urls:
            if (others := self._fetch(url)) is not None:
                # A stranger that has inherited the address of a stopped member also accepts connections.
                self._store(sorted(others, key=lambda other: other != url))
                return
        self._tokens = []

    def _fetch(self, url: str) -> list[str] | None:
        for token in self._tokens:
            try:
                status = send_request(url, token, STATUS_REQUEST)
            except EnrollmentFailed as error:
                if error.failure is EnrollmentFailureReason.WRONG_TOKEN:
                    continue
                return None
            if self._cluster_id() not in (0, status["cluster_id"]):  # two clusters can share a token
                return None
            own_id = status["member_id"] if url == self._local_url else None
            # A learner, such as a read replica, accepts connections but refuses k3s's calls.
            others = [one for one in status["members"] if one["id"] != own_id and not one.get("is_learner")]
            urls = [one for member in others for one in member["client_urls"]]
            return [one for one in urls if one.startswith("https://")] if status["members"] else None
        return None

    def _cluster_id(self) -> int:
        """Return the id of the local member's cluster; 0 while it has no data."""
        try:
            return int(json.loads(Path(self._data_directory, IDENTITY_FILE).read_bytes())["cluster_id"], 16)
        except (OSError, ValueError, LookupError, TypeError):
            return 0

    def _store(self, others: list[str]) -> None:
        if others != self._others:
            self._others = others
            log.info("the other members are now: %s", ", ".join(others) or "none")
            with atomic_write(str(self._cache), f"{self._cache}.new") as file:
                file.write(json.dumps(others).encode())


async def _connect(urls: Sequence[str]) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    for parts in map(urlsplit, urls):
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                reader, writer = await asyncio.open_connection(parts.hostname, parts.port, limit=CHUNK_BYTES)
        except OSError as error:
            log.debug("cannot connect to %s: %r", parts.netloc, error)
            continue
        connection = writer.get_extra_info("socket")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, DEAD_PEER_TIMEOUT_S // 2)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_TIMEOUT_S * 1000)
        return reader, writer
    raise ConnectionError("no member accepts connections")


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer):  # this also ends the opposite direction
        while chunk := await reader.read(CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()


async def relay(members: Members, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Connect one client to a member until either side closes. The client reconnects after a failure."""
    with closing(writer):
        try:
            member_reader, member_writer = await _connect(members.urls)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(_copy(reader, member_writer))
                tasks.create_task(_copy(member_reader, writer))
        except* OSError as errors:
            log.debug("a connection failed: %r", errors.exceptions[0])


async def serve(port: int, members: Members) -> None:
    """Accept connections on the loopback address, and keep the member list current, until cancelled."""
    async with await asyncio.start_server(lambda *streams: relay(members, *streams), "127.0.0.1", port):
        while True:
            try:
                await asyncio.to_thread(members.refresh)
            except (OSError, DqliteError) as error:
                log.warning("cannot update the member list: %s", error)
            await asyncio.sleep(REFRESH_INTERVAL_S)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    asyncio.run(serve(int(sys.argv[1]), Members(sys.argv[2], sys.argv[3], Path(sys.argv[4]))))
