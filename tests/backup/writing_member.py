"""A fake member that writes pages to two SQL databases, and knows their content at every index."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.history import mark_in_log
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotManifest, SnapshotOrigin
from dqlite_py.backup.storage.encryption import NO_RECIPIENTS, AgeRecipients
from dqlite_py.backup.tasks.health import BackupHealth, DestinationHealth
from dqlite_py.lib.config import SnapshotConfig
from dqlite_py.raft import Entry, EntryKind, LogCompacted
from dqlite_py.replica.core import entries
from dqlite_py.vfs import frames
from dqlite_py.vfs.frames import FrameBatch
from tests.backup.fake_member import FakeBackupMember

PAGE = snapshot_file.PAGE_BYTES
DATABASES = {"a": 2, "b": 3}  # with the indexes that created them


class WritingMember(FakeBackupMember):
    """Each call of ``run`` is one life of the server, and continues the clock of the previous one."""

    def __init__(self, rng: Random, page_count: int = 6) -> None:
        super().__init__()
        self.log = [
            Entry(1, index, EntryKind.NORMAL, entries.encode_create_database(name, PAGE, bytes(PAGE)))
            for name, index in {"etcd": 1, **DATABASES}.items()
        ]
        self.compacted_index = 0
        self._rng, self._page_count = rng, page_count
        self._earlier_lives_s = 0.0
        self._script: Callable[[], Awaitable[None]] | None = None
        self.health = BackupHealth()
        self.clock_error_s = lambda _elapsed_s: self._earlier_lives_s

    @property
    def applied_index(self) -> int:  # type: ignore[override]
        return len(self.log)

    def applied_entries_after(self, index: int, bytes_max: int) -> list[Entry]:
        if index < self.compacted_index:
            raise LogCompacted
        return self.log[index : index + (1 if bytes_max == 1 else 100)]

    def run(
        self, config: SnapshotConfig, duration_s: float, script: Callable[[], Awaitable[None]]
    ) -> DestinationHealth:
        self._script = script
        health = self.run_backups(config, duration_s)
        self._earlier_lives_s += duration_s + 10
        return health

    async def work(self, health: BackupHealth) -> None:
        assert self._script is not None
        self.health = health
        await self._script()

    def elect(self) -> None:
        """Append the empty entry of a new term. As on a single voter, a restored copy reuses terms."""
        self.log.append(Entry(self.log[-1].term + 1, len(self.log) + 1, EntryKind.NORMAL, b""))

    def write(self, page_count: int = 1) -> None:
        """Fill random pages of a random database with random bytes."""
        database, term = self._rng.choice(list(DATABASES.values())), self.log[-1].term
        previous = next((e.index for e in reversed(self.log) if entries.database_id_of(e.data) == database), database)
        numbers = self._rng.sample(range(2, self._page_count + 1), page_count)
        batch = FrameBatch(PAGE, self._page_count, tuple((number, self._rng.randbytes(PAGE)) for number in numbers))
        data = entries.encode_frames(database, term, previous, b"", frames.encode(batch))
        stamped = entries.with_stamp(data, round(self.now_s() * 1e6), True, False)
        self.log.append(Entry(term, len(self.log) + 1, EntryKind.NORMAL, stamped))

    def files(self) -> dict[str, bytes]:
        """Return the present content of each database."""
        header = bytearray(snapshot_file.empty_database_image(PAGE))
        header[28:32] = self._page_count.to_bytes(4, "big")
        pages = {number: [bytes(header), *[bytes(PAGE)] * (self._page_count - 1)] for number in DATABASES.values()}
        for entry in self.log:
            if isinstance(content := entries.decode(entry.data), entries.FramesEntry):
                for number, image in frames.decode(content.frames).pages:
                    pages[content.database_id][number - 1] = image
        return {name: b"".join(pages[number]) for name, number in DATABASES.items()}

    def digests(self) -> list[str]:
        """Return what ``digests_in`` returns for a snapshot of the present state."""
        return [sha256(content).hexdigest() for content in self.files().values()]

    def snapshot_mark(self) -> int:
        return mark_in_log(self, len(self.log))

    async def save(self, path: str, trigger: str, recipients: Any, *, stale: bool) -> SnapshotManifest:
        await asyncio.sleep(0.1)
        return self.write_snapshot(path, trigger, stale=stale, recipients=recipients)

    def write_snapshot(
        self, path: str, trigger: str, *, stale: bool = False, recipients: AgeRecipients = NO_RECIPIENTS
    ) -> SnapshotManifest:
        position = self.cluster_id, len(self.log), self.log[-1].term, self.now_s()
        origin = SnapshotOrigin("", *position, stale=stale, trigger=trigger, history_mark=self.snapshot_mark())
        origin = replace(origin, parent_cluster_id=self.branch_origin[0], branch_index=self.branch_origin[1])
        with tempfile.TemporaryDirectory() as scratch:
            snapshot_file.create_database(f"{scratch}/etcd")
            sources = [DatabaseSource("etcd", f"{scratch}/etcd", creation_index=1)]
            for name, content in self.files().items():
                Path(scratch, name).write_bytes(content)
                sources.append(DatabaseSource(name, f"{scratch}/{name}", creation_index=DATABASES[name]))
            manifest = snapshot_file.write_snapshot(path, origin, sources, recipients=recipients)
        self.saved.append(Path(path).name)
        return manifest


def digests_in(manifest: SnapshotManifest) -> list[str]:
    return [database.sha256 for database in manifest.databases[1:]]
