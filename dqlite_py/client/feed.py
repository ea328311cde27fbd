"""Change feeds: streams of committed changes, for caches, search indexes and external copies."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self

import msgpack

from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.exceptions import Error, ProgrammingError
from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.transport import CHANGES_RPC, CallFailed, CallStream

_ENDED_EARLY: Final = "UNAVAILABLE", "the server ended the feed before its first response"
CoroutineRunner = Callable[[Coroutine[Any, Any, Any]], Any]


class Transaction(NamedTuple):
    """A committed transaction in a change feed, or one part of a large transaction.

    ``more`` is true if further parts of the same transaction follow. ``position`` is the token with
    which a feed can resume after this item. Each item of ``changes`` is a dictionary, whose ``op``
    is one of:

    - ``"insert"``, ``"update"`` or ``"delete"``, with the ``table`` and the ``old`` or ``new`` row,
      or both.
    - ``"schema"``, with the ``sql`` of the statement and the ``tables`` that it affects.
    - ``"reread"``, with a ``table`` whose changes cannot be listed. Read that table again.
    """

    position: str
    changes: list[dict[str, Any]]
    more: bool


class AsyncFeed:
    """An endless async iterator of committed transactions, each exactly once and in order.

    The feed fails over between servers. ``position`` lies after the last transaction returned, and
    another feed can resume there. A cancelled or interrupted call may be retried without skipping
    or repeating a transaction.

    OperationalError closes the feed. It means that no server with a quorum responded in time, or
    that the changes after ``position`` are no longer retained.
    """

    def __init__(self, servers: FailoverClient, settings: Settings, tables: Sequence[str], since: str) -> None:
        if not all(isinstance(name, str) for name in tables):
            raise ProgrammingError("changes() takes table names as separate strings, as in changes('item', 'sale')")
        if not isinstance(since, str):
            raise ProgrammingError("since must be a str: the position of a feed or of one of its transactions")
        self.position: str = since
        """The position after the last transaction returned. Pass it as ``since`` to resume there."""
        self._servers = servers
        self._database = settings.database
        self._tables = tables
        self._stream: CallStream | None = None
        # The latest response. It is consumed once ``position`` equals its position.
        self._response: Any = None
        self._is_in_sync = False  # whether the stream continues right after that response
        self._receiver: asyncio.Task[None] | None = None

    async def open(self) -> Self:
        """Connect to a server and learn the feed's starting position.

        Do nothing if the feed has connected before.
        """
        try:
            if self._stream is None:
                await self._receive()
                self.position = self.position or self._response.position
        except BaseException:
            await self.close()
            raise
        return self

    async def close(self) -> None:
        """Close the feed and its connections; another feed can resume at its position."""
        self._is_in_sync, self._response = False, None
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            receiver.cancel()
        if self._stream is not None:
            self._stream.cancel()
        await self._servers.close()
        if receiver is not None:
            await asyncio.wait([receiver])

    async def peek(self) -> Transaction:
        """Return the change feed's next transaction without consuming it.

        The feed's resume ``position`` does not advance. The blocking ``Feed`` uses this method.
        """
        return await self._peek(self._receive)

    async def _peek(self, receive: Callable[[], Awaitable[None]]) -> Transaction:
        while True:
            response = self._response
            if response is not None and response.position != self.position:
                if response.packed_changes:  # otherwise it is a heartbeat
                    return Transaction(response.position, msgpack.unpackb(response.packed_changes), response.more)
                self.position = response.position
            try:
                await receive()
            except Error:
                await self.close()
                raise

    async def _receive(self) -> None:
        """Receive the feed's next response, and store it in ``_response``.

        If the stream has ended or an earlier receive was interrupted, reconnect to the next server
        first.
        """
        response = None
        was_in_sync, self._is_in_sync = self._is_in_sync, False
        if was_in_sync and self._stream is not None:
            with suppress(CallFailed):  # if the reason is permanent, the next server reports it too
                response = await self._stream.receive()
        if response is None:
            if self._stream is not None:
                self._stream.cancel()
                self._servers.rotate_servers()
            request = sql_pb2.ChangesRequest(database=self._database, tables=self._tables, since=self.position)
            self._stream, response = await self._servers.call_server_stream(CHANGES_RPC, request, _ENDED_EARLY)
        self._response = response
        self._is_in_sync = True

    async def _receive_in_task(self) -> None:
        """Receive the feed's next response in a background task, which continues if the caller is
        cancelled.

        Otherwise a caller that polls with a short timeout would reconnect every time, and would
        never wait long enough to notice a failed server.
        """
        if self._receiver is None:
            # The feed owns the task: it ends with one response, or ``close`` cancels and awaits it.
            self._receiver = asyncio.ensure_future(self._receive())
            self._receiver.add_done_callback(_retrieve_exception)
        receiver = self._receiver
        await asyncio.wait([receiver])
        if self._receiver is receiver:
            self._receiver = None
            if not receiver.cancelled():
                receiver.result()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Transaction:
        transaction = await self._peek(self._receive_in_task)
        self.position = transaction.position
        return transaction

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _retrieve_exception(receiver: asyncio.Task[None]) -> None:
    """Mark the exception of a finished receiver task as retrieved, so that asyncio does not log it.

    The feed raises that exception when the program asks for the next transaction.
    """
    if not receiver.cancelled():
        receiver.exception()


class Feed:
    """A blocking iterator over a database's committed transactions, from ``Connection.changes``.

    It yields each transaction exactly once, in commit order. The feed fails over between servers.
    ``AsyncFeed`` describes how to resume it and which errors close it.
    """

    def __init__(self, feed: AsyncFeed, run: CoroutineRunner) -> None:
        self._feed = feed
        self._run = run
        run(feed.open())

    @property
    def position(self) -> str:
        """The position after the last transaction returned.

        Pass it as ``since`` to resume there.
        """
        return self._feed.position

    def close(self) -> None:
        """Close the feed and its connections. Another feed can resume at its position."""
        self._run(self._feed.close())

    def __iter__(self) -> Iterator[Transaction]:
        return self

    def __next__(self) -> Transaction:
        transaction: Transaction = self._run(self._feed.peek())
        before = self._feed.position
        try:
            self._feed.position = transaction.position
            return transaction
        except BaseException:
            self._feed.position = before
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
