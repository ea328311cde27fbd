"""The lifecycle of one server: construction, serving and shutdown.

DESIGN.md gives the order of the steps.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import SystemRandom
from typing import Any

from dqlite_py.cluster import ids
from dqlite_py.cluster.dismissal import DISMISSAL_FILE, Dismissal, load_dismissal
from dqlite_py.cluster.enrollment_service import RunningMemberInfo
from dqlite_py.cluster.former_cluster import FormerClusterRecorder, may_create_cluster_alone
from dqlite_py.errors import DqliteError, Fatal, StartRefused
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.lib.config import DEFAULT_PEER_URLS, ServerConfig
from dqlite_py.lib.config.settings import UNNAMED_PORTS_MESSAGE
from dqlite_py.lib.seams import Disk
from dqlite_py.lib.system import open_files
from dqlite_py.lib.system.clock import SystemClock
from dqlite_py.lib.system.disk import SyncTimingDisk
from dqlite_py.lib.system.network import TcpNetwork
from dqlite_py.lib.system.threads import ThreadWorkerFactory
from dqlite_py.replica.assembly import ReplicaSeams, ReplicaSettings, assemble_replica
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.sqlite.extensions import Extensions
from dqlite_py.server.address_follower import AddressFollower
from dqlite_py.server.api.error_codes import grpc_status_of
from dqlite_py.server.api.metrics_binding import ServerCounters
from dqlite_py.server.extension_files import load_extensions
from dqlite_py.server.final_backup import FinalBackup
from dqlite_py.server.known_places import member_surveyor, stored_link_interface
from dqlite_py.server.log_mtime import preserve_log_mtime
from dqlite_py.server.ports import ServerPorts
from dqlite_py.server.rival_watch import RivalWatch, report_dismissal
from dqlite_py.server.root_user import ensure_authentication
from dqlite_py.server.services import ServerServices
from dqlite_py.server.startup import MemberStartupResult, open_or_join_cluster
from dqlite_py.sql.service.extension_monitor import log_mismatches
from dqlite_py.sql.service.limits import CpuDeadline
from dqlite_py.sql.service.machine import SqlMachine
from dqlite_py.sql.service.watchdog import default_memory_budget_bytes
from dqlite_py.version import PRODUCT_VERSION

log = logging.getLogger(__name__)

_RESERVED_DESCRIPTORS = 128

STOP_GRACE_S = 1.0
LEADERSHIP_TRANSFER_TIMEOUT_S = 2.0
ARCHIVE_FLUSH_DEADLINE_S = 3.5  # from the start of a shutdown until the last changes are archived
STOP_TIMEOUT_S = 4.0  # a shutdown may take 5 s in total
THREAD_JOIN_TIMEOUT_S = 2.0
PUBLISH_RETRY_S = 0.1
NOT_READY_LOG_INTERVAL_S = 3.0  # shorter waits are normal during a start or an election
MEMBER_REMOVED_MESSAGE = "the member has been permanently removed from the cluster"
FIRST_BACKUP_WAIT = "waiting for the first snapshot of this cluster, without which no write could be restored"
FIRST_BACKUP_REMEDY = "wait; if the log shows that the snapshot fails, repair the backup destination"
REMOVED_DATA_SUFFIX = ".removed"


class MemberRemoved(StartRefused):
    """The server has stopped, because its member was removed from the cluster, or is a clone."""


@dataclass(eq=False)
class _Dismissed(Exception):
    """Ends the server's tasks, after which the dismissal is reported."""

    dismissal: Dismissal


@dataclass(frozen=True, slots=True)
class HostProgram:
    """The callbacks and settings of the program that runs a member, such as the CLI."""

    on_serving: Callable[[Server], None]  # called when the client port is open
    on_ready: Callable[[], None] = lambda: None  # called when the member is also a voter or a read replica
    direct_readers: int = 0  # see ``ReplicaLimits``
    final_backup: FinalBackup = field(default_factory=FinalBackup)  # a host that forces an exit waits for it


async def run_server(stop: asyncio.Event, config: ServerConfig, host: HostProgram) -> int:
    """Run a server until ``stop`` is set, shut it down, and return the exit code.

    On shutdown the server transfers leadership and gives running calls a grace period; no data is
    lost. Signals, resource limits and other process-wide state belong to ``host``. Raises
    StartRefused or InvalidSetting if the server cannot start, and Fatal if it must not continue.
    With ``--auto-restore``, a stop raises SnapshotRefused unless the backups have every write.
    """
    counters = ServerCounters()
    disk = SyncTimingDisk(f"{config.member.data_dir}/raft", counters.wal_fsync_s.observe)
    if config.join.auto_restore and DataDir.has_identity(disk, config.member.data_dir):
        host.final_backup.require()  # an earlier process may have left writes that are not archived
    serving = asyncio.ensure_future(_build_and_run(config, disk, counters, stop, host))
    stopping = asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait([serving, stopping], return_when=asyncio.FIRST_COMPLETED)
        if not serving.done():
            # Joining or replaying the log may take long and does not check ``stop``.
            await asyncio.wait([serving], timeout=STOP_TIMEOUT_S)
        if not serving.done() and host.final_backup.has_begun:
            await host.final_backup.wait()
            await asyncio.wait([serving], timeout=STOP_TIMEOUT_S)
        if not serving.done():
            serving.cancel()
            await asyncio.wait([serving])
        code = 0 if serving.cancelled() else serving.result()
        if host.final_backup.failure is not None:
            raise host.final_backup.failure
        return code
    finally:
        stopping.cancel()


async def _build_and_run(
    config: ServerConfig, disk: SyncTimingDisk, counters: ServerCounters, stop: asyncio.Event, host: HostProgram
) -> int:
    """Build the server's components in dependency order, and run the server."""
    if config.join.witness:
        raise StartRefused(reason="a witness cannot be embedded; run it with `dqlite-py server --witness`")
    extensions = load_extensions(config.limits.sql_extensions)  # first, so that a bad path changes nothing
    membership = await open_or_join_cluster(config, disk, counters.count_tls_failure, stop)
    workers = ThreadWorkerFactory(asyncio.get_running_loop())
    network = TcpNetwork(membership.tls.peer_tls, reuse_port=config.serving.reuse_port)
    seams = ReplicaSeams(SystemClock(), workers, disk, network, SystemRandom())
    network.link_interface = stored_link_interface(membership.datadir.path)
    surveyor = member_surveyor(membership.token, membership.tls, network)
    machine = EtcdStateMachine()
    limits = _replica_limits(config, host.direct_readers)
    try:
        if dismissal := load_dismissal(membership.datadir):
            raise _Dismissed(dismissal)
        membership.datadir.remove_state_file(DISMISSAL_FILE)  # a reset has superseded it, which k3s's unit cannot tell
        settings = _replica_settings(config, membership, limits, extensions)
        with preserve_log_mtime(membership.datadir.raft_path):
            parts = await assemble_replica(membership.datadir, machine, seams, settings)
        parts.storage.pause_preallocation()  # this start may still fail
        if membership.token.former is not None:
            parts.transport.accept_former_secret(membership.token.former.key)
        replica = Replica(parts)
        extensions.mismatches = replica.sql_extension_mismatches
        follower = AddressFollower(config.member, disk, membership.tls, network, replica.peer_url_publisher)
        await follower.start()
        former = membership.former_cluster_ids
        rivals = RivalWatch(config, membership.datadir, parts.peer_view, surveyor, lambda: follower.client_urls, former)
        services = ServerServices(config, membership, replica, machine, seams, limits, rivals)
        if extensions.installed:
            services.background_tasks.append(partial(log_mismatches, replica))
        _serve_enrollment(config, membership, replica, machine, rivals)
        ports = ServerPorts(config, membership.tls, replica, machine, services, counters, membership.token)
        recorder = FormerClusterRecorder(config, disk, replica)
        parts.peer_events.on_members_changed.append(recorder.members_changed.set)
        on_started = parts.storage.resume_preallocation
        server = Server(config, membership, replica, services, ports, host, recorder, follower, rivals, on_started)
        return await server.run(stop)
    except _Dismissed as stopped:
        dismissal = await report_dismissal(membership.datadir, surveyor, stopped.dismissal)
        raise _after_dismissal(config, disk, dismissal) from None
    finally:
        workers.close()
        await workers.wait_for_threads(THREAD_JOIN_TIMEOUT_S)
        membership.datadir.close()


def _after_dismissal(config: ServerConfig, disk: Disk, dismissal: Dismissal) -> StartRefused:
    """Apply ``--auto-rejoin``, and return the error with which the server exits."""
    if dismissal.is_clone or not config.join.auto_rejoin:  # a clone would ask to replace its original
        return _removed_error(config, dismissal)
    reason = _set_data_aside(config.member.data_dir, disk)
    if dismissal.has_own_writes:
        reason += ". That data may have acknowledged writes that the running cluster lacks, so keep a copy"
    return StartRefused(reason=reason)


def _removed_error(config: ServerConfig, dismissal: Dismissal) -> MemberRemoved:
    how = "with --server and --token, and without --cluster-init" if may_create_cluster_alone(config) else "again"
    cause = "this server does not run" if dismissal.is_clone else MEMBER_REMOVED_MESSAGE
    cause += f", because {dismissal.problem}" if dismissal.successor_id else ""
    return MemberRemoved(
        reason=f"{cause}. With an installed service: {dismissal.remedy()}. Otherwise, to let this server join again as "
        f"a new member, move {config.member.data_dir} away and start it {how} (see docs/conflicts.md)"
    )


def _set_data_aside(directory: str, disk: Disk) -> str:
    """Move a removed member's data away, so that the next start joins; return the message for the operator.

    The data is kept, because after a cluster reset it may have writes that no other member has.
    """
    aside = directory + REMOVED_DATA_SUFFIX
    try:
        disk.rmtree(aside)
        disk.rename(directory, aside)
    except OSError as error:
        outcome = f"cannot move {directory} to {aside} ({error.strerror}); empty it to let this server join again"
    else:
        outcome = (
            f"its data is now in {aside}. At its next start, this server joins again if --initial-cluster lists it"
        )
    return f"{MEMBER_REMOVED_MESSAGE}; {outcome}"


def _serve_enrollment(
    config: ServerConfig,
    membership: MemberStartupResult,
    replica: Replica,
    machine: EtcdStateMachine,
    rivals: RivalWatch,
) -> None:
    def authenticates_certificates() -> bool:
        return config.security.client.client_cert_auth and not machine.auth.is_auth_disabled

    view = RunningMemberInfo(
        replica.cluster_id, replica.member_id, replica.members, authenticates_certificates, rivals.respond
    )
    membership.tls.serve_enrollment(membership.token, view)


def _replica_limits(config: ServerConfig, direct_readers: int) -> ReplicaLimits:
    raft, files = config.raft, open_files.descriptor_limit()
    # Clients get a third of the descriptors. The rest of the reserve is for the log, the peers and checkpoints.
    descriptors = files - files // 3 - min(_RESERVED_DESCRIPTORS, files // 4)
    return ReplicaLimits(
        tick_interval_s=raft.heartbeat_interval_ms / 1000,
        election_ticks=raft.election_ticks,
        max_election_ticks=raft.max_election_ticks,
        checkpoint_interval_entries=raft.snapshot_count,
        catch_up_entries=raft.catch_up_entries,
        max_learners=raft.max_learners,
        pre_vote=raft.pre_vote,
        leader_priority=raft.leader_priority,
        slow_apply_s=config.observability.slow_apply_threshold_s,
        max_caller_thread_readers=direct_readers,
        scrub_bytes_per_s=config.maintenance.page_check_mib_per_s << 20,
    ).within(config.limits.sql_memory_bytes or default_memory_budget_bytes(), descriptors)


def _replica_settings(
    config: ServerConfig, membership: MemberStartupResult, limits: ReplicaLimits, extensions: Extensions
) -> ReplicaSettings:
    peer_urls = config.member.advertise_peer_urls
    return ReplicaSettings(
        secret=membership.token.key,
        listen_addresses=config.member.listen_peer_urls,
        make_member_id=ids.derive_added_member_id,
        limits=limits,
        report=lambda event, fields: log.info(event, extra=fields),
        warn=lambda event, fields: log.warning(event, extra=fields),
        machine_for=lambda record: SqlMachine(record.quota_bytes),
        product_version=PRODUCT_VERSION,
        # Publish peer URLs only if they were configured; the default says nothing about
        # reachability.
        peer_urls=() if peer_urls == DEFAULT_PEER_URLS else peer_urls,
        extra_peer_urls=dict(config.join.initial_cluster),
        former_clusters=membership.former_cluster_ids,
        sql_extensions=extensions,
        start_deadline=_start_deadline,
    )


def _start_deadline(limit_s: float, must_end: Callable[[], bool]) -> CpuDeadline:
    deadline = CpuDeadline(0, limit_s, has_ended=must_end)
    deadline.start()
    return deadline


@dataclass(eq=False, repr=False)
class Server:
    """A fully constructed server. Call ``run`` once."""

    config: ServerConfig
    membership: MemberStartupResult
    replica: Replica
    services: ServerServices
    ports: ServerPorts
    host: HostProgram
    recorder: FormerClusterRecorder
    follower: AddressFollower
    rivals: RivalWatch
    on_started: Callable[[], None]  # called once a leader has accepted this member, and it has caught up

    async def run(self, stop: asyncio.Event) -> int:
        """Serve until ``stop`` is set or this member is removed."""
        try:
            async with asyncio.TaskGroup() as tasks:
                listening = asyncio.Event()
                background = [
                    tasks.create_task(self.replica.run(listening.set)),
                    tasks.create_task(self.membership.tls.renewal.run()),
                    *(tasks.create_task(run()) for run in self.services.background_tasks),
                    tasks.create_task(self.ports.run_sampler()),
                    tasks.create_task(self.recorder.run()),
                    tasks.create_task(self.follower.run()),
                    tasks.create_task(self.rivals.run(self.replica.dismiss)),
                ]
                self._watch_task = tasks.create_task(self.services.watch_hub.run())
                main = tasks.create_task(self._serve(stop, listening, tasks))
                await main
                for task in background:
                    task.cancel()
        except BaseExceptionGroup as group:
            raise first_leaf_exception(group) from None
        finally:
            await self._close()
        return main.result()

    async def _close(self) -> None:
        """Close the ports and the replica.

        Errors are only logged, so that they do not hide the cause of the stop.
        """
        try:
            await self.ports.close(0.0)
            with preserve_log_mtime(self.membership.datadir.raft_path):
                await self.replica.close()
        except DqliteError as error:
            log.error("error during shutdown", extra={"reason": str(error)})

    async def _serve(self, stop: asyncio.Event, listening: asyncio.Event, tasks: asyncio.TaskGroup) -> int:
        await listening.wait()
        await self.ports.open_for_metrics(tasks)
        stopping = asyncio.ensure_future(stop.wait())
        removed = asyncio.ensure_future(self.replica.wait_removed())
        opened = asyncio.ensure_future(self._prepare_for_clients())
        self._not_ready_logger = tasks.create_task(self._log_while_not_ready())
        waiting: list[asyncio.Future[Any]] = [stopping, removed, opened, self._not_ready_logger]
        try:
            await asyncio.wait([stopping, removed, opened], return_when=asyncio.FIRST_COMPLETED)
            if opened.done():
                opened.result()
                await self.services.run_initial_corruption_check()
                if self._may_lose_data_directory:
                    self.host.final_backup.require()
                await self.ports.open_for_clients(tasks)
                self.host.on_serving(self)
                waiting.append(tasks.create_task(self._publish()))
                await asyncio.wait([stopping, removed], return_when=asyncio.FIRST_COMPLETED)
            if removed.done():
                await self.recorder.record(is_removed=True)
            await self._shut_down(is_removed=removed.done())
            if removed.done():
                raise _Dismissed(self.rivals.dismissal())
            return 0
        finally:
            for future in waiting:
                future.cancel()

    @property
    def _may_lose_data_directory(self) -> bool:
        """Whether the next start may be a restore. A container uses ``--restore`` once to choose a timeline."""
        join, backups = self.config.join, self.config.snapshots
        if not (join.restore and self.membership.is_founding):
            return join.auto_restore
        from dqlite_py.server.restore_source import restores_own_backups

        return bool(backups.archive_interval_s or (backups.schedule and restores_own_backups(self.config)))

    async def _shut_down(self, *, is_removed: bool) -> None:
        """Disconnect the clients, and bring the backups up to date."""
        if self.rivals.has_yielded_timeline:  # a clone must not write to its original's backups
            await self._stop_serving(is_removed=True)
        elif self.host.final_backup.is_required and not is_removed:
            with self.host.final_backup.saving():
                await self.services.save_final_backup(self._stop_serving)
        else:
            flush_by_s = asyncio.get_running_loop().time() + ARCHIVE_FLUSH_DEADLINE_S
            await self._stop_serving(is_removed=is_removed)
            await self.services.flush_backups(flush_by_s - asyncio.get_running_loop().time())

    async def _stop_serving(self, *, is_removed: bool = False) -> None:
        if not is_removed:
            await self._transfer_leadership()
        self._watch_task.cancel()  # ends the watch streams, which outlast the grace period
        self.services.feeds.stop()  # ends the change feeds, for the same reason
        await self.ports.close(STOP_GRACE_S)

    async def _prepare_for_clients(self) -> None:
        """Wait until the data is loaded and restorable, and ``--root-password-file`` has enabled authentication."""
        await self.replica.wait_ready()
        if not self.config.member.has_both_ports and len(self.replica.members()) > 1:
            raise StartRefused(reason=UNNAMED_PORTS_MESSAGE)
        await self.rivals.wait_for_first_probes()
        self.ports.health_pages.startup_wait = FIRST_BACKUP_WAIT
        await self.services.wait_for_first_backup()
        self.ports.health_pages.startup_wait = ""
        if password := self.config.authentication.root_password:
            await ensure_authentication(self.services.auth_service, password)

    async def _publish(self) -> None:
        """Record this member's name and URLs in the cluster's member list, and signal readiness
        once the member is a voter.

        A learner serves almost no calls (etcd behaviour), so a new member is not ready until it is
        promoted. A read replica that restarts is ready at once, because local reads need no leader.
        """
        is_ready = self.replica.is_read_replica
        if is_ready:
            self._report_ready()
        while True:
            if await self._try_publish():
                break
            await asyncio.sleep(PUBLISH_RETRY_S)
        if not is_ready:
            self._report_ready()
        if self.config.join.replica and not self.replica.is_learner:
            remedy = "to make it a read replica, remove the member and join it again with an empty data directory"
            log.warning("flag ignored", extra={"flag": "--replica", "reason": "this member votes", "remedy": remedy})
        await self.replica.peer_url_publisher.run(self._publish_name_and_client_urls)

    def _report_ready(self) -> None:
        self._not_ready_logger.cancel()
        self.host.on_ready()
        log.info(
            "ready to serve client requests",
            extra={
                "member": f"{self.replica.member_id:x}",
                "cluster": f"{self.replica.cluster_id:x}",
                "client_urls": ",".join(self.config.member.listen_client_urls),
            },
        )
        if self.config.member.listen_client_urls and self.config.member.serves_only_local_clients:
            log.info("serving clients on this machine only; set --listen-client-urls to accept remote clients")

    async def _try_publish(self) -> bool:
        """Try once to update this member's name and URLs in the member list.

        Return whether that succeeded and the member is ready for clients.
        """
        try:
            await self.replica.peer_url_publisher.publish()
            record = await self._publish_name_and_client_urls()
        except Fatal:
            raise
        except DqliteError as error:
            log.debug(
                "cannot publish the member's name and URLs yet; retrying", extra={"reason": grpc_status_of(error)[1]}
            )
            return False
        return record is not None and (not self.replica.is_learner or record.stays_learner)

    async def _publish_name_and_client_urls(self) -> Member | None:
        """Update this member's record if it is outdated, and return it as it was; None if the member is not listed."""
        replica, name, urls = self.replica, self.config.member.name, self.follower.client_urls
        await replica.read_barrier()
        self.on_started()
        record = next((m for m in replica.members() if m.id == replica.member_id), None)
        if record is not None and (record.name, record.client_urls) != (name, urls):
            await replica.update_member(replica.member_id, name=name, client_urls=urls)
        return record

    async def _log_while_not_ready(self) -> None:
        """Periodically check why this member is not ready yet, and log the reason whenever it
        changes.
        """
        logged = None
        while True:
            await asyncio.sleep(NOT_READY_LOG_INTERVAL_S)
            wait = self.replica.why_not_ready()
            fields = {"reason": wait.reason, "remedy": wait.remedy}
            if self.ports.health_pages.startup_wait and self.replica.leader_id:
                fields = {"reason": FIRST_BACKUP_WAIT, "remedy": FIRST_BACKUP_REMEDY}
            if fields != logged:
                log.warning("not ready", extra=fields)
                logged = fields

    async def _transfer_leadership(self) -> None:
        """Transfer leadership before stopping, if this member is the leader and not the only voter."""
        replica = self.replica
        if not replica.is_leader or sum(not member.is_learner for member in replica.members()) < 2:
            return
        try:
            async with asyncio.timeout(LEADERSHIP_TRANSFER_TIMEOUT_S):
                await replica.transfer_leadership(0)
        except TimeoutError:
            log.warning("cannot transfer leadership before stopping", extra={"reason": "timed out"})
        except DqliteError as error:
            log.warning("cannot transfer leadership before stopping", extra={"reason": grpc_status_of(error)[1]})


def first_leaf_exception(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first exception in an exception group, descending into nested groups."""
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
