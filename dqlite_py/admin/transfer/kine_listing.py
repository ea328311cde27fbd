"""Download of the current keys of a running kine (k3s's etcd emulation) through its etcd API.

kine serves no snapshots, and some of its backends, such as NATS, have no table to read. Range
requests at one revision work with every backend. They return each key's current value and revision
numbers, but no history.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import chain
from typing import Any, Final

import apsw

from dqlite_py.admin.transfer import kine, kine_sqlite
from dqlite_py.admin.transfer.keyspace import TransferRefused
from dqlite_py.pb import rpc_pb2 as rpc

# Older versions of kine can list only prefixes that end in a slash. All keys of Kubernetes and
# k3s start with one.
_FIRST_KEY, _RANGE_END = b"/", b"0"
_PAGE_KEYS: Final = 200
_INSERT: Final = "INSERT INTO kine VALUES(?, CAST(? AS TEXT), ?, 0, ?, ?, ?, ?, NULL)"

RangeCall = Callable[[rpc.RangeRequest], rpc.RangeResponse]


def download_keys(name: str, call: RangeCall, directory: str) -> str:
    """Download the current keys of a running kine into a new SQLite file; return its path.

    The file is created in ``directory`` and has kine's table layout. It has no history, so it is
    marked as compacted at the revision that was read. ``call`` sends a range request to kine.
    Raises TransferRefused.
    """
    path = os.path.join(directory, "listing.db")
    first = call(rpc.RangeRequest(key=_FIRST_KEY, range_end=_RANGE_END, limit=_PAGE_KEYS))
    revision = first.header.revision
    with closing(apsw.Connection(path)) as connection, connection:
        connection.execute(kine_sqlite.CREATE_TABLE_SQL)
        connection.executemany(_INSERT, _rows(first, call))
        count, newest = connection.execute("SELECT COUNT(*), MAX(id) FROM kine").get
        if count != first.count:
            raise TransferRefused(reason=f"{name} reported {first.count} keys but listed {count}. Retry the import")
        # The highest id is the table's revision, so the marker takes it unless a key has it.
        marker_id = 0 if newest == revision else revision
        connection.execute(_INSERT, (marker_id, kine.COMPACT_MARKER_KEY, 1, 0, revision, 0, b""))
    return path


def _rows(first: rpc.RangeResponse, call: RangeCall) -> Iterator[tuple[Any, ...]]:
    for pair in chain.from_iterable(page.kvs for page in _pages(first, call)):
        created = pair.create_revision == pair.mod_revision
        # kine reports a key's time to live as its lease id.
        yield pair.mod_revision, pair.key, created, pair.create_revision, 0, pair.lease, pair.value


def _pages(page: rpc.RangeResponse, call: RangeCall) -> Iterator[rpc.RangeResponse]:
    revision = page.header.revision
    yield page
    while page.more and page.kvs:
        start = page.kvs[-1].key + b"\0"
        page = call(rpc.RangeRequest(key=start, range_end=_RANGE_END, limit=_PAGE_KEYS, revision=revision))
        yield page
