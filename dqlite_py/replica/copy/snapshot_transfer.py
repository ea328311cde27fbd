"""The peer calls with which a leader sends the files of a stage to one member."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from dqlite_py.replica.copy import page_reuse
from dqlite_py.replica.copy.snapshot_format import (
    SnapshotChunk,
    decode_int_pair,
    encode_chunk,
    encode_header,
    encode_int_pair,
)
from dqlite_py.replica.copy.stage import Stage
from dqlite_py.replica.core.catch_up import Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import format_mib
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.storage.partial_transactions import PARTS_FILE_SUFFIX


@dataclass(eq=False, repr=False)
class SnapshotTransfer:
    """One attempt to send a stage. It resumes where an earlier attempt has ended. Event loop only."""

    _env: ReplicaEnv
    _transport: PeerTransport
    _stage: Stage
    _to: int

    async def run(self) -> None:
        """Send all files. Raises the errors of the peer calls and of ``Stage.read``."""
        header = self._stage.header
        first, offset = decode_int_pair(await self._call("snapshot.begin", encode_header(header)))
        try:
            for file_number in range(first, len(header.files)):
                await self._send_file(file_number, offset if file_number == first else 0)
            await self._call("snapshot.finish", encode_int_pair(header.index, header.term))
        finally:
            self._env.catch_up.resolve(self._to, Cause.RECEIVING)

    async def _send_file(self, file_number: int, offset: int) -> None:
        """Send a file from ``offset`` on, without the pages that the member has in its own database."""
        file = self._stage.header.files[file_number]
        may_reuse = not (file.name.endswith(PARTS_FILE_SUFFIX) or offset % file.page_size)
        reading = self._read_window(file_number, offset, with_digests=may_reuse)
        while offset < file.size_bytes:
            self._report_progress(file_number, offset)
            with self._stage.frozen.reading():
                window, digests = await reading
            if offset + len(window) < file.size_bytes:  # read ahead while the member is busy
                reading = self._read_window(file_number, offset + len(window), with_digests=may_reuse)
            reusable = b""
            if may_reuse:
                reusable = await self._send_chunk(page_reuse.PAGE_DIGESTS_CALL, file_number, offset, digests)
                may_reuse = bool(reusable)
            missing = page_reuse.missing_ranges(reusable, 0, file.page_size, len(window))
            step_bytes = self._env.limits.snapshot_chunk_bytes
            for start, end in missing if reusable else [(0, len(window))]:
                for at in range(start, end, step_bytes):
                    data = window[at : min(at + step_bytes, end)]
                    await self._send_chunk("snapshot.chunk", file_number, offset + at, data)
            offset += len(window)

    def _read_window(self, file_number: int, offset: int, *, with_digests: bool) -> asyncio.Future[tuple[bytes, bytes]]:
        """Start reading the next part of a file, and optionally computing the digests of its pages."""

        def job() -> tuple[bytes, bytes]:
            window = self._stage.read(file_number, offset, page_reuse.DIGEST_WINDOW_BYTES)
            page_size = self._stage.header.files[file_number].page_size
            return window, page_reuse.page_digests(window, page_size) if with_digests else b""

        reading = self._env.file_worker.run(job)
        # The transfer may end before it awaits this. The next one reads the same bytes, and gets their error.
        reading.add_done_callback(lambda done: done.cancelled() or done.exception())
        return reading

    def _report_progress(self, file_number: int, offset: int) -> None:
        header = self._stage.header
        done_bytes = offset + sum(file.size_bytes for file in header.files[:file_number])
        self._env.catch_up.report(
            self._to,
            Cause.RECEIVING,
            f"it is receiving a snapshot of {format_mib(header.size_bytes)}",
            f"wait; {100 * done_bytes // header.size_bytes}% of the snapshot has arrived",
        )

    async def _send_chunk(self, method: str, file_number: int, offset: int, data: bytes) -> bytes:
        header = self._stage.header
        return await self._call(
            method, encode_chunk(SnapshotChunk(header.index, header.term, file_number, offset, data))
        )

    async def _call(self, method: str, payload: bytes) -> bytes:
        return await self._transport.call(self._to, method, payload, self._env.limits.snapshot_call_timeout_s)
