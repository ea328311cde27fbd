"""``service restore``: a new cluster with a backup's data. ``procedures.NewCluster`` has the contracts."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final

import click

from dqlite_py.admin.installer.k3s import bootstrap as k3s_bootstrap
from dqlite_py.admin.installer.k3s.state import RECORD_KEY
from dqlite_py.admin.installer.steps import say, warn
from dqlite_py.admin.recovery import member_files, site_settings
from dqlite_py.admin.recovery.decisions import Announcement, Operation, Progress
from dqlite_py.admin.recovery.machine import InstalledMachine
from dqlite_py.admin.recovery.server_command import ServerCommand
from dqlite_py.backup.formats import scratch
from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.formats.manifest import format_utc
from dqlite_py.backup.formats.segments import to_ms
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotRefused
from dqlite_py.backup.formats.snapshot_keys import read_keys
from dqlite_py.backup.restore import preflight, rewind
from dqlite_py.backup.restore.new_cluster import RestoreSource
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import load_identities
from dqlite_py.errors import StartRefused
from dqlite_py.etcd.kubernetes import K3S_BOOTSTRAP_PREFIX
from dqlite_py.lib.config.inheritance import S3_VARIABLES, s3_variables
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.system.ownership import as_owner_of

_ARCHIVE_DELAY_S: Final = 60.0  # by which an archive may lag, beyond its interval


@dataclass(frozen=True, slots=True)
class RollbackRequest:
    """The arguments of ``service restore``."""

    source: str  # an absolute path, a URL, the name of one of the service's snapshots, or "" for its destination
    target: RecoveryTarget
    identity_file: str
    k3s_tokens: Sequence[str]


class Rollback:
    """The rollback of the installed service. Close it to delete its temporary files."""

    operation = Operation.RESTORE

    def __init__(
        self,
        machine: InstalledMachine,
        server: ServerCommand,
        flags: Sequence[str],
        arguments: RollbackRequest,
        destinations: Sequence[str],
    ) -> None:
        self.request = f"{arguments.source} {arguments.target}"
        self._machine = machine
        self._server = server
        self._arguments = arguments
        self._destinations = destinations
        self._flags = flags
        self._files = ExitStack()
        self._source = ""
        self._snapshot = ""  # the verified file that the server restores
        self._timeline = self._data_bytes = 0
        self._settings: Mapping[str, str] | None = None  # the shared settings of k3s before the rollback

    def close(self) -> None:
        """Delete the temporary files."""
        self._files.close()
        self._snapshot = ""

    def check(self, progress: Progress, /) -> None:
        """Read the whole backup, and check the free space and k3s's token."""
        _adopt_storage_variables(self._server.environment)
        self._source, target = _locate(self._arguments.source, self._destinations), self._arguments.target
        self._server.run(
            [*self._flags, f"--cluster-reset-restore-path={self._source}", "--check-config"], reads_any_file=True
        )
        self._settings = site_settings.read_current(self._machine.layout, self._machine.k3s)
        say(f"Checking {printable(self._source)}.")
        if progress.was_running and self._may_need_last_changes():
            self._check_growing_archive(progress)
        else:
            self._stage(target, progress)

    def _may_need_last_changes(self) -> bool:
        interval_s = self._machine.config.snapshots.primary_archive_interval_s
        until_s = self._arguments.target.unix_s
        is_recent = until_s is None or 0 <= time.time() - until_s < interval_s + _ARCHIVE_DELAY_S
        return bool(interval_s) and is_recent and rewind.is_destination(self._source)

    def _check_growing_archive(self, progress: Progress) -> None:
        """A server archives its last changes when it stops. If the target may need them, check the newest state."""
        target = self._arguments.target
        newest = RecoveryTarget(timeline=target.timeline)
        if target != newest:
            try:
                self._stage(target, progress)
            except SnapshotRefused as error:
                if self._precedes_own_backups(target):
                    raise
                say(f"The target is checked again when this server has archived its last changes: {error.reason}")
                say("Until then, the newest archived state is checked instead. Only the target itself can be restored.")
            else:
                return
        self._stage(newest, progress, is_substitute=target != newest)
        self.close()

    def _precedes_own_backups(self, target: RecoveryTarget) -> bool:
        """Return whether the target lies before the present timeline's backups, where no further change can help."""
        own = BackupLister(self._source).list().timeline(member_files.cluster_id(self._machine.directory))
        return bool(target.unix_s and own.snapshots and to_ms(target.unix_s) < own.backup_time_span().from_ms)

    def prepare(self, progress: Progress, /) -> Announcement:
        """Build the snapshot, if it had to wait for the last changes."""
        if not self._snapshot:
            self._stage(self._arguments.target, progress)
        return Announcement(self.operation, self._data_bytes)

    def commit(self, _progress: Progress, /) -> None:
        """Run the server's rollback, which checks again that no other member runs."""
        source = f"--cluster-reset-restore-path={self._snapshot}", f"--restore-timeline={self._timeline:x}"
        report = self._server.run([*self._flags, *source], reads_any_file=True)
        say(report.replace(self._snapshot, printable(self._source)))

    def complete(self) -> None:
        """Free the space of the temporary files. The server has raised the revision itself."""
        self.close()

    def _stage(self, target: RecoveryTarget, progress: Progress, *, is_substitute: bool = False) -> None:
        """Build and check the snapshot. A substitute for the real target says nothing about k3s's token."""
        self.close()
        directory = str(self._machine.directory)
        identity_file = self._arguments.identity_file or self._machine.config.restore.identity_file
        source = RestoreSource(self._source, target, load_identities([identity_file] if identity_file else []), warn)
        source = source.for_cluster(member_files.own_cluster_ids(self._machine.directory), self._destinations)
        with as_owner_of(directory), storage.translate_os_errors(f"cannot write to {directory}"):
            work = self._files.enter_context(scratch.temporary_directory(directory))
            with source.open_snapshot(work) as snapshot:
                snapshot.verify(skips_keyspace=self._machine.k3s is not None and not is_substitute)
                manifest = snapshot.manifest
                self._data_bytes = sum(one.size_bytes for one in manifest.databases)
                preflight.require_space(snapshot.path, self._data_bytes, directory)
                path = snapshot.path if is_substitute else self._fit_to_k3s(snapshot, work, progress)
                if path != self._source:  # a snapshot that was built from an archive ends with this block
                    os.rename(path, path := f"{work}/checked.zip")
        self._snapshot, self._timeline = path, manifest.origin.cluster_id
        say(f"The backup has the state of {format_utc(manifest.origin.unix_time_s)}, at revision {manifest.revision}.")

    def _fit_to_k3s(self, snapshot: SnapshotFileReader, work: str, progress: Progress) -> str:
        """Return the path of a snapshot with k3s's current token and shared settings."""
        if self._machine.k3s is None:
            return snapshot.path
        keys = read_keys(snapshot, [K3S_BOOTSTRAP_PREFIX, RECORD_KEY], work)
        record = keys.pop(RECORD_KEY, b"")
        path = self._fit_to_token(snapshot, keys, work, progress)
        return site_settings.keep(self._settings, record, path, work)

    def _fit_to_token(
        self, snapshot: SnapshotFileReader, keys: Mapping[bytes, bytes], work: str, progress: Progress
    ) -> str:
        """Return the path of a snapshot that k3s can read with its current token.

        An operator who has stopped k3s may want to change its token, so a mismatch is then only a warning.
        """
        k3s = self._machine.k3s
        assert k3s is not None
        secret = k3s.next_secret()
        if not secret or k3s_bootstrap.find_secret(keys, [secret]) == secret:
            return snapshot.path
        known = [self._machine.token.text, k3s.stored_secret()] if progress.was_k3s_running else []
        if old_secret := k3s_bootstrap.find_secret(keys, [*self._arguments.k3s_tokens, *known]):
            say("The backup has another token of k3s. Its keys are encrypted again, so the current token stays valid.")
            k3s_bootstrap.copy_with_secret(snapshot, f"{work}/rotated.zip", keys, old_secret, secret)
            return f"{work}/rotated.zip"
        problem = (
            f"k3s cannot read {self._source}, which is from before `k3s token rotate` or from another cluster; pass "
            "the token of that time with --k3s-token or --k3s-token-file"
            if keys
            else f"{self._source} has no data of k3s, which would start as an empty cluster"
        )
        if progress.was_k3s_running:
            raise StartRefused(reason=f"{problem}. Nothing was changed. To restore it as it is, first stop k3s")
        warn(printable(problem))
        return snapshot.path


def _adopt_storage_variables(environment: Mapping[str, str]) -> None:
    """Make this process reach buckets exactly as the server will."""
    names = f"{S3_VARIABLES}|HOME"
    for name in s3_variables(os.environ, names):
        del os.environ[name]
    os.environ.update(s3_variables(environment, names))


def _locate(source: str, places: Sequence[str]) -> str:
    """Return the location of a backup. A bare name is looked up in the service's destinations."""
    if not source or os.path.dirname(source):
        storage.require_usable_location(source or places[0])
        return source or places[0]
    for place in places:
        if storage.exists(path := os.path.join(place, source)):
            return path
    raise click.UsageError(
        printable(f"'{source}' does not exist in the current directory or in {' or '.join(places)}.")
    )
