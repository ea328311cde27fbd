"""A TCP proxy between members that can cut, stall or delay each directed link.

Every member advertises its proxy address to its peers, so all peer traffic passes through the
proxy. To identify the member that opened a connection, the proxy looks up the socket's owner in the
kernel's TCP table. It never parses the traffic, and therefore works with any product.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

CHUNK_BYTES = 65_536
CALL_TIMEOUT_S = 60.0


def owner_of_port(local_port: int, remote_port: int, pids: dict[str, int]) -> str | None:
    """Return which of the named processes holds the 127.0.0.1 socket with these ports."""
    # The kernel gives one local port to several connections if their destinations differ.
    wanted = [f"0100007F:{port:04X}" for port in (local_port, remote_port)]
    inode = None
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        columns = line.split()
        if columns[1:3] == wanted and columns[9] != "0":
            inode = columns[9]
            break
    if inode is None:
        return None
    return next((name for name, pid in pids.items() if f"socket:[{inode}]" in _open_files(pid)), None)


def _open_files(pid: int) -> Iterator[str]:
    with suppress(OSError):  # the process has exited
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # this descriptor was closed during the scan
                yield entry.readlink().name


@dataclass
class Link:
    """The state of the connections opened by one member to another."""

    cut: bool = False
    delay_s: float = 0.0
    flowing: asyncio.Event = field(default_factory=asyncio.Event)
    writers: set[asyncio.StreamWriter] = field(default_factory=set)
    bytes_forward: int = 0
    bytes_back: int = 0

    @contextmanager
    def holding(self, writer: asyncio.StreamWriter) -> Iterator[None]:
        """Make a connection part of this link during the block, and reset it at the end."""
        self.writers.add(writer)
        try:
            yield
        finally:
            self.writers.discard(writer)
            writer.transport.abort()

    def abort(self) -> None:
        """Reset every connection of this link."""
        for writer in list(self.writers):
            writer.transport.abort()


class PeerProxy:
    """One listening address per member, in front of that member's real peer address."""

    def __init__(self, pids: Callable[[], dict[str, int]]) -> None:
        self._pids = pids
        self._links: dict[tuple[str, str], Link] = {}
        self._listeners: list[socket.socket] = []
        self._routes: list[tuple[str, int, int]] = []
        self._tasks: set[asyncio.Task[Any]] = set()
        # A lookup scans the kernel's TCP table. On the event loop, the reconnections over a cut link
        # would delay the data of all healthy links.
        self._lookups = ThreadPoolExecutor(1, thread_name_prefix="proxy-lookup")
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxy", daemon=True)
        self._thread.start()

    def _call(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(CALL_TIMEOUT_S)

    def add(self, target: str, listen_port: int, real_port: int) -> None:
        """Forward 127.0.0.1:``listen_port`` to the member ``target`` at ``real_port``."""

        listener = socket.create_server(("127.0.0.1", listen_port))
        listener.setblocking(False)
        self._routes.append((target, listen_port, real_port))

        # asyncio's server would leak connections that it accepts while it is closing.
        def accept() -> None:
            try:
                connection, (_, source_port) = listener.accept()
            except OSError:
                return  # the caller has already disconnected
            serving = self._serve(connection, source_port, target, real_port)
            task = self._loop.create_task(serving)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            # A task that is cancelled before it starts would not close the connection.
            task.add_done_callback(lambda _: connection.close())

        async def listen() -> None:
            self._listeners.append(listener)
            self._loop.add_reader(listener, accept)

        self._call(listen())

    @contextmanager
    def not_listening(self) -> Iterator[None]:
        """Refuse all new connections in this context, as the machines of stopped members do."""

        async def close_listeners() -> None:
            while self._listeners:
                listener = self._listeners.pop()
                self._loop.remove_reader(listener)
                listener.close()

        self._call(close_listeners())
        routes, self._routes = self._routes, []
        try:
            yield
        finally:
            for route in routes:
                self.add(*route)

    async def _serve(self, connection: socket.socket, source_port: int, target: str, real_port: int) -> None:
        ports = source_port, connection.getsockname()[1]
        source = await self._loop.run_in_executor(self._lookups, owner_of_port, *ports, self._pids())
        link = self._link(source or "unknown", target)
        reader, writer = await asyncio.open_connection(sock=connection)
        with link.holding(writer):
            if link.cut or source is None:
                return
            try:
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", real_port)
            except OSError:
                return
            with link.holding(far_writer):
                if writer.is_closing():
                    return  # the link was cut meanwhile
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._pump(link, reader, far_writer, forward=True))
                    group.create_task(self._pump(link, far_reader, writer, forward=False))

    async def _pump(
        self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, forward: bool
    ) -> None:
        try:
            while data := await reader.read(CHUNK_BYTES):
                if link.delay_s:
                    await asyncio.sleep(link.delay_s)
                await link.flowing.wait()
                if forward:
                    link.bytes_forward += len(data)
                else:
                    link.bytes_back += len(data)
                writer.write(data)
                await writer.drain()
            if writer.can_write_eof():
                writer.write_eof()
        except (ConnectionError, OSError):
            writer.transport.abort()

    def _link(self, source: str, target: str) -> Link:
        link = self._links.get((source, target))
        if link is None:
            link = self._links[source, target] = Link()
            link.flowing.set()
        return link

    def cut(self, source: str, target: str) -> None:
        """Reset the connections from ``source`` to ``target``, and refuse new ones."""

        async def work() -> None:
            link = self._link(source, target)
            link.cut = True
            link.abort()

        self._call(work())

    def stall(self, source: str, target: str) -> None:
        """Keep the connections open, but forward no data in either direction."""

        async def work() -> None:
            self._link(source, target).flowing.clear()

        self._call(work())

    def delay(self, source: str, target: str, delay_s: float) -> None:
        """Hold each chunk for ``delay_s`` before passing it on."""

        async def work() -> None:
            self._link(source, target).delay_s = delay_s

        self._call(work())

    def heal(self) -> None:
        """Remove all faults. Members must reopen the connections that were reset."""

        async def work() -> None:
            for link in self._links.values():
                link.cut = False
                link.delay_s = 0.0
                link.flowing.set()

        self._call(work())

    def isolate(self, member: str, others: list[str]) -> None:
        """Cut ``member`` off from all ``others``, both ways."""
        for other in others:
            self.cut(member, other)
            self.cut(other, member)

    def transferred_bytes(self, member: str | None = None) -> int:
        """Return the bytes forwarded so far, optionally only those to or from ``member``."""
        return sum(
            link.bytes_forward + link.bytes_back
            for ends, link in list(self._links.items())
            if member is None or member in ends
        )

    def close(self) -> None:
        """Reset all connections and stop listening."""

        async def work() -> None:
            for listener in self._listeners:
                self._loop.remove_reader(listener)
                listener.close()
            for link in self._links.values():
                link.flowing.set()
                link.abort()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

        self._call(work())
        self._lookups.shutdown()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(CALL_TIMEOUT_S)
        self._loop.close()
