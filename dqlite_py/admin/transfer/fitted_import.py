"""The import of a local file for one particular server, whose limits the result must fit."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final, NamedTuple

import apsw

from dqlite_py.admin.transfer import etcd_file, etcd_wal, keyspace, kine, kine_sqlite, limits
from dqlite_py.admin.transfer.keyspace import KeyspaceSummary, TransferRefused, WarningCallback
from dqlite_py.admin.transfer.limits import Fit, ServerLimits
from dqlite_py.backup.formats.scratch import remove_abandoned, temporary_directory
from dqlite_py.replica.core.free_space import NO_SPACE_ERRNOS, format_mib
from dqlite_py.server.status.formatting import format_quantity, format_size

_IMPORT_SPACE_FACTOR: Final = 3  # for a copy of the source, the keyspace, and the snapshot

# Takes the number of rows and a label, and yields an object whose method ``update`` takes the rows done.
ProgressBar = Callable[[int, str], AbstractContextManager[Any]]


class SourceFile(NamedTuple):
    """A SQLite file of kine, or a snapshot or database file of etcd."""

    kind: str  # "kine" or "etcd"
    path: str
    is_k3s_data: bool = False  # it is in k3s's data directory, where etcd's file has no checksum
    etcd_wal: str = ""  # the directory of the log that continues etcd's database file

    @property
    def may_lose_history(self) -> bool:
        """Whether the data is known to be Kubernetes', which compacts its history every few minutes anyway."""
        return self.is_k3s_data or self.kind == "kine"


def import_for_server(
    source: SourceFile, snapshot: str, server: ServerLimits, data_directory: str, progress_bar: ProgressBar
) -> Fit:
    """Import ``source`` as the file ``snapshot``, and return how the result fits the server.

    Kubernetes' history is left out if the quota or the disk has too little room for it. The result
    lists all obstacles at once, so that one repetition can succeed. Raises StartRefused.
    """
    while not os.path.exists(data_directory):
        data_directory = os.path.dirname(data_directory)
    remove_abandoned(os.path.dirname(snapshot))  # an interrupted import must not count as used space
    disk, steps = shutil.disk_usage(data_directory), Fit()

    def has_room(size_bytes: int) -> bool:
        needed_bytes = limits.required_disk_bytes(size_bytes, size_bytes, disk.total)
        return needed_bytes <= disk.free and not server.is_near_quota(size_bytes)

    try:
        with keyspace.temp_directory_for_output(snapshot) as directory:
            with keyspace.create_keyspace(directory) as session:
                with temporary_directory(directory) as scratch:
                    summary = _import(source, session, scratch, progress_bar, steps.warnings.append)
                keys = format_quantity(summary.keys, "key", "keys")
                steps.notes.append(f"Imported {keys} at revision {summary.revision} from {source.path}")
                _make_room(session, has_room, steps, may_lose_history=source.may_lose_history)
                sizes = limits.measure(session, server.max_request_bytes)
            keyspace.save_snapshot(directory, snapshot)
    except TransferRefused as error:
        raise _with_advice(error, source, disk.total) from error.__cause__
    fit = limits.compare(sizes, server)
    fit.notes[:0], fit.warnings[:0] = steps.notes, steps.warnings
    if (lacking_bytes := _lacking_disk_bytes(sizes.file_bytes, snapshot, data_directory)) > 0:
        fit.obstacles.append(limits.describe_full_disk(data_directory, lacking_bytes, disk.total))
    return fit


def _import(
    source: SourceFile, session: apsw.Connection, scratch: str, progress_bar: ProgressBar, warn: WarningCallback
) -> KeyspaceSummary:
    if source.kind == "kine":
        with (
            kine_sqlite.open_table(source.path, scratch) as table,
            progress_bar(2 * table.row_count, "importing") as bar,
        ):
            return kine.import_table(table, session, bar.update)
    path = etcd_file.unzip_if_needed(source.path, scratch)
    with (
        etcd_file.open_snapshot(path, source.path, skip_hash_check=source.is_k3s_data) as bolt,
        progress_bar(2 * etcd_file.count_changes(bolt), "importing") as bar,
    ):
        compact_revision = etcd_file.import_keyspace(bolt, session, bar.update, warn)
        keyspace.finish_import(session, compact_revision, compact_revision)
        if source.etcd_wal:
            etcd_wal.replay(source.etcd_wal, bolt, session)
    return keyspace.summarize(session)


def _make_room(session: apsw.Connection, has_room: Callable[[int], bool], fit: Fit, *, may_lose_history: bool) -> None:
    """Shrink a keyspace that is too large: first without any loss, and then by compacting its history."""
    if not has_room(limits.file_bytes(session)):
        keyspace.release_free_pages(session)
    if has_room(before_bytes := limits.file_bytes(session)) or not may_lose_history:
        return
    if keyspace.discard_history(session):
        keyspace.release_free_pages(session)
        fit.notes.append(
            f"Compacted the history, because --{limits.QUOTA_FLAG} or the disk has too little room for "
            f"{format_size(before_bytes)}. The current objects take {format_size(limits.file_bytes(session))}"
        )


def _lacking_disk_bytes(size_bytes: int, snapshot: str, data_directory: str) -> int:
    disk, file = shutil.disk_usage(data_directory), os.stat(snapshot)
    snapshot_bytes = file.st_size if file.st_dev == os.stat(data_directory).st_dev else 0
    return limits.required_disk_bytes(size_bytes, snapshot_bytes, disk.total) - snapshot_bytes - disk.free


def _with_advice(error: TransferRefused, source: SourceFile, capacity_bytes: int) -> TransferRefused:
    """Add the space that suffices to the error of an import that has filled the disk."""
    cause: BaseException | None = error
    while cause and not (isinstance(cause, apsw.FullError) or getattr(cause, "errno", 0) in NO_SPACE_ERRNOS):
        cause = cause.__cause__ or cause.__context__
    if cause is None:
        return error
    size_bytes = sum(map(os.path.getsize, filter(os.path.exists, (source.path, f"{source.path}-wal"))))
    needed_bytes = limits.required_disk_bytes(_IMPORT_SPACE_FACTOR * size_bytes, 0, capacity_bytes)
    return TransferRefused(reason=f"{error.reason}. Free space there until {format_mib(needed_bytes)} are available")
