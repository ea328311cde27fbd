"""etcd's keyspace in a file that no server has open: filled with what others have kept, and read.

The tables are those of ``kv.store``; what a server does to them, its own code does here too.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any, Final, NamedTuple

import apsw

from dqlite_py.auth import tables
from dqlite_py.backup import archive, encryption
from dqlite_py.backup.scratch import folder
from dqlite_py.errors import StartRefused
from dqlite_py.kv import compaction, leases, store
from dqlite_py.replica.catalog import PRIMARY
from dqlite_py.version import PRODUCT_VERSION

REVISION_LIMIT: Final = store.EVERYTHING >> store.MAIN_SHIFT  # queries see no row beyond it
_ROWS: Final = 1000  # of a transaction, and made durable together: some megabytes
_INSERT: Final = "INSERT INTO revisions VALUES(?, ?, ?, ?, ?, ?)"
# SQLite takes the other columns from the row that has the greatest id.
_ATTACH: Final = """INSERT INTO lease_keys SELECT lease, key FROM
    (SELECT key, lease, MAX(id) AS id FROM revisions GROUP BY key)
    WHERE id&1=0 AND lease IN (SELECT id FROM leases)"""

Told = Callable[[int], Any]  # is given how many rows were dealt with since it was last called
Warn = Callable[[str], None]  # receives one line about data that could not be transferred as it is


class TransferRefused(StartRefused):
    """Data can not come in or go out. ``reason`` is one line that names the file."""


class Change(NamedTuple):
    """A row of ``revisions``: one change of one key."""

    id: int
    key: bytes
    create_revision: int
    version: int
    lease: int
    value: bytes | None


class Summary(NamedTuple):
    """What a keyspace holds."""

    keys: int
    leases: int
    revision: int
    compact_revision: int  # 0: never compacted


@contextmanager
def scratch(path: str) -> Iterator[str]:
    """Yield a folder for files on the way to ``path``, on the same disk; it is removed at the end.

    Raises TransferRefused if there is something at ``path``, because what is there is never
    replaced, and for what goes wrong with the files meanwhile, as on a full disk.
    """
    if "://" in path:
        raise TransferRefused(reason="the output must be a local file, not a URL")
    if os.path.lexists(path):
        raise TransferRefused(reason=f"{path} is there already: name a new file")
    beside = os.path.dirname(path) or "."
    try:
        with folder(beside) as name:
            yield name
    except (OSError, apsw.Error) as error:
        found: BaseException = error
        while isinstance(
            found.__context__, apsw.Error
        ):  # a failed rollback hides what failed first
            found = found.__context__
        said = found.strerror if isinstance(found, OSError) else found
        raise TransferRefused(reason=f"{path} can not be written: {said}") from error


# --- in -------------------------------------------------------------------------------------------
@contextmanager
def created(folder: str) -> Iterator[apsw.Connection]:
    """Yield a new and empty keyspace in ``folder``, for ``save`` to take once this is left."""
    path = _path(folder)
    archive.create_database(path)
    session = apsw.Connection(path)
    try:
        # Only the snapshot has to be durable. But on a disk with much that is not, whoever wants a
        # little to be so waits for a second, as the log of a server does.
        session.execute("PRAGMA synchronous=NORMAL")
        store.create(session)
        tables.create(session)
        yield session
    finally:
        session.close()


def fill(session: apsw.Connection, changes: Iterable[Change], told: Told) -> None:
    """Store changes, which come in the order of their ids; later ones may look at earlier ones."""
    changes = iter(changes)
    while True:
        before = session.total_changes()
        with session:
            session.executemany(_INSERT, islice(changes, _ROWS))
        stored = session.total_changes() - before
        told(stored)
        if stored < _ROWS:
            return


def add(session: apsw.Connection, changes: Iterable[Change]) -> None:
    """Store some more changes, all or none."""
    with session:
        session.executemany(_INSERT, changes)


def compare(session: apsw.Connection, expected: Iterable[Change], told: Told) -> None:
    """Read back what ``fill`` stored, and raise TransferRefused unless it is what is expected."""
    stored = session.execute("SELECT * FROM revisions ORDER BY id")
    count = 0
    for change in expected:
        if next(stored, None) != change:
            revision = change.id >> store.MAIN_SHIFT
            raise TransferRefused(reason=f"revision {revision} was not stored as it is: try again")
        count += 1
        if not count % _ROWS:
            told(_ROWS)
    told(count % _ROWS)
    if next(stored, None) is not None:
        raise TransferRefused(reason="more was stored than there is: try again")


def finish(session: apsw.Connection, revision: int, compact_revision: int) -> Summary:
    """Make a keyspace of the changes stored: attach keys to leases, forget what is compacted.

    ``revision`` is the current one, if that is later than the last change.
    """
    revision = max(revision, store.current_revision(session))
    with session:
        session.execute(_ATTACH)
        store.set_meta(session, store.REVISION_FLOOR, revision)
        if compact_revision > 0:
            compaction.schedule(session, compact_revision, store.NEVER_COMPACTED, revision)
    compact(session, compact_revision)
    return summary(session)


def compact(session: apsw.Connection, revision: int) -> None:
    """Forget what nobody needs who reads at ``revision`` or later, as a server does."""
    done, pace = revision <= 0, compaction.Pace()
    while not done:
        with session:
            done = compaction.step(session, revision, pace)


def newest_change(session: apsw.Connection) -> int:
    """Return the revision of the newest stored change, or 0 if there is none."""
    return int(session.execute("SELECT IFNULL(MAX(id), 0) FROM revisions").get) >> store.MAIN_SHIFT


def summary(session: apsw.Connection) -> Summary:
    """Return what a keyspace holds."""
    return Summary(
        store.count(session, b"\0", store.FROM_KEY, store.EVERYTHING),
        len(leases.load(session)),
        store.current_revision(session),
        max(0, store.get_meta(session, store.COMPACT_REVISION, 0)),
    )


def save(folder: str, path: str) -> None:
    """Write the keyspace made in ``folder`` to ``path``, as the snapshot of a cluster."""
    origin = archive.Origin(PRODUCT_VERSION, 0, 0, 0, time.time())
    archive.write(path, origin, [archive.Source(PRIMARY, _path(folder))])


# --- out ------------------------------------------------------------------------------------------
@contextmanager
def unpacked(
    snapshot: str, folder: str, identity_files: Sequence[str] = ()
) -> Iterator[apsw.Connection]:
    """Yield a copy, in ``folder``, of the keyspace in a snapshot; what was compacted is gone.

    ``identity_files`` hold the private keys for an encrypted snapshot.
    """
    path, identities = _path(folder), encryption.load_identities(identity_files)
    with archive.Archive(snapshot, identities, scratch_dir=folder) as file:
        file.extract(file.manifest.databases[0], path)
    session = apsw.Connection(path)
    try:
        session.execute("PRAGMA synchronous=NORMAL")
        if not store.exists(session):
            store.create(session)
        compact(session, store.get_meta(session, store.COMPACT_REVISION, 0))
        yield session
    finally:
        session.close()


def changes(session: apsw.Connection) -> Iterator[Change]:
    """Yield all changes in order."""
    return map(Change._make, session.execute("SELECT * FROM revisions ORDER BY id"))


def granted(session: apsw.Connection) -> list[tuple[int, int]]:
    """Return all leases as (id, seconds). One that is being ended is told by a second, not none."""
    return [(lease, max(1, ttl_s)) for lease, ttl_s in leases.load(session)]


def count(session: apsw.Connection) -> int:
    """Return how many changes there are."""
    found = store.first(session, "SELECT COUNT(*) FROM revisions")
    assert found is not None
    return int(found[0])


def keeping_up(path: str, told: Told) -> Told:
    """Return ``told``, which also makes durable what is in a file so far, every now and then.

    Otherwise the log of a server on this disk would wait for all of it at once.
    """
    rows = 0

    def tell(count: int) -> None:
        nonlocal rows
        rows += count
        if rows >= _ROWS:
            rows = 0
            _sync(path)
        told(count)

    return tell


def publish(unfinished: str, path: str) -> None:
    """Give a whole file its name, durably; only its owner reads it, as everything is in it."""
    os.chmod(unfinished, 0o600)
    _sync(unfinished)
    os.rename(unfinished, path)
    _sync(os.path.dirname(path) or ".")


def _sync(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _path(folder: str) -> str:
    return os.path.join(folder, "etcd.sqlite")
