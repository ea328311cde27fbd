"""``--cluster-reset`` and ``--force-new-cluster``: the checks before a reset, and its report."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

from dqlite_py.cluster import reset as resets
from dqlite_py.cluster.reset import Survivor
from dqlite_py.cluster.tokens import Token
from dqlite_py.config import ServerConfig
from dqlite_py.errors import InvalidSetting, StartRefused
from dqlite_py.journal.datadir import DataDir
from dqlite_py.records import dataclass
from dqlite_py.replica.contract import Member
from dqlite_py.seams import Disk
from dqlite_py.server.log_time import log_time_kept
from dqlite_py.server.survivors import Probe, Prober, State, objection_to_reset
from dqlite_py.server.tls import Security
from dqlite_py.system import audit
from dqlite_py.system.network import TcpNetwork


@dataclass(frozen=True, slots=True)
class Reset:
    """The outcome of a cluster reset, as reported to the operator."""

    survivor: Survivor
    written: str  # formatted for the report
    cluster_id: int
    probes: Sequence[Probe]

    def lines(self) -> list[str]:
        """Return the operator's report, one paragraph per line."""
        survivor, own = self.survivor, self.survivor.identity
        first = survivor.committed_index + 1
        kept = (
            f"Found: {own.name} has the log up to index {survivor.last_index}, last written "
            f"{self.written}. Writes that reached only other members are lost."
        )
        uncommitted = (
            f"Entries from {first} on were not known to be committed. They are kept too, and count "
            "from now on."
            if first <= survivor.last_index
            else "All entries were known to be committed."
        )
        lines = [kept, uncommitted]
        if missing := [
            f"{probe.label} at {probe.url} ({probe.error})"
            for probe in self.probes
            if probe.state is State.UNREACHABLE
        ]:
            lines.append(f"Missing, and members no more: {'; '.join(missing)}.")
        if running := [probe.label for probe in self.probes if probe.state is State.RUNNING]:
            lines.append(
                f"Running with no newer data, and no longer members: {', '.join(running)}. Stop "
                "them now."
            )
        became = f"Cluster {own.cluster_id:x} is {self.cluster_id:x} now, with {own.name} alone."
        return [*lines, became]


def utc(unix_s: float) -> str:
    """Format a time for a report."""
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def require_member(config: ServerConfig, disk: Disk) -> None:
    """Raise StartRefused if the data directory has no member to reset; it is not created."""
    folder, source = config.member.data_dir, config.reset.restore_path
    if DataDir.has_identity(disk, folder):
        return
    remedy = "name the survivor's --data-dir"
    if source:
        remedy = (
            f"check --data-dir, or, on a new machine, start with --cluster-init --restore {source}"
        )
    raise StartRefused(
        reason=f"{folder} has no member's data, so there is nothing to reset; {remedy}"
    )


async def reset_alone(
    config: ServerConfig, datadir: DataDir, disk: Disk, token: Token, security: Security
) -> Reset:
    """Make the member in ``datadir`` a cluster of its own, unless probes show that is unsafe.

    Raises StartRefused, in which case nothing has changed, or a storage error such as CorruptFile.
    """
    with log_time_kept(datadir.raft_path) as written_s:
        survivor = resets.examine(datadir, disk)
    if all(member.is_learner for member in survivor.others):
        raise StartRefused(
            reason=f"{survivor.identity.name} is the only voter of its cluster already; start it "
            "as usual"
        )
    probes = await probe_others(config, datadir, survivor.others, token, security)
    if objection := objection_to_reset(survivor, probes):
        raise StartRefused(reason=objection)
    resets.reset(datadir, disk, secrets.token_bytes)
    assert datadir.identity is not None
    audit.write("cluster.reset", cluster=f"{datadir.identity.cluster_id:x}")
    return Reset(survivor, utc(written_s), datadir.identity.cluster_id, probes)


async def probe_others(
    config: ServerConfig,
    datadir: DataDir,
    others: Sequence[Member],
    token: Token,
    security: Security,
) -> list[Probe]:
    """Probe the other members, and apply ``--cluster-reset-ignore`` to the results.

    Raises InvalidSetting if that flag names no other member.
    """
    assert datadir.identity is not None
    ids = {key: one.id for one in others for key in (one.name, f"{one.id:x}")}
    if unknown := [name for name in config.reset.ignored if name not in ids]:
        raise InvalidSetting(
            setting="cluster-reset-ignore",
            reason=f"{unknown[0]} is not the name or id of another member of this cluster",
        )
    ignored = {ids[name] for name in config.reset.ignored}
    own_troubles = "".join(
        f", and this server's {dated.path} {trouble}"
        for dated, trouble in security.upkeep.dates.troubles()
        if dated.port == "peer"
    )

    def adjusted(probe: Probe) -> Probe:
        if probe.state is not State.UNIDENTIFIED:
            return probe
        if probe.member.id in ignored:
            return replace(probe, state=State.UNREACHABLE, error=f"ignored: {probe.error}")
        return replace(probe, error=probe.error + own_troubles)

    prober = Prober(datadir.identity, token, TcpNetwork(security.peers))
    return list(map(adjusted, await prober.probe_all(others, dict(config.join.initial_cluster))))
