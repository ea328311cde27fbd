"""The survey before a reset or a rollback, and the lineage that the new cluster gets from it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from random import SystemRandom
from typing import Final

from dqlite_py.cluster import reset as resets
from dqlite_py.cluster.dismissal import Dismissal, load_dismissal
from dqlite_py.cluster.lineage import lineage_after_reset, load_lineage, store_lineage
from dqlite_py.cluster.presence import LogPosition, Presence, own_process_id
from dqlite_py.cluster.survey import Reply, locate
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import CorruptFile, DqliteError, InvalidSetting, PeerTooOld, StartRefused
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.seams import Stream
from dqlite_py.replica.consensus import log_extent
from dqlite_py.replica.consensus.log_extent import LogIndexRange
from dqlite_py.replica.contract import Member
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.peers.contract import PeerIdentity, TransportLimits
from dqlite_py.replica.peers.frames import FrameKind, decode_error, decode_frame_body, encode_frame, read_frame_body
from dqlite_py.replica.peers.handshake import INCARNATION_BYTES, ConnectionEpoch, Handshaker, describe_peer_error
from dqlite_py.replica.peers.outbound import peer_url_to_address
from dqlite_py.server import known_places
from dqlite_py.server.reset_safety import (
    MemberProbeResult,
    ProbeOutcome,
    as_ignored,
    first_result,
    successor_refusal_reason,
)
from dqlite_py.server.tls import ServerTls

# This survey declares members lost, so it waits until a lost SYN was retransmitted twice, after 1 s and after 3 s.
PROBE_TIMEOUT_S: Final = 4.0
_CALL_ID: Final = 1


class ResetSurvey:
    """Asks the other machines in the name of the stopped member in ``datadir``, whose cluster has ``members``."""

    def __init__(
        self, config: ServerConfig, datadir: DataDir, members: Sequence[Member], token: ClusterToken, tls: ServerTls
    ) -> None:
        identity = datadir.identity
        assert identity is not None
        self._config = config
        self._datadir = datadir
        self._tls = tls
        self._members = members
        self._others = sorted((one for one in members if one.id != identity.member_id), key=lambda one: one.name)
        self._lookup_urls = known_places.stored_lookup_urls(datadir.path)
        network = known_places.stopped_member_network(datadir.path, tls)
        self._surveyor = replace(known_places.member_surveyor(token, tls, network), connect_timeout_s=PROBE_TIMEOUT_S)
        lineage = load_lineage(datadir, identity.cluster_id, resets.former_cluster_ids(datadir))
        self._own = Presence(identity.cluster_id, identity.member_id, own_process_id(), lineage=lineage)
        self._dismissal = Dismissal()
        with suppress(CorruptFile):  # a rollback must work on damaged data
            self._dismissal = load_dismissal(datadir) or self._dismissal

    @property
    def has_rival(self) -> bool:
        """Whether the member was dismissed, or is to replace a cluster that no earlier command has named."""
        chosen = {one.cluster_id for one in self._own.lineage.branches if one.is_chosen}
        return self._dismissal.own is not None or not chosen.issuperset(self._config.reset.replaced_clusters)

    async def probe_members(self) -> list[MemberProbeResult]:
        """Return the state of each other member.

        Raises StartRefused if another process has taken this member's place, and InvalidSetting if
        ``--cluster-reset-ignore`` names an unknown member.
        """
        ignored, replaced = self._ignored_ids(), self._config.reset.replaced_clusters
        replies = await self._surveyor.survey([*self._left_urls(), *self._further_urls()])
        found = [one.presence for one in replies if one.presence]
        if objection := successor_refusal_reason(self._own, self._dismissal, found, replaced):
            raise StartRefused(reason=objection)
        probes = await asyncio.gather(*(self._probe(member, replies) for member in self._others))
        # --force-new-cluster is a confirmation in itself.
        forced = ProbeOutcome.NOT_ASKED if self._config.reset.reset_and_serve else None
        return [as_ignored(one) if one.member.id in ignored or one.state is forced else one for one in probes]

    def store_lineage(self, log_end: LogPosition) -> None:
        """Store the new cluster's lineage, which takes effect with its id. Raises DiskFailed."""
        own, replaced = replace(self._own, log_end=log_end), self._config.reset.replaced_clusters
        store_lineage(self._datadir, lineage_after_reset(own, self._left_urls(), replaced))

    def _listed_urls(self, member: Member) -> tuple[str, ...]:
        return (*member.peer_urls, *dict(self._config.join.initial_cluster).get(member.name, ()))

    def _left_urls(self) -> list[str]:
        urls = [url for one in self._others for url in (*self._listed_urls(one), *self._lookup_urls.get(one.id, ()))]
        return [*urls, *self._dismissal.urls]

    def _further_urls(self) -> list[str]:
        """Return the other places where a successor, or the original of this clone, may run."""
        if resets.has_reset_flag(self._datadir):  # this cluster has never run, so it has neither
            return []
        listed = [url for one in self._members for url in one.peer_urls] if self._others else []
        return [*listed, *self._own.lineage.urls, *known_places.virtual_ip_urls(self._config.member)]

    def _ignored_ids(self) -> set[int]:
        ids = {key: member.id for member in self._others for key in (member.name, f"{member.id:x}")}
        if unknown := [name for name in self._config.reset.ignored_members if name not in ids]:
            raise InvalidSetting(
                setting="cluster-reset-ignore",
                reason=f"{unknown[0]} is not the name or ID of another member of this cluster",
            )
        return {ids[name] for name in self._config.reset.ignored_members}

    async def _probe(self, member: Member, replies: Sequence[Reply]) -> MemberProbeResult:
        reply = locate(member.id, self._listed_urls(member), replies, [one.id for one in self._members])
        probe = first_result(member, reply, self._config.reset.replaced_clusters)
        if probe.state is ProbeOutcome.UNIDENTIFIED:
            probe = await self._read_log_extent(probe)
        if probe.state is not ProbeOutcome.UNIDENTIFIED:
            return probe
        problems = self._tls.renewal.expiry_monitor.problems()
        own = "".join(f", and this server's {one.path} {trouble}" for one, trouble in problems if one.port == "peer")
        return replace(probe, error=probe.error + own)

    async def _read_log_extent(self, probe: MemberProbeResult) -> MemberProbeResult:
        """Connect as a member, which also shows whether the two could work together."""
        random, token = SystemRandom(), self._surveyor.token
        identity, limit = (
            PeerIdentity(self._own.cluster_id, self._own.member_id),
            TransportLimits().max_handshake_frame_bytes,
        )
        handshaker = Handshaker(identity, token.key, random, limit, token.former.key if token.former else b"")
        epoch = ConnectionEpoch(random.randbytes(INCARNATION_BYTES), 1)
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                with closing(await self._surveyor.network.connect(peer_url_to_address(probe.url))) as stream:
                    if (await handshaker.initiate(stream, probe.member.id, epoch)).is_dialer_removed:
                        return replace(probe, state=ProbeOutcome.REPORTS_REMOVAL, error="")
                    probe = replace(probe, state=ProbeOutcome.RUNNING, error="")
                    return replace(probe, log_extent=await _request_extent(stream))
        except PeerTooOld as error:  # the member has proven its identity
            return replace(probe, state=ProbeOutcome.RUNNING, error=error.detail)
        except (OSError, DqliteError) as error:
            return replace(probe, error=describe_peer_error(error))


async def _request_extent(stream: Stream) -> LogIndexRange:
    """Ask a peer for the index and term at which its Raft log starts and ends."""
    stream.write(encode_frame([FrameKind.CALL.value, _CALL_ID, log_extent.LOG_EXTENT_CALL, b""]))
    while True:  # other frames may come first; the caller bounds the time
        match decode_frame_body(await read_frame_body(stream, TransportLimits().max_frame_bytes)):
            case [FrameKind.REPLY, int(call_id), bytes(response)] if call_id == _CALL_ID:
                return log_extent.decode(response)
            case [FrameKind.FAILURE, _, error]:
                raise decode_error(error)
