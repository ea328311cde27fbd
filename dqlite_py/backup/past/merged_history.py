"""The versions of keys from several parts of one cluster's history, merged in a scratch database."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import pairwise
from typing import NamedTuple, cast

import apsw
import lz4.block

from dqlite_py.backup.formats import scratch
from dqlite_py.backup.past.revision_times import RevisionTimes
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.replica.contract import SqlConnection


class Version(NamedTuple):
    """One row of the history. A deletion has the ``create_revision`` 0."""

    key: bytes
    revision: int
    create_revision: int
    lease: int
    value: bytes
    outlasted: int  # the start of the latest part that has this row: a compaction up to there has kept it


class Span(NamedTuple):
    """A closed interval of revisions."""

    first: int
    last: int


class MergedHistory:
    """The parts may overlap, and may be added in any order. ``session`` has them in the table ``versions``."""

    def __init__(self, session: SqlConnection) -> None:
        self.session = session
        self.times = RevisionTimes(session)
        self.states: list[Span] = []  # the revisions whose states are known, in order
        self.undated_revision = 0  # versions with this revision were written at any time in the last gap
        session.execute(
            "CREATE TABLE versions(key, revision, create_revision, lease, outlasted, packed, value AS (unpack(packed)))"
        )
        session.execute("CREATE UNIQUE INDEX versions_key ON versions(key, revision)")

    def add(self, versions: Iterable[Version], states: Span | None = None) -> None:
        """Add the changes up to ``states.last``, and the state at ``states.first`` unless that is known already.

        Without ``states``, the versions complete a part that was added before.
        """
        self.session.executemany(
            "INSERT INTO versions VALUES (?1, ?2, ?3, ?4, ?6, pack(?5)) "
            "ON CONFLICT DO UPDATE SET outlasted = ?6 WHERE outlasted < ?6",
            versions,
        )
        merged: list[Span] = []
        for one in sorted(filter(None, (*self.states, states))):
            if merged and one.first <= merged[-1].last:
                merged[-1] = Span(merged[-1].first, max(one.last, merged[-1].last))
            else:
                merged.append(one)
        self.states = merged

    def discard_if_contradicted(self, trusted: Span) -> bool:
        """Delete all earlier parts if one of their versions cannot have led to the last part, and return whether so.

        The versions of that part, and only those, must have outlasted ``trusted.last``.
        """
        query = """SELECT 1 FROM (SELECT key, max(revision) AS kept, create_revision AS created FROM versions
                WHERE outlasted = :last AND revision <= :first GROUP BY key)
            CROSS JOIN versions USING (key) WHERE created AND revision > kept AND outlasted < :last LIMIT 1"""
        if is_contradicted := bool(list(self.session.execute(query, trusted._asdict()))):
            self.session.execute("DELETE FROM versions WHERE outlasted < ?", (trusted.last,))
            self.states = [trusted]
        return is_contradicted

    @property
    def gaps(self) -> list[Span]:
        """The revisions between the parts, whose changes are unknown."""
        return [Span(earlier.last + 1, later.first) for earlier, later in pairwise(self.states)]

    @property
    def last_gap(self) -> Span:
        """The gap after which all changes are known. Without gaps, it is the empty span after the first state."""
        return max(self.gaps, default=Span(self.states[0].first + 1, self.states[0].first))

    def versions(self, start: bytes = b"") -> Iterator[Version]:
        """Yield the versions of the keys from ``start`` on, by key and revision."""
        query = (
            "SELECT key, revision, create_revision, lease, value, outlasted FROM versions WHERE key>=? ORDER BY 1, 2"
        )
        return map(Version._make, self.session.execute(query, (start,)))


@contextmanager
def open_merged_history() -> Iterator[MergedHistory]:
    """Yield an empty history in ``TMPDIR``. Raises SnapshotRefused if that is full."""
    try:
        with (
            scratch.temporary_directory() as directory,
            closing(apsw.Connection(os.path.join(directory, "history.sqlite"))) as connection,
        ):
            connection.execute(
                "PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA cache_size=-16384; BEGIN"
            ).fetchall()
            connection.create_scalar_function("pack", lz4.block.compress, 1)
            connection.create_scalar_function("unpack", lz4.block.decompress, 1, deterministic=True)
            yield MergedHistory(cast("SqlConnection", connection))
    except (apsw.FullError, apsw.IOError, apsw.CantOpenError) as error:
        reason = f"cannot write temporary files: {error}. Free some space, or set TMPDIR to another directory"
        raise SnapshotRefused(reason=reason) from error
