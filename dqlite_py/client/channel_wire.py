"""A wire over a channel of grpcio that somebody else has opened, as the command line does."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from queue import SimpleQueue
from typing import Any

import grpc
from google.protobuf.message import Message

from dqlite_py.client.wire import CallFailed, Metadata, Method, Stream


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


def _failure(error: Any) -> CallFailed:
    return CallFailed(error.code().name, error.details() or "")


class ChannelStream:
    """Requests go through a queue, because grpcio takes them from a thread of its own."""

    def __init__(self) -> None:
        self._requests: SimpleQueue[Message | None] = SimpleQueue()
        self._cancelled = False
        self.call: Any = None

    def requests(self) -> Iterator[Message]:
        """Yield what is sent until the call is cancelled."""
        return iter(self._requests.get, None)

    async def send(self, message: Message) -> None:
        """Hand a request to grpcio."""
        self._requests.put(message)

    async def receive(self) -> Any:
        """Block until the next response, None at the end."""
        if self._cancelled:
            raise CallFailed("CANCELLED", "the call was given up")
        try:
            return next(self.call, None)
        except grpc.RpcError as error:
            raise _failure(error) from None
        except BaseException:
            self.cancel()  # the next caller would receive this caller's response
            raise

    def cancel(self) -> None:
        """End the call and the thread that waits for requests."""
        self._cancelled = True
        self._requests.put(None)
        self.call.cancel()

    def __del__(self) -> None:
        self._requests.put(None)


class ChannelWire:
    """One channel; it blocks its caller."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel
        self._asks: dict[str, Any] = {}
        self._wait = time.sleep

    async def ask(
        self, method: Method, request: Message, metadata: Metadata, timeout_s: float | None
    ) -> Any:
        """Block until the response is there."""
        stub = self._asks.get(method.path)
        if stub is None:
            stub = self._asks[method.path] = self._channel.unary_unary(
                method.path, _serialize, method.response.FromString
            )
        try:
            return stub(request, timeout=timeout_s, metadata=tuple(metadata))
        except grpc.RpcError as error:
            raise _failure(error) from None

    async def again(self, method: Method, request: bytes, metadata: Metadata) -> bytes | None:
        """Leave it to ``ask``."""

    async def converse(
        self, method: Method, requests: Sequence[Message], metadata: Metadata
    ) -> Stream:
        """Begin a call that takes requests until it is cancelled."""
        stream = ChannelStream()
        for request in requests:
            await stream.send(request)
        stub = self._channel.stream_stream(method.path, _serialize, method.response.FromString)
        stream.call = stub(stream.requests(), metadata=tuple(metadata))
        return stream

    async def listen(self, method: Method, request: Message, metadata: Metadata) -> Stream:
        """Begin a call that only answers."""
        stream = ChannelStream()
        stub = self._channel.unary_stream(method.path, _serialize, method.response.FromString)
        stream.call = stub(request, metadata=tuple(metadata))
        return stream

    async def pause(self, seconds: float) -> None:
        """Block for so long."""
        self._wait(seconds)

    def interrupt(self) -> None:
        """Do nothing: whoever hands over channels has no second thread."""

    async def close(self) -> None:
        """Close the channel; calls under way are cancelled."""
        self._channel.close()
