"""The times of the recent revisions. The keyspace stores none, but the Raft log does."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from contextlib import suppress
from functools import partial
from typing import Final

from dqlite_py.etcd.kv.commands import decode_kv_metadata
from dqlite_py.pb.restore_pb2 import ReadHistoryResponse
from dqlite_py.raft import EntryKind, LogCompacted
from dqlite_py.replica.core import entries
from dqlite_py.replica.replica import Replica

_PAGE_BYTES: Final = 256 << 10  # the log is read on the event loop
_DISK_TIMEOUT_S: Final = 1.0
_MAX_ENTRIES: Final = 100_000  # a failing archive can retain far more


async def add_commit_times(replica: Replica, first_index: int, page: ReadHistoryResponse) -> None:
    """Add one page of the keyspace's commits, from ``first_index`` or else from the oldest entry in the log."""
    with suppress(TimeoutError):  # on a stalled disk, the newest commits stay undated
        async with asyncio.timeout(_DISK_TIMEOUT_S):
            await replica.wait_applied_and_durable()
    keyspace_id, applied = replica.primary_database_id, replica.applied_index
    index = min(applied, max(first_index - 1, applied - _MAX_ENTRIES, 0))
    if not _has_entries_after(replica, index):
        index = bisect_left(range(applied), True, lo=index, key=partial(_has_entries_after, replica))
    if index >= first_index:
        page.commits.add()  # the caller must not attribute the skipped revisions to the next commit
    for entry in replica.applied_entries_after(index, _PAGE_BYTES):
        page.next_log_index = entry.index + 1 if entry.index < applied else 0
        is_write = entry.kind is EntryKind.NORMAL and 0 < entries.database_id_of(entry.data) == keyspace_id
        if is_write and (metadata := _metadata_of(entry.data)):
            stamp = entries.stamp_of(entry.data)
            unix_s = stamp.unix_s if stamp and stamp.is_reliable else 0
            page.commits.add(revision=decode_kv_metadata(metadata).revision, unix_s=unix_s)


def _has_entries_after(replica: Replica, index: int) -> bool:
    try:
        replica.applied_entries_after(index, 1)
    except LogCompacted:
        return False
    return True


def _metadata_of(data: bytes) -> bytes:
    content = entries.decode(data)
    content = content.content if isinstance(content, entries.TransactionPartEntry) else content
    assert isinstance(content, entries.FramesEntry)
    return content.metadata
