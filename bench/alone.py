"""The CPU time that SQLite alone needs to list or hash all keys: a lower bound for the server.

The keys are in the store's own schema, in a file that is in the OS page cache. SQLite reads the
file directly, without page checksums, a Raft log or any Python code per page.
"""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import apsw

from bench.growth import KEYS_PER_TXN, VALUE_BYTES, key
from dqlite_py.etcd.kv import bulk_encoding, store

ROUNDS: Final = 5
BATCH_ROWS: Final = 512
CACHE_KB: Final = 2000  # the same as a reader connection of the server


def fill(connection: apsw.Connection, keys: int) -> None:
    """Put every key twice, in random order."""
    store.create_tables(connection)
    numbers, revision = list(range(keys)), store.FIRST_REVISION
    with connection:
        for version in (1, 2):
            random.shuffle(numbers)
            for at in range(0, keys, KEYS_PER_TXN):
                revision += 1
                for sub, number in enumerate(numbers[at : at + KEYS_PER_TXN]):
                    row = store.row_id(revision, sub, 0), key(number), 2, version, 0
                    connection.execute(_INSERT, (*row, random.randbytes(VALUE_BYTES)))


_INSERT: Final = "INSERT INTO revisions VALUES(?, ?, ?, ?, ?, ?)"


def list_in_batches(connection: apsw.Connection) -> Iterator[int]:
    """Read and encode all keys in key order; yield the number of keys in each batch."""
    start = key(0)
    while True:
        batch = bulk_encoding.read_range_as_protobuf(
            connection,
            start,
            store.OPEN_RANGE_END,
            store.UNBOUNDED_ID,
            limit=BATCH_ROWS,
            max_bytes=bulk_encoding.MAX_KEY_VALUE_BYTES,
        )
        assert batch is not None
        if not batch.key_count:
            return
        yield batch.key_count
        start = batch.last_key + b"\0"


def hash_in_batches(connection: apsw.Connection) -> Iterator[int]:
    """Read and encode the whole history as HashKV does; yield the number of rows in each batch."""
    start = 0
    while start < store.UNBOUNDED_ID:
        batch = bulk_encoding.encode_rows_for_hash(
            connection, start, store.UNBOUNDED_ID, limit=2 * BATCH_ROWS, max_bytes=bulk_encoding.MAX_KEY_VALUE_BYTES
        )
        assert batch is not None
        yield batch.row_count
        start = batch.next_id


def fastest_cpu_us(work: Callable[[], object], calls: int) -> float:
    """Return the CPU microseconds of ``work``, divided by ``calls``, in the fastest round."""
    rounds = []
    for _ in range(ROUNDS):
        began_s = time.process_time()
        work()
        rounds.append(time.process_time() - began_s)
    return 1e6 * min(rounds) / calls


def main(keys: int) -> None:
    with TemporaryDirectory(prefix="dqlite-alone-") as directory:
        connection = apsw.Connection(str(Path(directory, "keys.sqlite")))
        fill(connection, keys)
        connection.execute(f"PRAGMA cache_size=-{CACHE_KB}").fetchall()
        listed = fastest_cpu_us(lambda: sum(list_in_batches(connection)), keys)
        passed = fastest_cpu_us(lambda: sum(hash_in_batches(connection)), 2 * keys)
        connection.close()
    print(f"{keys:,} keys, each put twice, in µs of CPU time:")
    print(f"a key of the list, found and encoded: {listed:.1f}")
    print(f"a change, read in the order of revisions and encoded: {passed:.1f}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 100_000)
