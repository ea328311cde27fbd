"""``--cluster-reset-restore-path``: the checks before a rollback, and its report."""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Iterator, Sequence
from hashlib import sha256

from dqlite_py.backup import rollback
from dqlite_py.backup.archive import Manifest
from dqlite_py.backup.restore import Revisions, Staged
from dqlite_py.backup.rollback import Record
from dqlite_py.cluster import ids
from dqlite_py.cluster import reset as resets
from dqlite_py.cluster.beginning import Beginning, Origin, founding_member, load_origin
from dqlite_py.cluster.tokens import Token
from dqlite_py.config import ServerConfig
from dqlite_py.errors import CorruptFile, StartRefused
from dqlite_py.journal.datadir import DataDir
from dqlite_py.replica import catalog as catalogs
from dqlite_py.replica.contract import Member
from dqlite_py.seams import Disk
from dqlite_py.server.log_time import log_time_kept
from dqlite_py.server.reset import probe_others, utc
from dqlite_py.server.restore_source import backup_of
from dqlite_py.server.survivors import label_of, objection_to_rollback
from dqlite_py.server.tls import Security
from dqlite_py.system import audit

log = logging.getLogger(__name__)


async def roll_back(
    config: ServerConfig, datadir: DataDir, disk: Disk, token: Token, security: Security
) -> list[str]:
    """Replace the member's data with a backup, as a new cluster, and return a report.

    Blocks the event loop, which has nothing else to do. After StartRefused or any other error the
    member is unchanged, except after DiskFailed; the command can then be repeated.
    """
    assert datadir.identity is not None
    backup = backup_of(config, config.reset.restore_path)
    members = _members(datadir, disk)
    others = [member for member in members if member.id != datadir.identity.member_id]

    async def require_others_stopped() -> None:
        probes = await probe_others(config, datadir, others, token, security)
        if objection := objection_to_rollback(probes):
            raise StartRefused(reason=objection)

    await require_others_stopped()
    revisions = Revisions(config.join.bump_revision, config.join.mark_compacted)
    beginning = _beginning(config, datadir, members, token)
    previous = rollback.load(datadir)
    with rollback.workspace(datadir, disk) as scratch:
        with backup.opened(scratch) as archive:
            request = _fingerprint(archive.manifest, revisions)
            if previous is not None and previous.request == request:
                return ["This rollback is already complete.", *previous.report]
            staged = rollback.prepare(datadir, disk, archive, beginning, revisions)
        await require_others_stopped()  # unpacking takes long enough for a restart
        aside, cluster_id = _unused_name(datadir, disk), beginning.identity.cluster_id
        report = [
            *_describe_data(backup.path, archive.manifest, staged),
            *_describe_cluster(datadir, cluster_id, others, aside),
        ]
        rollback.commit(datadir, Record(cluster_id, aside, request, report))
    audit.write("cluster.restore", cluster=f"{cluster_id:x}")
    return report


def _members(datadir: DataDir, disk: Disk) -> Sequence[Member]:
    """Return the old cluster's members, from the start of the log if the log is damaged."""
    catalog = catalogs.decode(resets.load_manifest(datadir, disk).payload)
    try:
        with log_time_kept(datadir.raft_path):
            return resets.committed_members(datadir, disk)
    except CorruptFile as error:
        log.warning(
            "the log is damaged, so recently added members cannot be checked",
            extra={"path": error.path, "remedy": "make sure that all other members are stopped"},
        )
        return catalog.members


def _beginning(
    config: ServerConfig, datadir: DataDir, members: Sequence[Member], token: Token
) -> Beginning:
    """Return the initial state of a new cluster that consists of this member.

    The member keeps its id: the old members dial that id, and so learn that they were removed.
    """
    assert datadir.identity is not None
    member_id, own = datadir.identity.member_id, config.member
    urls = own.advertise_peer_urls, own.advertise_client_urls
    for member in members:
        if member.id == member_id:
            urls = member.peer_urls, member.client_urls
    voter = Member(member_id, datadir.identity.name, *urls, False)
    old = load_origin(datadir)
    by_certificate = old is not None and old.by_certificate
    origin = Origin(ids.new_cluster_id(secrets.token_bytes), (voter,), {}, by_certificate)
    return founding_member(voter, origin, token)


def _fingerprint(manifest: Manifest, revisions: Revisions) -> str:
    """Return a hash of the state that a rollback produces, to recognize a repeated command."""
    databases = [(one.name, one.sha256, one.quota_bytes) for one in manifest.databases]
    facts = manifest.origin.cluster_id, manifest.origin.index, databases, revisions.bump
    return sha256(repr(facts).encode()).hexdigest()


def _unused_name(datadir: DataDir, disk: Disk) -> str:
    name = first = time.strftime("before-restore-%Y%m%dT%H%M%SZ", time.gmtime())
    number = 1
    while disk.exists(f"{datadir.path}/{name}"):
        number += 1
        name = f"{first}-{number}"
    return name


def _describe_data(source: str, manifest: Manifest, staged: Staged) -> Iterator[str]:
    yield (
        f"Restored from {source}: the state of {utc(manifest.origin.time_s)}, at revision "
        f"{manifest.revision}."
    )
    if staged.revision > manifest.revision:
        yield (
            f"The revision is now {staged.revision} and older ones are compacted, so that "
            "Kubernetes and other watchers reload their caches."
        )


def _describe_cluster(
    datadir: DataDir, cluster_id: int, others: Sequence[Member], aside: str
) -> Iterator[str]:
    old = datadir.identity
    assert old is not None
    yield f"Cluster {old.cluster_id:x} is {cluster_id:x} now, with {old.name} as its only member."
    if others:
        yield f"No longer members: {', '.join(map(label_of, others))}."
    yield (
        f"The previous data is kept in {datadir.path}/{aside}. Delete it when you no longer need "
        "it."
    )
