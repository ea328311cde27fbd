"""dqlite.v1.Admin: the administrative calls that etcd's API does not have."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Any, Final

from dqlite_py.backup.tasks.health import BackupHealth
from dqlite_py.backup.tasks.saver import SnapshotSaver
from dqlite_py.cluster.presence import own_process_id
from dqlite_py.cluster.rival_tracker import Conflict
from dqlite_py.errors import NoLeader, ReadInterrupted, ReadOvertaken
from dqlite_py.lib.system.interfaces import VIRTUAL_IP_DEVICE, read_network
from dqlite_py.lib.system.tls.expiry import CertificateValidity
from dqlite_py.pb import admin_pb2 as pb
from dqlite_py.pb.webhook_pb2 import WebhookStatus
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.catch_up import FAULTS
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.server.api import backup_health
from dqlite_py.server.api.routes import Access, CallContext, Route, SendResponse, make_route, send_with_timeout
from dqlite_py.sql.service.extension_monitor import confirmed_mismatches
from dqlite_py.version import PRODUCT_VERSION

SNAPSHOT_CHUNK_BYTES: Final = 256 << 10
# The client reads nothing while it uploads a part to a bucket, perhaps repeatedly and on a slow link.
SNAPSHOT_STALL_TIMEOUT_S = 900.0
NEAR_QUOTA_RATIO: Final = 0.8
# Matches the lines of PRAGMA integrity_check that are about an index.
INDEX_PROBLEM_PATTERN: Final = re.compile(r"^(row \d+ missing from|wrong # of entries in) index ")


@dataclass(frozen=True, slots=True)
class AdminHandlers:
    """The handlers of the Admin service on one member."""

    replica: Replica
    member_name: str
    saver: SnapshotSaver
    backups: BackupHealth
    list_certificates: Callable[[], Iterable[CertificateValidity]]
    # Returns the data of the status page; the argument allows details that only root may see.
    get_overview: Callable[[bool], Awaitable[dict[str, Any]]]
    is_auth_enabled: Callable[[], bool]
    list_webhooks: Callable[[], Iterable[WebhookStatus]] = tuple
    measure_data_age_s: Callable[[], float | None] = lambda: None
    list_refused_joins: Callable[[], Iterable[pb.RefusedJoin]] = tuple
    would_auth_lock_out: Callable[[], bool] = lambda: False
    excluded_addresses: tuple[str, ...] = ()
    list_conflicts: Callable[[], Iterable[Conflict]] = tuple
    list_refused_clients: Callable[[], Iterable[str]] = tuple

    def routes(self) -> list[Route]:
        """Return the routes of the Admin service.

        Except for TransferLeadership, these calls need no quorum, and even a Raft learner serves them.
        """
        local = [
            make_route(f"/dqlite.v1.Admin/{name}", handler, access, allowed_on_learner=True)
            for name, handler, access in (
                ("Describe", self._describe, Access.USER_LOCAL),
                ("Overview", self._overview, Access.USER_LOCAL),
                ("Check", self._check, Access.ROOT_LOCAL),
                ("Checkpoint", self._checkpoint, Access.ROOT_LOCAL),
                ("Snapshot", self._snapshot, Access.ROOT_LOCAL),
            )
        ]
        return [*local, make_route("/dqlite.v1.Admin/TransferLeadership", self._transfer_leadership, Access.ROOT)]

    async def _checkpoint(self, _request: pb.CheckpointRequest, _call: CallContext) -> pb.CheckpointResponse:
        """Checkpoint all databases of this member. Raises CopyRefused if the disk is full."""
        await self.replica.checkpoint()
        return pb.CheckpointResponse()

    async def _transfer_leadership(
        self, request: pb.TransferLeadershipRequest, _call: CallContext
    ) -> pb.TransferLeadershipResponse:
        """Transfer leadership. Raises BadLeaderTransferee, or OutcomeUnknown after a timeout."""
        await self.replica.read_barrier()  # a deposed leader would accept itself as the target
        await self.replica.transfer_leadership(request.member_id)
        return pb.TransferLeadershipResponse()

    async def _describe(self, request: pb.DescribeRequest, call: CallContext) -> pb.DescribeResponse:
        """Return what etcd's Status call lacks, such as the peer connections, certificates, backups and disk space."""
        replica = self.replica
        if request.check_backups:
            await backup_health.check_backup_files(self.backups)
        may_hold = self.excluded_addresses or _has_virtual_ip_device()
        held = await asyncio.to_thread(_held, self.excluded_addresses) if may_hold else ()
        described = pb.DescribeResponse(
            version=PRODUCT_VERSION,
            process_id=own_process_id(),
            excluded_addresses=self.excluded_addresses,
            held_addresses=held,
            conflicts=[pb.Conflict(**one._asdict()) for one in self.list_conflicts()],
            others=_peer_messages(replica),
            members=map(_listed_member, replica.members()),
            former_members=map(_listed_member, replica.former_members()),
            files=map(_dated_file, self.list_certificates()),
            standing_learners=[item.id for item in replica.members() if item.stays_learner],
            differing_replicas=sorted(replica.differing_replicas) if replica.is_leader else (),
            sqlite=replica.sqlite_versions().get(replica.member_id, ""),
            sql_extensions=replica.sql_extensions.versions,
            sql_extension_mismatches=confirmed_mismatches(replica),
            last_log_index=replica.status().last_index,
            backup_destinations=backup_health.assess_backups(self.backups, replica),
            backup_clock_error=self.backups.clock_error,
            backup_settings=backup_health.describe_settings(self.backups, (item.name for item in replica.members())),
            disks=_disk_messages(replica),
            database_bytes=replica.db_size_bytes + sum(one.size_bytes for one in replica.databases.list_databases()),
            delays=_delay_messages(replica),
            has_k3s=replica.diagnosis.check_k3s(),  # it precedes the faults, which it brings up to date
            faults=_fault_messages(replica),
            advice_after_move=replica.advice_after_move(),
            refused_joins=self.list_refused_joins(),
            refused_clients=self.list_refused_clients(),
            auth_enabled=self.is_auth_enabled(),
            auth_would_lock_out=self.would_auth_lock_out(),
            data_age_s=self.measure_data_age_s(),
            leader_priorities=replica.stats.leader_priorities(),
            databases_near_quota=_databases_near_quota(replica),
        )
        with suppress(NoLeader, ReadInterrupted):  # the rest is needed most while a database is not open
            described.webhooks.extend(self.list_webhooks())
        if call.is_restricted:
            redact_description(described)
            # A digest can confirm a guess. The status page only compares the digests, and never shows them.
            described.backup_settings.destination_digests.clear()
        return described

    async def _overview(self, _request: pb.OverviewRequest, call: CallContext) -> pb.OverviewResponse:
        """Return the cluster overview that the web status page shows, as JSON for display in a
        terminal.
        """
        return pb.OverviewResponse(json=json.dumps(await self.get_overview(not call.is_restricted)))

    async def _check(self, request: pb.CheckRequest, _call: CallContext) -> pb.CheckResponse:
        """Check the integrity of this member's database files, after a checkpoint if requested."""
        if request.checkpoint:
            await self.replica.checkpoint()
        try:
            databases = await self.replica.check_databases()
        except (ReadInterrupted, StatementError) as error:
            raise ReadOvertaken from error
        versions, leader_id = self.replica.sqlite_versions(), self.replica.leader_id
        # SQLite versions format numbers as text differently, so an index on such text can look
        # damaged to another version. Index problems count only with the leader's version.
        has_leader_version = versions.get(leader_id, "") in {"", versions.get(self.replica.member_id, "")}
        # The same applies to the functions of extensions.
        has_leader_version &= not any(mismatch.versions_differ for mismatch in self.replica.sql_extension_mismatches())
        return pb.CheckResponse(
            databases=[
                pb.CheckedDatabase(
                    name=database.name,
                    integrity=[
                        line
                        for line in database.problems
                        if has_leader_version or not INDEX_PROBLEM_PATTERN.search(line)
                    ]
                    or ["ok"],
                    sha256=database.sha256,
                    base_index=database.base_index,
                    page_count=database.page_count,
                )
                for database in databases
            ],
            applied_index=self.replica.applied_index,
        )

    async def _snapshot(self, _request: pb.SnapshotRequest, send: SendResponse, _call: CallContext) -> None:
        """Stream a snapshot of all databases.

        Raises NotRead if the client stops reading for ``SNAPSHOT_STALL_TIMEOUT_S``.
        """
        cluster_id, recipients = self.replica.cluster_id, self.backups.recipients
        await send(pb.SnapshotResponse(member=self.member_name, cluster_id=cluster_id, recipients=recipients))
        async with aclosing(self.saver.stream_snapshot()) as chunks:
            async for chunk in chunks:
                for start in range(0, len(chunk), SNAPSHOT_CHUNK_BYTES):
                    data = chunk[start : start + SNAPSHOT_CHUNK_BYTES]
                    await send_with_timeout(send, pb.SnapshotResponse(data=data), SNAPSHOT_STALL_TIMEOUT_S)


def redact_description(described: pb.DescribeResponse) -> None:
    """Remove what only root may see: the details of backups and webhooks, and the names of databases and clients."""
    described.ClearField("refused_clients")
    backup_health.redact_backup_details(described)
    for database in described.databases_near_quota:
        database.ClearField("name")
    for webhook in described.webhooks:
        webhook.CopyFrom(WebhookStatus(state=webhook.state, lag_s=webhook.lag_s))


def _has_virtual_ip_device() -> bool:
    return os.path.exists(f"/sys/class/net/{VIRTUAL_IP_DEVICE}")


def _held(addresses: Iterable[str]) -> list[str]:
    """Return those of ``addresses`` that this machine has, and those of the virtual IP's device. Blocks briefly."""
    try:
        network = read_network()
        virtual = (one.ip for link in network.interfaces if link.name == VIRTUAL_IP_DEVICE for one in link.addresses)
        return sorted({*filter(network.interface_with, addresses), *virtual})
    except OSError:  # the address follower logs this
        return []


def _dated_file(file: CertificateValidity) -> pb.DatedFile:
    return pb.DatedFile(
        port=file.port, kind=file.kind, name=file.name, begins_s=file.not_before_s, ends_s=file.not_after_s
    )


def _listed_member(member: Member) -> pb.ListedMember:
    return pb.ListedMember(
        id=member.id,
        name=member.name,
        client_urls=member.client_urls,
        peer_urls=member.peer_urls,
        is_learner=member.is_learner,
    )


def _databases_near_quota(replica: Replica) -> list[pb.DatabaseUsage]:
    return [
        pb.DatabaseUsage(name=database.name, size_bytes=database.size_bytes, quota_bytes=database.quota_bytes)
        for database in replica.databases.list_databases()
        if 0 < NEAR_QUOTA_RATIO * database.quota_bytes < database.size_bytes
    ]


def _delay_messages(replica: Replica) -> list[pb.CatchUpDelay]:
    return [
        pb.CatchUpDelay(member_id=one.member_id, is_blocked=one.is_blocked, reason=one.reason, remedy=one.remedy)
        for one in replica.stats.catch_up_delays()
        if one.cause not in FAULTS
    ]


def _fault_messages(replica: Replica) -> list[pb.MemberFault]:
    return [
        pb.MemberFault(member_id=one.member_id, cause=one.cause, reason=one.reason, remedy=one.remedy)
        for one in replica.stats.catch_up_delays()
        if one.cause in FAULTS
    ]


def _disk_messages(replica: Replica) -> list[pb.DiskSpace]:
    return [
        pb.DiskSpace(
            member_id=member_id,
            free_bytes=report.free_bytes,
            capacity_bytes=report.capacity_bytes,
            available_bytes=report.available_bytes,
            sql_floor_bytes=report.floors.sql_bytes,
            keys_floor_bytes=report.floors.keys_bytes,
        )
        for member_id, report in replica.space_reports().items()
    ]


def _peer_messages(replica: Replica) -> list[pb.SeenMember]:
    """Return one message for each other member, with its versions and whether this member is
    connected to it.
    """
    versions, connected = replica.member_versions(), replica.stats.connected_peers()
    sqlite, timeouts_ms = (replica.sqlite_versions(), replica.stats.recommended_election_timeouts_ms())
    return [
        pb.SeenMember(
            id=member.id,
            connected=member.id in connected,
            version=versions.get(member.id, ""),
            sqlite=sqlite.get(member.id, ""),
            election_timeout_wanted_ms=timeouts_ms.get(member.id, 0),
            is_silent=member.id in replica.stats.silent_peers(),
            is_too_old=member.id in replica.too_old_members(),
        )
        for member in replica.members()
        if member.id != replica.member_id
    ]
