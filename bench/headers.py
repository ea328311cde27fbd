"""``python -m bench.headers``: CPU time per header block of our decoder and of PyPI's hpack."""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable, Iterator

import hpack

from bench.wire import header_block
from dqlite_py.lib.http.h2.hpack import HeaderDecoder

BLOCKS = 5000
ROUNDS = 7

Fields = list[tuple[bytes, bytes]]
Decode = Callable[[bytes], object]

# The headers that etcdctl 3.5.1 sends for a call with a deadline, in its order.
GO_BEFORE_TIMEOUT: Fields = [
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":path", b"/etcdserverpb.KV/Put"),
    (b":authority", b"127.0.0.1:2379"),
    (b"content-type", b"application/grpc"),
    (b"user-agent", b"grpc-go/1.38.0"),
    (b"te", b"trailers"),
]
GO_AFTER_TIMEOUT: Fields = [(b"client-api-version", b"3.5")]


def indexed_blocks() -> list[bytes]:
    """Return the header blocks of identical calls; after the first they contain only indices."""
    encoder = hpack.Encoder()
    fields = GO_BEFORE_TIMEOUT + GO_AFTER_TIMEOUT
    return [encoder.encode(fields) for _ in range(BLOCKS)]


def literal_blocks() -> list[bytes]:
    """Return the header blocks of a client that does not use the dynamic table."""
    return [header_block("/etcdserverpb.KV/Put", "127.0.0.1:2379")] * BLOCKS


def blocks_with_timeouts() -> list[bytes]:
    """Return the header blocks of calls that each have a different grpc-timeout.

    Like grpc-go, the library adds each timeout to the dynamic table, which renumbers the other
    entries and evicts the oldest once the table has 4096 bytes.
    """
    encoder, draw = hpack.Encoder(), random.Random(1)
    timeouts = (b"%du" % draw.randrange(4_990_000, 5_000_000) for _ in range(BLOCKS))
    return [encoder.encode([*GO_BEFORE_TIMEOUT, (b"grpc-timeout", timeout), *GO_AFTER_TIMEOUT]) for timeout in timeouts]


def library_decoder() -> Decode:
    decoder = hpack.Decoder()
    return lambda block: decoder.decode(block, raw=True)


def cpu_us(decode: Decode, blocks: list[bytes]) -> float:
    """Return microseconds of CPU per block."""
    started = time.process_time()
    for block in blocks:
        decode(block)
    return (time.process_time() - started) / len(blocks) * 1e6


def rows() -> Iterator[str]:
    yield "| blocks of one connection | bytes per block | hpack us | ours us | ratio |"
    yield "|---|---|---|---|---|"
    for name, blocks in (
        ("identical, indices only", indexed_blocks()),
        ("identical, literals only", literal_blocks()),
        ("grpc-go, varying grpc-timeout", blocks_with_timeouts()),
    ):
        theirs, ours = [], []
        for _ in range(ROUNDS):
            theirs.append(cpu_us(library_decoder(), blocks))
            ours.append(cpu_us(HeaderDecoder().decode, blocks))
        their_us, our_us = statistics.median(theirs), statistics.median(ours)
        size_bytes, ratio = statistics.mean(map(len, blocks)), their_us / our_us
        yield f"| {name} | {size_bytes:.0f} | {their_us:.1f} | {our_us:.2f} | {ratio:.0f} |"


def main() -> None:
    print(f"CPU per block, medians of {ROUNDS} interleaved rounds of {BLOCKS} blocks\n")
    print("\n".join(rows()))


if __name__ == "__main__":
    main()
