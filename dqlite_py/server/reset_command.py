"""The flags ``--cluster-reset`` and ``--force-new-cluster``, which turn a surviving member into a
single-member cluster.

This module runs the safety checks and the reset, and builds the report for the operator.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence

from dqlite_py.backup.formats.manifest import format_utc
from dqlite_py.backup.restore.side_effects import describe_reset, external_access_of_stopped_member
from dqlite_py.cluster import reset as resets
from dqlite_py.cluster.presence import LogPosition
from dqlite_py.cluster.reset import SurvivingMember
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.seams import Disk
from dqlite_py.lib.system import audit
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.server.log_mtime import preserve_log_mtime
from dqlite_py.server.reset_safety import MemberProbeResult, ProbeOutcome, reset_refusal_reason
from dqlite_py.server.reset_survey import ResetSurvey
from dqlite_py.server.tls import ServerTls


def _report_lines(
    survivor: SurvivingMember, log_written_s: float, cluster_id: int, probes: Sequence[MemberProbeResult]
) -> list[str]:
    """Return the paragraphs that tell the operator which log entries a cluster reset kept and which
    members it removed.
    """
    own = survivor.identity
    first = survivor.committed_index + 1
    kept = (  # jepsen/nemesis/disaster.py matches "has the log up to index N"
        f"{own.name} has the log up to index {survivor.last_index}, last written at "
        f"{format_utc(log_written_s)}. Writes that reached only other members are lost."
    )
    uncommitted = (
        (f"Entries from index {first} on were not known to be committed. They were kept and are now committed.")
        if first <= survivor.last_index
        else "All entries were known to be committed."
    )
    lines = [kept, uncommitted]
    if missing := [
        f"{probe.label} at {probe.url} ({probe.error})" for probe in probes if probe.state is ProbeOutcome.UNREACHABLE
    ]:
        lines.append(f"Removed unreachable members: {'; '.join(missing)}.")
    if running := [probe.label for probe in probes if probe.state is ProbeOutcome.RUNNING]:
        lines.append(
            f"Removed members that are still running and have no newer data: {', '.join(running)}. Stop them now."
        )
    summary = f"Cluster {own.cluster_id:x} is now cluster {cluster_id:x}, with {own.name} as its only member."
    return [*lines, "The next start raises the revision and compacts the history, so that watchers reload.", summary]


def require_member_data(config: ServerConfig, disk: Disk) -> None:
    """Raise StartRefused if the data directory holds no member's data, so that there is nothing to
    reset.

    This check does not create a missing directory.
    """
    directory, source = config.member.data_dir, config.reset.restore_path
    if DataDir.has_identity(disk, directory):
        return
    remedy = "set --data-dir to the surviving member's directory"
    if source:
        remedy = f"check --data-dir, or, on a new machine, start with --cluster-init --restore {source}"
    raise StartRefused(reason=f"{directory} contains no member data, so there is nothing to reset; {remedy}")


async def reset_if_safe(
    config: ServerConfig, datadir: DataDir, disk: Disk, token: ClusterToken, security: ServerTls
) -> list[str]:
    """Turn the member in ``datadir`` into a single-member cluster, unless probing the other members
    shows that this is unsafe.

    Returns the lines of a report for the operator. Raises StartRefused, in which case nothing has
    changed, or a storage error such as CorruptFile.
    """
    with preserve_log_mtime(datadir.raft_path) as written_s:
        survivor = resets.read_surviving_member_state(datadir, disk)
    survey = ResetSurvey(config, datadir, survivor.members, token, security)
    if all(member.is_learner for member in survivor.other_members) and not survey.has_rival:
        raise StartRefused(
            reason=f"{survivor.identity.name} is already the only voter of its cluster, so no reset is needed; "
            "start it as usual"
        )
    probes = await survey.probe_members()
    if objection := reset_refusal_reason(survivor, probes):
        raise StartRefused(reason=objection)
    with preserve_log_mtime(datadir.raft_path):
        access = external_access_of_stopped_member(datadir, disk)
    survey.store_lineage(LogPosition(survivor.last_term, survivor.last_index))
    resets.reset_to_single_member(datadir, disk, secrets.token_bytes)
    resets.record_last_write(datadir, written_s)
    assert datadir.identity is not None
    audit.log_event("cluster.reset", cluster=f"{datadir.identity.cluster_id:x}")
    report = _report_lines(survivor, written_s, datadir.identity.cluster_id, probes)
    return [*report, *describe_replaced(config), *describe_reset(access)]


def describe_replaced(config: ServerConfig) -> list[str]:
    """Return a paragraph for each cluster that ``--cluster-reset-replace`` gives up."""
    return [
        f"The members of cluster {one:x} stop when they meet this server. Their newer writes stay only on their disks."
        for one in config.reset.replaced_clusters
    ]
