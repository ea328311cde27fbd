"""A generator of kine databases, and a model of kine's responses for them.

Each seed gives one database. It imitates Kubernetes: objects are created, updated and deleted,
events have a TTL, kube-apiserver writes its compaction key, and kine compacts.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

SCHEMA = """
CREATE TABLE kine(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, created INTEGER,
    deleted INTEGER, create_revision INTEGER, prev_revision INTEGER, lease INTEGER, value BLOB,
    old_value BLOB);
CREATE INDEX kine_name_index ON kine (name);
CREATE INDEX kine_name_id_index ON kine (name,id);
CREATE INDEX kine_id_deleted_index ON kine (id,deleted);
CREATE INDEX kine_prev_revision_index ON kine (prev_revision);
CREATE UNIQUE INDEX kine_name_prev_revision_uindex ON kine (name, prev_revision);
"""
INSERT = """INSERT INTO kine(id, name, created, deleted, create_revision, prev_revision, lease,
    value, old_value) VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?)"""
COMPACT = """DELETE FROM kine WHERE id IN (SELECT prev_revision FROM kine
    WHERE name != 'compact_rev_key' AND prev_revision != 0 AND id <= :revision
    UNION SELECT id FROM kine WHERE deleted != 0 AND id <= :revision)"""
LIST = """SELECT name, id, CASE created WHEN 1 THEN id ELSE create_revision END, lease, value
    FROM kine WHERE id IN (SELECT MAX(id) FROM kine WHERE id <= ? GROUP BY name)
    AND deleted = 0 AND name != 'compact_rev_key' ORDER BY name"""
EVENT_TTL_S = 3660


class KineWriter:
    """Writes a kine database as kine does. ``connection`` is open until ``close``."""

    def __init__(self, path: Path, seed: int) -> None:
        self.connection = sqlite3.connect(path, isolation_level=None)
        self.connection.execute("PRAGMA journal_mode=WAL")
        self.connection.execute("PRAGMA synchronous=OFF")
        self.connection.executescript(SCHEMA)
        self._random = Random(seed)
        self._newest: dict[str, tuple[int, int, bytes]] = {}  # id, create revision, value
        self._deleted: dict[str, int] = {}
        self._versions = 0
        self.revision = 0
        self._append("compact_rev_key", 1, 0, 0, 0, 0, b"", None)
        self.create("/registry/health", b'{"health":"true"}')

    def close(self) -> None:
        self.connection.close()

    def _append(self, *row: Any) -> int:
        self.revision += 1
        self.connection.execute(INSERT, (self.revision, *row))
        return self.revision

    def create(self, name: str, value: bytes, ttl_s: int = 0) -> None:
        before = self._deleted.pop(name, 0)
        made = self._append(name, 1, 0, 0, before, ttl_s, value, None)
        self._newest[name] = made, made, value

    def update(self, name: str, value: bytes, ttl_s: int = 0) -> None:
        before, created, old = self._newest[name]
        made = self._append(name, 0, 0, created, before, ttl_s, value, old)
        self._newest[name] = made, created, value

    def delete(self, name: str) -> None:
        before, created, old = self._newest.pop(name)
        self._deleted[name] = self._append(name, 0, 1, created, before, 0, None, old)

    def add_gap_row(self) -> None:
        """Add a gap row, with which kine fills the id of a rolled-back insert."""
        self._append(f"gap-{self.revision + 1}", 0, 1, 0, 0, 0, None, None)

    def apiserver_compacts(self, revision: int) -> None:
        self._versions += 1
        value = b"%d|%d" % (self._versions, revision)
        change = self.update if self._versions > 1 else self.create
        change("compact_rev_key_apiserver", value)

    def compact(self, revision: int) -> None:
        self.connection.execute(COMPACT, {"revision": revision})
        marker = "UPDATE kine SET prev_revision=? WHERE name='compact_rev_key'"
        self.connection.execute(marker, (revision,))

    def live_key_count(self) -> int:
        """Return the number of live keys."""
        return len(self._newest)

    def write_random_rows(self, rows: int) -> None:
        """Write random changes until the table has this many rows."""
        self.connection.execute("BEGIN")
        while self.revision < rows:
            self._step()
        self.connection.execute("COMMIT")

    def _step(self) -> None:
        random = self._random
        number = random.randrange(1000)
        kind = random.choice(("pods", "configmaps", "leases/kube-system", "secrets"))
        name = f"/registry/{kind}/object-{number}"
        value = random.randbytes(random.choice((20, 200, 900)))
        dice = random.random()
        if dice < 0.01:
            self.add_gap_row()
        elif dice < 0.011:
            self.apiserver_compacts(self.revision)
        elif dice < 0.15:
            self.create(f"/registry/events/default/event-{self.revision:x}", value, EVENT_TTL_S)
        elif name not in self._newest:
            self.create(name, value)
        elif dice < 0.25:
            self.delete(name)
        else:
            self.update(name, value)


def list_at_revision(connection: sqlite3.Connection, revision: int) -> Iterator[tuple[Any, ...]]:
    """Yield what kine lists at a revision: name, revisions of change and creation, TTL, value."""
    return connection.execute(LIST, (revision,))
