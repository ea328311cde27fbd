"""Snapshot messages and log entries with corrupted, truncated or too new bytes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256
from random import Random
from types import SimpleNamespace
from typing import Any
from zlib import crc32

import msgpack
import pytest

from dqlite_py.errors import CopyRefused, DqliteError, InvariantBroken, NewerFormat, PeerFailed, SnapshotDamaged
from dqlite_py.raft import ConfState
from dqlite_py.replica.contract import Member
from dqlite_py.replica.copy.snapshot_format import (
    SnapshotChunk,
    SnapshotFile,
    SnapshotHeader,
    decode_chunk,
    decode_header,
    decode_int_pair,
    encode_chunk,
    encode_header,
    encode_int_pair,
)
from dqlite_py.replica.copy.snapshot_receiver import SnapshotReceiver
from dqlite_py.replica.core import catalog, entries
from dqlite_py.replica.core.catalog import Catalog
from dqlite_py.replica.core.owned_tasks import FileWorker
from dqlite_py.replica.journal.checksum_file import ChecksumFile
from dqlite_py.replica.journal.datadir import DataDir
from tests.kit.simulation.disk import SimulatedDisk, no_space
from tests.kit.simulation.loop import SimWorkers, run_virtual
from tests.kit.simulation.scenarios import LateStartWorker, outcome_of
from tests.replica.replica_env import partial_env
from tests.replica.snapshot_scenes import InlineWorker

IMAGES = {"etcd": Random(1).randbytes(300), "app": Random(2).randbytes(90)}
CHUNK_BYTES = 128
MEMBERS = (Member(1, "one", ("http://a:1",), ("http://a:2",), is_learner=False),)
HEAD = SnapshotHeader(
    70,
    4,
    ConfState((1, 2), (1,), (5,)),
    catalog.encode(Catalog(9, MEMBERS)),
    tuple(
        SnapshotFile(name, number, 512, 60 + number, len(image), sha256(image).digest(), b"note")
        for number, (name, image) in enumerate(IMAGES.items())
    ),
)


def stream() -> list[tuple[str, bytes]]:
    """Return the calls of one snapshot, in order."""
    calls = [("serve_begin", encode_header(HEAD))]
    for number, image in enumerate(IMAGES.values()):
        for at in range(0, len(image), CHUNK_BYTES):
            chunk = SnapshotChunk(70, 4, number, at, image[at : at + CHUNK_BYTES])
            calls.append(("serve_chunk", encode_chunk(chunk)))
    return [*calls, ("serve_finish", encode_int_pair(70, 4))]


def new_sink(disk: SimulatedDisk, worker: Any = None) -> SnapshotReceiver:
    paths = DataDir.open(disk, "/d")
    databases: Any = SimpleNamespace(
        generation=1,
        generation_directory=paths.generation_path,
        file_path=lambda generation, record: paths.database_path(generation, record.name),
        base_index_file_path=lambda generation, record: paths.base_index_path(generation, record.name),
        checksum_file=lambda generation, record: ChecksumFile(disk, paths.checksums_path(generation, record.name)),
    )
    worker = worker or InlineWorker()
    clock: Any = SimpleNamespace(now_s=lambda: 0.0)
    space: Any = SimpleNamespace(
        make_room=lambda _: asyncio.sleep(0), adopt_discarded_files=lambda *_: None, expect=lambda _: None
    )
    return SnapshotReceiver(partial_env(disk=disk, file_disk=disk, file_worker=worker, clock=clock), databases, space)


def receive(calls: list[tuple[str, bytes]]) -> tuple[bool, dict[str, bytes]]:
    """Send ``calls`` to a new receiver; return whether the snapshot is usable, and the files."""
    disk = SimulatedDisk(Random(0))
    sink = new_sink(disk)
    for method, payload in calls:
        asyncio.run(getattr(sink, method)(payload))
    incoming = sink._incoming
    return incoming is not None and incoming.is_complete and incoming.header == HEAD, disk.files()


def test_an_intact_stream_is_received_unchanged() -> None:
    usable, files = receive(stream())
    assert usable
    assert {name: files[f"/d/db/2/{name}.sqlite"] for name in IMAGES} == IMAGES
    assert all(b"note" in files[f"/d/db/2/{name}.sums"] for name in IMAGES)


@pytest.mark.parametrize("damaged", range(len(stream())))
def test_a_message_with_any_bit_changed_is_refused(damaged: int) -> None:
    method, payload = stream()[damaged]
    decode: Callable[[bytes], object] = {
        "serve_begin": decode_header,
        "serve_chunk": decode_chunk,
        "serve_finish": decode_int_pair,
    }[method]
    for offset in range(len(payload)):
        for bit in range(8):
            changed = bytearray(payload)
            changed[offset] ^= 1 << bit
            with pytest.raises(SnapshotDamaged):
                decode(bytes(changed))
        with pytest.raises(SnapshotDamaged):
            decode(payload[:offset])


@pytest.mark.parametrize("damaged", range(len(stream())))
def test_a_transfer_continues_when_a_damaged_call_is_retried(damaged: int) -> None:
    calls = stream()
    sink = new_sink(SimulatedDisk(Random(0)))

    async def play() -> None:
        for number, (method, payload) in enumerate(calls):
            if number == damaged:
                with pytest.raises(SnapshotDamaged):
                    await getattr(sink, method)(payload[:-1] + bytes([payload[-1] ^ 4]))
            await getattr(sink, method)(payload)

    asyncio.run(play())
    assert sink._incoming is not None
    assert sink._incoming.is_complete


def test_a_file_with_the_wrong_digest_is_refused_and_discarded() -> None:
    image = bytearray(IMAGES["etcd"])
    image[200] ^= 1  # as if the sender's disk had corrupted the stage
    calls = stream()
    calls[2] = ("serve_chunk", encode_chunk(SnapshotChunk(70, 4, 0, 128, bytes(image[128:256]))))
    sink = new_sink(SimulatedDisk(Random(0)))

    async def play() -> None:
        for method, payload in calls[:3]:
            await getattr(sink, method)(payload)
        with pytest.raises(SnapshotDamaged, match="etcd"):
            await sink.serve_chunk(calls[3][1])
        with pytest.raises(PeerFailed, match="not receiving"):
            await sink.serve_chunk(calls[4][1])

    asyncio.run(play())


@pytest.mark.parametrize("left_out", range(1, len(stream()) - 1))
def test_a_missing_chunk_is_refused(left_out: int) -> None:
    calls = stream()
    del calls[left_out]
    with pytest.raises(PeerFailed, match=r"out of order|incomplete"):
        receive(calls)


def test_a_chunk_after_the_last_file_is_refused() -> None:
    extra = SnapshotChunk(70, 4, len(IMAGES), 0, b"more")
    with pytest.raises(PeerFailed, match="out of order"):
        receive([*stream()[:-1], ("serve_chunk", encode_chunk(extra))])


def test_a_newer_snapshot_is_refused_before_anything_is_written() -> None:
    body = msgpack.packb(["something", "else"])
    newer = bytes([2]) + crc32(body, 2).to_bytes(4, "big") + body
    disk = SimulatedDisk(Random(0))
    sink = new_sink(disk)
    before = disk.files()
    with pytest.raises(NewerFormat, match=r"format 2\b.*format 1\b"):
        asyncio.run(sink.serve_begin(newer))
    assert disk.files() == before


def test_a_newer_catalog_is_refused() -> None:
    fields = msgpack.unpackb(catalog.encode(Catalog(9, MEMBERS)))
    with pytest.raises(NewerFormat, match=r"format 3\b.*format 2\b"):
        catalog.decode(msgpack.packb([3, *fields[1:], "more"]))


FRAMES = entries.encode_frames(3, 2, 9, b"note", b"compressed pages")
CREATE = entries.encode_create_database("etcd", 512, b"page")
LIMITED = entries.encode_create_database("app", 4, b"page", 1 << 30)
DROP = entries.encode_drop_database(3)
PART = entries.encode_transaction_part(entries.FramesEntry(3, 2, 9, b"note", b"compressed pages"), 6, 7)


@pytest.mark.parametrize("whole", [FRAMES, CREATE, LIMITED, DROP])
def test_an_entry_of_a_newer_version_is_refused(whole: bytes) -> None:
    newest = 3 if whole is FRAMES else 1
    with pytest.raises(NewerFormat, match=rf"format {newest + 1}\b.*format {newest}\b"):
        entries.decode(whole[:1] + bytes([newest + 1]) + whole[2:])


def test_a_part_of_a_transaction_is_read_as_it_was_written() -> None:
    part = entries.TransactionPartEntry(6, 7, entries.FramesEntry(3, 2, 9, b"note", b"compressed pages"))
    assert entries.decode(PART) == part


@pytest.mark.parametrize("whole", [FRAMES, PART, CREATE, LIMITED, DROP])
def test_a_corrupted_entry_decodes_differently_or_raises_a_known_error(whole: bytes) -> None:
    """Detecting damage is the job of the log's checksum. The decoder must only fail cleanly."""
    meant = entries.decode(whole)
    for offset in range(len(whole)):
        for mask in (1, 0x80, 0xFF):
            changed = whole[:offset] + bytes([whole[offset] ^ mask]) + whole[offset + 1 :]
            try:
                assert entries.decode(changed) != meant
            except DqliteError as error:
                assert isinstance(error, NewerFormat | InvariantBroken)
    for length in range(1, 6):
        with pytest.raises(InvariantBroken):
            entries.decode(whole[:length])


def new_sink_with_file_worker(disk: SimulatedDisk) -> SnapshotReceiver:
    worker = SimWorkers(asyncio.get_running_loop(), "sink").create_worker("files")
    return new_sink(disk, FileWorker(worker, "/d"))


def test_a_snapshot_is_refused_until_there_is_space_for_its_directory() -> None:
    async def main() -> None:
        disk = SimulatedDisk(Random(0))
        sink = new_sink_with_file_worker(disk)
        disk.fault = lambda operation, _: no_space() if operation == "mkdir" else None
        with pytest.raises(CopyRefused):
            await sink.serve_begin(encode_header(HEAD))
        disk.fault = None
        assert decode_int_pair(await sink.serve_begin(encode_header(HEAD))) == (0, 0)

    run_virtual(main)


def test_a_retry_that_is_queued_behind_a_chunk_without_space_is_refused_too() -> None:
    async def main() -> None:
        disk, errors = SimulatedDisk(Random(0)), iter([no_space()])
        sink = new_sink_with_file_worker(disk)
        (_, header), (_, chunk), *_ = stream()
        await sink.serve_begin(header)
        disk.fault = lambda operation, _: next(errors, None) if operation == "pwrite" else None
        outcomes = await asyncio.gather(sink.serve_chunk(chunk), sink.serve_chunk(chunk), return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [CopyRefused, CopyRefused]
        assert not disk.exists("/d/db/2")

    run_virtual(main)


def test_no_transfer_begins_while_a_snapshot_is_being_installed() -> None:
    async def main() -> None:
        disk = SimulatedDisk(Random(0))
        sink = new_sink(disk)
        for method, payload in stream():
            await getattr(sink, method)(payload)
        sink.is_installing, received = True, disk.files()
        with pytest.raises(PeerFailed):
            await sink.serve_begin(encode_header(replace(HEAD, index=80)))
        assert disk.files() == received

    run_virtual(main)


def test_a_queued_chunk_of_an_obsolete_snapshot_is_not_written() -> None:
    async def main() -> None:
        disk = SimulatedDisk(Random(0))
        worker: Any = InlineWorker()
        sink = new_sink(disk, LateStartWorker(worker, 1.0))
        (_, header), (_, chunk), *_ = stream()
        await sink.serve_begin(header)
        writing = asyncio.create_task(outcome_of(sink.serve_chunk(chunk)))
        await asyncio.sleep(0.5)
        await sink.discard_if_obsolete(HEAD.index)
        assert isinstance(await writing, PeerFailed)
        assert not disk.exists("/d/db/2")

    run_virtual(main)
