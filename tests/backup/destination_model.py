"""Random operations on a backup destination under faults, compared with a model.

The model maps each path to the origin of the snapshot that it holds. An operation that returns
must have taken effect. One that fails must leave the old state or the new one, never a mixture,
and ``read_summary`` must never report another snapshot than the file contains.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path

import pyrage

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotOrigin, SnapshotRefused
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import NO_RECIPIENTS, AgeIdentities, AgeRecipients, KeyRequired
from dqlite_py.backup.storage.files import FileMissing
from tests.backup.snapshots import ORIGIN, keyspace, table

NAMES = ("own-1.zip", "own-2.zip.age", "own-3.zip.age")
FOREIGN_FILES = ("notes.txt", "other.zip.part", "other.zip.age.json")

Faults = Callable[[random.Random], AbstractContextManager[object]]


class Crash(BaseException):
    """Ends an operation in the way that a signal handler does."""


def new_key() -> tuple[AgeRecipients, AgeIdentities]:
    identity = pyrage.x25519.Identity.generate()
    return AgeRecipients((str(identity.to_public()),)), AgeIdentities([identity])


class DestinationModel:
    def __init__(self, place: str, scratch: Path, seed: int, faults: Faults) -> None:
        print(f"seed {seed}")
        self._place, self._faults, self._random = place, faults, random.Random(seed)
        self._recipients, self._identities = new_key()
        self._sources = [keyspace(scratch / "etcd"), table(scratch / "app", 300)]
        self._stored: dict[str, SnapshotOrigin | None] = dict.fromkeys(NAMES)
        self._may_lack_sidecar: set[str] = set()
        self.outcomes: Counter[str] = Counter()

    def run(self, steps: int) -> None:
        storage.create_destination(self._place)
        for name in FOREIGN_FILES:
            storage.store_bytes(f"{self._place}/{name}", [b"foreign"])
        for step in range(steps):
            name = self._random.choice(NAMES)
            origin = replace(ORIGIN, index=1000 + step, stale=step % 2 == 0, parent_cluster_id=step)
            self._change(name, None if self._random.random() < 0.3 else origin)
        storage.remove_unfinished_writes(self._place, NAMES.__contains__)
        present = {name for name, origin in self._stored.items() if origin}
        sidecars = {f"{name}.json" for name in present if name.endswith(".age")}
        assert {name for name, _ in storage.list_files(self._place)} == {*present, *sidecars, *FOREIGN_FILES}

    def _change(self, name: str, origin: SnapshotOrigin | None) -> None:
        path, before = f"{self._place}/{name}", self._stored[name]
        recipients = self._recipients if name.endswith(".age") else NO_RECIPIENTS
        try:
            with self._faults(self._random):
                if origin is None:
                    snapshot_file.delete_snapshot(path)
                else:
                    snapshot_file.write_snapshot(path, origin, self._sources, self._tick, recipients)
            allowed = [origin]
            self._may_lack_sidecar.discard(name)
        except (SnapshotRefused, Crash):
            allowed = [before, origin]
        self.outcomes["succeeded" if len(allowed) == 1 else "failed"] += 1
        after = self._stored[name] = self._content(path)
        assert after in allowed
        if len(allowed) > 1 and before is not None and after != before:
            self._may_lack_sidecar.add(name)  # the failure came between the file and its sidecar
        if after is not None:
            self._check_without_key(name, path, after)

    def _check_without_key(self, name: str, path: str, origin: SnapshotOrigin) -> None:
        try:
            assert snapshot_file.read_summary(path).origin == origin
            snapshot_file.verify_stored_snapshot(path)
        except KeyRequired:
            assert name in self._may_lack_sidecar

    def _content(self, path: str) -> SnapshotOrigin | None:
        try:
            with SnapshotFileReader(path, self._identities) as opened:
                opened.verify()
                return opened.manifest.origin
        except FileMissing:
            return None

    def _tick(self) -> None:
        if self._random.random() < 0.03:
            raise Crash
