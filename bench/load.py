"""A closed-loop load generator for unary gRPC calls, cheap enough not to be the bottleneck.

It speaks HTTP/2 with prior knowledge and reuses precomputed header blocks, so a request costs it a
few microseconds. It runs as a separate process: see ``python -m bench.load --help``. A call
succeeds if its stream ends after a message; a response with only trailers is an error.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import struct
import time
from collections.abc import Coroutine
from functools import partial
from typing import Any, TypeVar, cast

from bench.blocking_client import BlockingGrpcClient
from bench.wire import (
    ACK,
    BIG_WINDOW_BYTES,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER_BYTES,
    GOAWAY,
    HEADERS,
    KEY_COUNT,
    METHODS,
    PING,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    client_preface,
    encode_request,
    encode_update_txn,
    frame,
    header_block,
    rotating_key,
    rotating_pairs,
    with_grpc_prefix,
)
from dqlite_py.pb import rpc_pb2 as rpc

T = TypeVar("T")

MIN_SEND_WINDOW_BYTES = 1024
MESSAGE_OFFSET = FRAME_HEADER_BYTES + 5  # offset after the frame header and the gRPC prefix
TIMEOUT_S = 30.0
KEYS_PER_PAGE = 500  # BlockingGrpcClient does not keep larger responses


class RequestGenerator:
    """Generates puts or reads of rotating keys."""

    def __init__(self, kind: str, seed: int) -> None:
        self._kind = kind
        self._pairs = rotating_pairs(seed)

    def next(self, _stream: int) -> bytes:
        """Return the serialized request to send on a new stream."""
        return encode_request(self._kind, *next(self._pairs))

    def is_success(self, _stream: int, _response: bytes) -> bool:
        """Return whether a response is as expected. For puts and reads, any response is."""
        return True


class UpdateTxnGenerator(RequestGenerator):
    """Generates compare-and-put transactions on rotating keys that no other client may change."""

    def __init__(self, endpoint: str, seed: int) -> None:
        super().__init__("txn", seed)
        self._revisions = read_mod_revisions(endpoint)
        self._keys_in_flight: dict[int, bytes] = {}

    def next(self, stream: int) -> bytes:
        """Return a transaction that compares the key's last known mod revision."""
        key, value = next(self._pairs)
        self._keys_in_flight[stream] = key
        return encode_update_txn(key, value, self._revisions[key])

    def is_success(self, stream: int, data: bytes) -> bool:
        """Return whether the transaction succeeded, and record the key's new mod revision."""
        response = rpc.TxnResponse.FromString(data)
        self._revisions[self._keys_in_flight.pop(stream)] = response.header.revision
        return response.succeeded


def read_mod_revisions(endpoint: str) -> dict[bytes, int]:
    """Return the current mod revision of each rotating key."""
    found: dict[bytes, int] = {}
    with BlockingGrpcClient(endpoint, TIMEOUT_S) as caller:
        for first in range(0, KEY_COUNT, KEYS_PER_PAGE):
            request = rpc.RangeRequest(
                key=rotating_key(first), range_end=b"bench0", limit=KEYS_PER_PAGE, keys_only=True
            )
            response = caller.call(METHODS["range"], request.SerializeToString())
            kvs = rpc.RangeResponse.FromString(response.first_message).kvs
            found |= {one.key: one.mod_revision for one in kvs}
    return found


class LoadConnection(asyncio.Protocol):
    """A connection that keeps a fixed number of calls in flight, starting one as another ends."""

    def __init__(self, block: bytes, requests: RequestGenerator, concurrency: int) -> None:
        self._block = block
        self._requests = requests
        self._concurrency = concurrency
        self._buffer = b""
        self._next_stream = 1
        self._started: dict[int, float] = {}
        self._has_message: set[int] = set()
        self._send_window = 65_535
        self._deferred_calls = 0
        self._consumed = 0
        self._transport: asyncio.Transport | None = None
        self.recording = False
        self.stopping = False
        self.latencies: list[float] = []
        self.errors = 0
        self.lost = asyncio.get_running_loop().create_future()

    @property
    def in_flight(self) -> int:
        """The number of calls that await a response, or capacity in the send window."""
        return len(self._started) + (0 if self.stopping else self._deferred_calls)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transport is not a subclass of asyncio's.
        transport = cast("asyncio.Transport", transport)
        self._transport = transport
        transport.write(client_preface() + self._start(self._concurrency))

    def connection_lost(self, exc: Exception | None) -> None:
        self.errors += len(self._started)
        if not self.lost.done():
            self.lost.set_result(exc)

    def _start(self, count: int) -> bytes:
        """Return the frames of up to ``count`` new calls, as the send window allows."""
        out = []
        now = time.perf_counter()
        for done in range(count):
            if self._send_window < MIN_SEND_WINDOW_BYTES:
                self._deferred_calls += count - done
                break
            stream = self._next_stream
            body = self._requests.next(stream)
            self._next_stream += 2
            message = with_grpc_prefix(body)
            out.append(frame(HEADERS, END_HEADERS, stream, self._block))
            out.append(frame(DATA, END_STREAM, stream, message))
            self._send_window -= len(message)
            self._started[stream] = now
        return b"".join(out)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer + data if self._buffer else data
        at, size = 0, len(buffer)
        replies = []
        finished = 0
        while size - at >= FRAME_HEADER_BYTES:
            length = int.from_bytes(buffer[at : at + 3], "big")
            if size - at < 9 + length:
                break
            kind, flags = buffer[at + 3], buffer[at + 4]
            stream = int.from_bytes(buffer[at + 5 : at + 9], "big")
            if kind == DATA:
                # Each response is one small message, which no server splits across frames.
                if self._requests.is_success(stream, buffer[at + MESSAGE_OFFSET : at + 9 + length]):
                    self._has_message.add(stream)
                self._consumed += length
            elif kind == HEADERS and not flags & END_STREAM:
                pass
            elif kind in (HEADERS, RST_STREAM):
                finished += self._finish(stream)
            else:
                replies.append(self._control(kind, flags, buffer[at + 9 : at + 9 + length], stream))
            at += 9 + length
        self._buffer = buffer[at:]
        if self._consumed > BIG_WINDOW_BYTES // 2:
            replies.append(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", self._consumed)))
            self._consumed = 0
        owed, self._deferred_calls = self._deferred_calls + finished, 0
        if owed and not self.stopping:
            replies.append(self._start(owed))
        out = b"".join(replies)
        if out and self._transport is not None:
            self._transport.write(out)

    def _finish(self, stream: int) -> int:
        started = self._started.pop(stream, None)
        if started is None:
            return 0
        if stream in self._has_message:
            self._has_message.discard(stream)
            if self.recording:
                self.latencies.append(time.perf_counter() - started)
        elif self.recording:
            self.errors += 1
        return 1

    def _control(self, kind: int, flags: int, payload: bytes, stream: int) -> bytes:
        if kind == SETTINGS and not flags & ACK:
            return frame(SETTINGS, ACK, 0, b"")
        if kind == PING and not flags & ACK:
            return frame(PING, ACK, 0, payload)
        if kind == WINDOW_UPDATE and stream == 0:
            self._send_window += int.from_bytes(payload, "big")
        if kind == GOAWAY:
            self.stopping = True
        return b""

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def summarize_latencies(
    latencies: list[float], errors: int, seconds: float, cpu_s: float | None = None
) -> dict[str, Any]:
    """Return the rate and latency percentiles in milliseconds, which are None without any calls."""
    latencies.sort()

    def quantile_ms(share: float) -> float | None:
        if not latencies:
            return None
        return round(1e3 * latencies[min(len(latencies) - 1, int(len(latencies) * share))], 3)

    found = {
        "done": len(latencies),
        "errors": errors,
        "per_s": round(len(latencies) / seconds, 1),
        "min_ms": quantile_ms(0.0),
        "p50_ms": quantile_ms(0.5),
        "p99_ms": quantile_ms(0.99),
        "max_ms": quantile_ms(1.0),
    }
    if cpu_s is not None and latencies:
        found["generator_cpu_us_per_call"] = round(1e6 * cpu_s / len(latencies), 1)
    return found


async def generate(arguments: argparse.Namespace) -> dict[str, Any]:
    loop = asyncio.get_running_loop()
    endpoints = arguments.endpoints.split(",")
    connections: list[LoadConnection] = []
    share, rest = divmod(arguments.concurrency, len(endpoints))
    for number, endpoint in enumerate(endpoints):
        concurrency = share + (number < rest)
        if not concurrency:
            continue
        host, port = endpoint.rsplit(":", 1)
        block = header_block(METHODS[arguments.kind], endpoint)
        seed = arguments.seed + number
        requests = (
            UpdateTxnGenerator(endpoint, seed) if arguments.kind == "txn" else RequestGenerator(arguments.kind, seed)
        )
        make = partial(LoadConnection, block, requests, concurrency)
        _, connection = await loop.create_connection(make, host, int(port))
        connections.append(connection)
    await asyncio.sleep(arguments.warmup)
    began, cpu_began = time.perf_counter(), time.process_time()
    for connection in connections:
        connection.recording = True
    await asyncio.sleep(arguments.seconds)
    for connection in connections:
        connection.errors += connection.stopping  # the server sent GOAWAY
        connection.recording = False
        connection.stopping = True
    seconds, cpu_s = time.perf_counter() - began, time.process_time() - cpu_began
    for connection in connections:
        if connection.lost.done():
            connection.errors += 1
        connection.close()
    latencies = [latency for connection in connections for latency in connection.latencies]
    return summarize_latencies(latencies, sum(c.errors for c in connections), seconds, cpu_s)


def run_without_gc(work: Coroutine[Any, Any, T]) -> T:
    """Run a load generator's coroutine with garbage collection off, on uvloop if available."""
    gc.disable()
    try:
        import uvloop
    except ImportError:
        return asyncio.run(work)
    return uvloop.run(work)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--endpoints", required=True, help="host:port, comma-separated")
    parser.add_argument("--kind", choices=sorted(METHODS), default="put")
    parser.add_argument("--concurrency", type=int, default=1, help="total number of calls in flight")
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--warmup", type=float, default=0.0, help="seconds before recording")
    parser.add_argument("--seed", type=int, default=int.from_bytes(os.urandom(4), "big"))
    arguments = parser.parse_args()
    print(json.dumps(run_without_gc(generate(arguments))), flush=True)


if __name__ == "__main__":
    main()
