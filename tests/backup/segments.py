"""Hand-made entries and segments of an archive."""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path

import msgpack

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotOrigin
from dqlite_py.replica.core import entries
from dqlite_py.vfs import frames
from dqlite_py.vfs.frames import FrameBatch
from tests.backup.fake_member import CLUSTER

ETCD, APP, BASE = 3, 4, 100
PAGE = snapshot_file.PAGE_BYTES


def other_database_entry() -> bytes:
    """Return an entry of another database, to interleave with the transaction."""
    batch = FrameBatch(PAGE, 1, ((1, snapshot_file.empty_database_image(PAGE)),))
    return entries.encode_frames(ETCD, 1, 0, b"", frames.encode(batch))


def save(place: Path, changes_from: int = 0) -> None:
    """Save a snapshot of the state at ``BASE``, with four pages in the second database."""
    place.mkdir()
    sources = []
    for name, number in (("etcd", ETCD), ("app", APP)):
        path = place.parent / f"{name}.sqlite"
        snapshot_file.create_database(str(path))
        sources.append(DatabaseSource(name, str(path), creation_index=number))
    origin = SnapshotOrigin("", CLUSTER, BASE, 1, 1000.0, changes_from)
    snapshot_file.write_snapshot(str(place / "scheduled-n1-1000.zip"), origin, sources)


def write_old_segment(place: Path, first: int, *data: bytes | None, node: str = "n1") -> Path:
    """Write a segment in format 1, archived at 2000 s, and return its path."""
    taken = [[number, 1, 2000.0, one] for number, one in enumerate(data, first)]
    path = place / f"{node}-{CLUSTER:x}-{first}-{taken[-1][0]}-2001.changes"
    body = msgpack.packb([1, CLUSTER, taken])
    path.write_bytes(body + sha256(body).digest())
    return path
