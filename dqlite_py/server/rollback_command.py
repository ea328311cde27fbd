"""The flag ``--cluster-reset-restore-path``, which rolls a cluster back to a backup.

This module runs the safety checks and the rollback, and builds the report for the operator.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Iterator, Sequence
from hashlib import sha256

from dqlite_py.backup.formats.manifest import format_utc
from dqlite_py.backup.formats.snapshot_file import SnapshotManifest
from dqlite_py.backup.restore import rollback
from dqlite_py.backup.restore.new_cluster import Carryover, StagedDatabases
from dqlite_py.backup.restore.rollback import InPlaceRestoreRecord
from dqlite_py.backup.restore.side_effects import ExternalAccess, external_access_of_stopped_member
from dqlite_py.cluster import ids
from dqlite_py.cluster import reset as resets
from dqlite_py.cluster.initial_state import ClusterOrigin, InitialState, founder_state, load_origin
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import CorruptFile, StartRefused
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.seams import Disk
from dqlite_py.lib.system import audit
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.server.log_mtime import preserve_log_mtime
from dqlite_py.server.reset_command import describe_replaced
from dqlite_py.server.reset_safety import member_label, rollback_refusal_reason
from dqlite_py.server.reset_survey import ResetSurvey
from dqlite_py.server.restore_source import build_restore_source, destinations
from dqlite_py.server.tls import ServerTls

log = logging.getLogger(__name__)


async def roll_back_to_backup(
    config: ServerConfig, datadir: DataDir, disk: Disk, token: ClusterToken, security: ServerTls
) -> list[str]:
    """Replace the member's data with a backup, making it the only member of a new cluster.

    Returns the lines of a report for the operator.

    This blocks the event loop, which is harmless because the server is not serving. After
    DiskFailed the rollback may be incomplete, and the command can be repeated. After any other
    error, such as StartRefused, the member is unchanged.
    """
    assert datadir.identity is not None
    own_ids = datadir.identity.cluster_id, *resets.former_cluster_ids(datadir)
    backup = build_restore_source(config, config.reset.restore_path).for_cluster(own_ids, destinations(config))
    members = last_known_members(datadir, disk)
    others = [member for member in members if member.id != datadir.identity.member_id]
    survey = ResetSurvey(config, datadir, members, token, security)

    async def require_others_stopped() -> None:
        if objection := rollback_refusal_reason(await survey.probe_members()):
            raise StartRefused(reason=objection)

    await require_others_stopped()
    state = _initial_state(config, datadir, members, token)
    previous = rollback.load_restore_record(datadir)
    with preserve_log_mtime(datadir.raft_path):
        replaced, log_end = external_access_of_stopped_member(datadir, disk), resets.readable_log_end(datadir, disk)
    with rollback.in_place_restore_workspace(datadir, disk) as scratch:
        with backup.open_snapshot(scratch) as archive:
            request = _fingerprint(archive.manifest, config)
            if previous is not None and previous.request_fingerprint == request:
                return ["This rollback is already complete.", *previous.report_lines]
            origin = archive.manifest.origin
            # Of a damaged log, only the start is known, and so nothing shows that the backup is newer.
            is_newer = origin.cluster_id == own_ids[0] and (origin.term, origin.index) > log_end
            is_newer &= replaced is not None
            carryover = _carryover(config, replaced, takes_auth=config.restore.takes_auth or is_newer)
            staged = rollback.prepare_in_place_restore(datadir, disk, archive, state, carryover)
        await require_others_stopped()  # unpacking takes long enough for a restart
        saved_name, cluster_id = _unused_name(datadir, disk), state.identity.cluster_id
        survey.store_lineage(log_end)
        report = [
            *_describe_data(backup.path, archive.manifest, staged, carryover),
            *staged.report_lines(replaced, keeps_auth=carryover.auth_rows is not None),
            *_describe_cluster(datadir, cluster_id, others, saved_name),
            *describe_replaced(config),
        ]
        rollback.record_restore_decision(datadir, InPlaceRestoreRecord(cluster_id, saved_name, request, report))
    audit.log_event("cluster.restore", cluster=f"{cluster_id:x}")
    return report


def _carryover(config: ServerConfig, replaced: ExternalAccess | None, *, takes_auth: bool) -> Carryover:
    """Return what the rollback keeps of the ``replaced`` state, which is None if it is unreadable. Raises StartRefused.

    A cluster that has never had a user has no protection to keep, and must not remove that of another's backup.
    """
    if replaced is None and not takes_auth:
        raise StartRefused(
            reason="this member's users, roles and tokens are unreadable, so a rollback cannot keep them. Nothing was "
            "changed. Roll back on another server, or add --restore-auth to take those of the backup: that undoes "
            "later revocations, and turns authentication off if it was off then"
        )
    replaced = replaced or ExternalAccess()
    keeps_auth = not takes_auth and replaced.auth_rows.get("auth")
    return Carryover(config.join.bump_revision, replaced.revision, replaced.auth_rows if keeps_auth else None)


def last_known_members(datadir: DataDir, disk: Disk) -> Sequence[Member]:
    """Return the members of the cluster as it was before the rollback.

    If the Raft log is damaged, the list comes from the member's last checkpoint, and may lack
    recently added members.
    """
    catalog = catalogs.decode(resets.load_manifest(datadir, disk).payload)
    try:
        with preserve_log_mtime(datadir.raft_path):
            return resets.committed_members(datadir, disk)
    except CorruptFile as error:
        log.warning(
            "the log is damaged, so recently added members cannot be checked",
            extra={"path": error.path, "remedy": "make sure that all other members are stopped"},
        )
        return catalog.members


def _initial_state(
    config: ServerConfig, datadir: DataDir, members: Sequence[Member], token: ClusterToken
) -> InitialState:
    """Return the initial state of a new cluster whose only member is this one.

    The member keeps its id. If the former members come back, they can therefore still connect to
    it, and learn that they were removed.
    """
    assert datadir.identity is not None
    member_id, own = datadir.identity.member_id, config.member
    urls = own.advertise_peer_urls, own.advertise_client_urls
    for member in members:
        if member.id == member_id:
            urls = member.peer_urls, member.client_urls
    voter = Member(member_id, datadir.identity.name, *urls, False)
    old = load_origin(datadir)
    by_certificate = old is not None and old.admits_by_certificate
    origin = ClusterOrigin(ids.new_cluster_id(secrets.token_bytes), (voter,), {}, by_certificate)
    return founder_state(voter, origin, token)


def _fingerprint(manifest: SnapshotManifest, config: ServerConfig) -> str:
    """Return a hash that identifies the data that a rollback restores.

    The hash is stored, so that running the same rollback command again is recognized and does
    nothing.
    """
    databases = [(database.name, database.sha256, database.quota_bytes) for database in manifest.databases]
    facts = (
        manifest.origin.cluster_id,
        manifest.origin.index,
        databases,
        config.join.bump_revision,
        config.restore.takes_auth,
    )
    return sha256(repr(facts).encode()).hexdigest()


def _unused_name(datadir: DataDir, disk: Disk) -> str:
    name = first = time.strftime("before-restore-%Y%m%dT%H%M%SZ", time.gmtime())
    number = 1
    while disk.exists(f"{datadir.path}/{name}"):
        number += 1
        name = f"{first}-{number}"
    return name


def _describe_data(
    source: str, manifest: SnapshotManifest, staged: StagedDatabases, carryover: Carryover
) -> Iterator[str]:
    yield (
        f"Restored from {source}: the state of {format_utc(manifest.origin.unix_time_s)}, "
        f"at revision {manifest.revision}."
    )
    if carryover.auth_rows is not None:
        yield "The present users, roles, tokens and authentication setting are kept; --restore-auth takes the backup's."
    else:
        yield "The users, roles, tokens and authentication setting are those of the backup."
    if (revision := staged.external_access.revision) > manifest.revision:
        yield (
            f"The revision is now {revision} and older ones are compacted, so that Kubernetes and other watchers "
            "reload their caches."
        )


def _describe_cluster(datadir: DataDir, cluster_id: int, others: Sequence[Member], saved_name: str) -> Iterator[str]:
    old = datadir.identity
    assert old is not None
    yield (f"Cluster {old.cluster_id:x} is now cluster {cluster_id:x}, with {old.name} as its only member.")
    if others:
        yield f"No longer members: {', '.join(map(member_label, others))}."
    yield (f"The previous data is kept in {datadir.path}/{saved_name}. Delete it when you no longer need it.")
