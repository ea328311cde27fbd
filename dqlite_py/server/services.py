"""Construction of a server's services on top of its replica.

Each ``_serve_...`` method builds one group of services, and registers their routes and background
tasks. To add a service, write another such method and call it from the constructor.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

from dqlite_py.backup.tasks.health import BackupHealth
from dqlite_py.backup.tasks.saver import SnapshotSaver
from dqlite_py.cluster.admission import JoinService, PeerProbeService
from dqlite_py.cluster.first_start import has_mutual_peer_tls
from dqlite_py.cluster.promotion import LearnerPromoter
from dqlite_py.errors import StartRefused
from dqlite_py.etcd.auth.bearer_tokens import BearerTokens
from dqlite_py.etcd.auth.passwords import PasswordHasher
from dqlite_py.etcd.auth.service import AuthService
from dqlite_py.etcd.auth.strangers import Strangers
from dqlite_py.etcd.auth.tokens import SimpleTokens, TokenProvider
from dqlite_py.etcd.kv import compactor
from dqlite_py.etcd.kv.hashkv import CorruptionChecker
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.maintenance import KeyspaceMaintenance
from dqlite_py.etcd.kv.quota import StorageQuota
from dqlite_py.etcd.kv.restore_service import KeyRestoreService
from dqlite_py.etcd.kv.service import AuthCommandWriter, KvService
from dqlite_py.etcd.kv.shrinker import AutoShrinker
from dqlite_py.etcd.kv.usage import UsageScanner
from dqlite_py.etcd.lease.service import LeaseService, LeaseStore
from dqlite_py.etcd.watch.history import HistoryReader
from dqlite_py.etcd.watch.hub import WatchHub, WatchLimits
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.config.settings import UNNAMED_PORTS_MESSAGE
from dqlite_py.lib.system import k3s_runs
from dqlite_py.lib.system.tls.expiry import ExpiryMonitor
from dqlite_py.replica.assembly import ReplicaSeams
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.replica import Replica
from dqlite_py.server.api import (
    admin,
    auth,
    bearer_tokens,
    cluster,
    concurrency,
    health,
    join,
    kv,
    lease,
    maintenance,
    reflection,
    sql,
    usage,
    watch,
    webhooks,
)
from dqlite_py.server.api.gate import AccessGate
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.listeners import REQUEST_OVERHEAD_BYTES
from dqlite_py.server.api.routes import Route, routes_by_path
from dqlite_py.server.api.watch import WatchAuthorizer
from dqlite_py.server.commit_times import add_commit_times
from dqlite_py.server.reset_revision import raise_revision_after_reset
from dqlite_py.server.rival_watch import RivalWatch
from dqlite_py.server.startup import MemberStartupResult
from dqlite_py.server.status.site import make_lazy_overview_collector
from dqlite_py.sql.service.data_age import DataAge
from dqlite_py.sql.service.keyspace import KeyspaceTables
from dqlite_py.sql.service.limits import SqlTimeLimits
from dqlite_py.sql.service.service import SqlService
from dqlite_py.sql.webhooks.service import WebhookService
from dqlite_py.version import CLUSTER_VERSION, PRODUCT_VERSION

if TYPE_CHECKING:
    from dqlite_py.backup.tasks.service import BackupService
    from dqlite_py.etcd.auth.jwt_tokens import SigningKeys


class ServerServices:
    """The services of one member, and the route table that exposes them.

    ``background_tasks`` are coroutine functions that run until cancelled. The caller creates and
    owns their tasks.
    """

    def __init__(
        self,
        config: ServerConfig,
        membership: MemberStartupResult,
        replica: Replica,
        machine: EtcdStateMachine,
        world: ReplicaSeams,
        limits: ReplicaLimits,
        rivals: RivalWatch | None = None,
    ) -> None:
        self._rivals = rivals
        self._config = config
        self._replica = replica
        self._machine = machine
        self._world = world
        self._limits = limits
        self._headers = HeaderFiller(replica)
        self._routes = health.routes()
        self.background_tasks: list[Callable[[], Coroutine[Any, Any, None]]] = []
        self.backups = BackupHealth()
        self._backup: BackupService | None = None
        self._has_safe_revision = asyncio.Event()
        self.background_tasks.append(partial(self._raise_revision, membership.datadir))
        self.auth_service = self._serve_users(membership.tls.jwt_keys)
        strangers = Strangers(
            allows_anonymous=config.serving.allows_anonymous,
            has_client_ca=bool(config.security.client.trusted_ca_file),
            now_s=world.clock.now_s,
        )
        self.gate = AccessGate(
            self.auth_service, replica, election_timeout_s=limits.election_timeout_s, strangers=strangers
        )
        self._serve_keys()
        self._serve_watches()
        self._serve_members(membership)
        self._serve_databases()
        self._serve_webhooks()
        self._serve_admin(membership.tls.renewal.expiry_monitor, is_founding=membership.is_founding)

    def guarded_routes(self) -> dict[str, Route]:
        """Return the route table for clients, in which every handler first checks authentication
        and permissions.
        """
        guard = self.gate.guard_routes
        served = routes_by_path(guard(self._routes))
        served |= routes_by_path(guard(concurrency.routes(served)))
        return served | routes_by_path(guard(reflection.routes(served)))

    def unguarded_handlers(self) -> dict[str, Callable[..., Any]]:
        """Return the request handlers by gRPC path, without authentication or permission checks.

        They are for the server's internal calls.
        """
        return {route.path: route.handler for route in self._routes}

    def _serve_users(self, signing: SigningKeys | None) -> AuthService:
        """Build the Auth service: users, roles and auth tokens."""
        settings, replica, clock = self._config.authentication, self._replica, self._world.clock
        auth_cache, commands = self._machine.auth, AuthCommandWriter(replica, self._machine)
        random = self._world.random
        tokens: TokenProvider
        if settings.jwt is not None:
            # Imported late: it takes 9 MB of memory.
            from dqlite_py.etcd.auth.jwt_tokens import JwtTokens

            assert signing is not None  # unusable keys have already failed the start
            tokens = JwtTokens(signing, ttl_s=settings.jwt.ttl_s, wall_s=clock.wall_s)
        else:
            tokens = SimpleTokens(replica, auth_cache, commands, random, clock.now_s, ttl_s=settings.token_ttl_s)
        tokens = BearerTokens(tokens, replica, auth_cache, commands, random, clock.wall_s)
        service = AuthService(
            replica,
            auth_cache,
            commands,
            tokens,
            PasswordHasher(settings.bcrypt_cost),
            trusts_certificates=self._config.security.client.client_cert_auth,
        )
        self._routes += [*auth.routes(service, self._headers), *bearer_tokens.routes(tokens)]
        self.background_tasks.append(service.run)
        return service

    def _serve_keys(self) -> None:
        """Build the KV, Lease and Maintenance services, compaction and the corruption check."""
        replica, machine, limits = self._replica, self._machine, self._config.limits
        quota_bytes = limits.quota_backend_bytes
        quota = StorageQuota(replica, machine, quota_bytes)
        self.lease_service = LeaseService(
            replica,
            LeaseStore(replica, machine, quota),
            self._world.random,
            self._world.clock.now_s,
            election_timeout_s=self._limits.election_timeout_s,
        )
        self.kv_service = keys = KvService(
            replica, machine, max_request_bytes=limits.max_request_bytes, max_txn_ops=limits.max_txn_ops, quota=quota
        )
        restores = KeyRestoreService(
            replica, machine, quota, limits.max_request_bytes, partial(add_commit_times, replica), replica.cluster_time
        )
        kv_maintenance = KeyspaceMaintenance(replica, machine, cluster_version=CLUSTER_VERSION)
        self._routes += [
            *kv.routes(keys, self._headers),
            *kv.restore_routes(restores),
            *usage.routes(UsageScanner(replica, machine)),
            *lease.routes(self.lease_service, self._headers, self.gate.run_as_caller),
            *maintenance.MaintenanceHandlers(
                keys, kv_maintenance, machine, replica, self._headers, quota_bytes=quota_bytes
            ).routes(),
        ]
        compare_every_s = self._config.maintenance.corrupt_check_interval_s
        self._corruption = CorruptionChecker(replica, machine, interval_s=compare_every_s)
        self.background_tasks += [
            self.lease_service.run,
            compactor.Compactor(replica, machine).run,
            AutoShrinker(replica, machine, self._world.clock.now_s).run,
            self._corruption.run,
            *self._auto_compaction(),
        ]

    def _auto_compaction(self) -> list[Callable[[], Coroutine[Any, Any, None]]]:
        settings, now_s = self._config.maintenance, self._world.clock.now_s
        policy: compactor.CompactionPolicy
        if settings.retention_s:
            policy = compactor.PeriodicCompactionPolicy(settings.retention_s, now_s())
        elif settings.retention_revisions:
            policy = compactor.RevisionCompactionPolicy(settings.retention_revisions)
        else:
            return []
        return [compactor.AutoCompactor(self._replica, self._machine, policy, now_s).run]

    def _serve_watches(self) -> None:
        """Build the Watch service.

        The task that delivers watch events is not added to ``background_tasks``. The server runs it
        separately, so that on shutdown it can end all watches before it waits for the other calls.
        """
        config, machine = self._config, self._machine
        limits = WatchLimits(
            progress_interval_s=config.serving.watch_progress_interval_s,
            fragment_bytes=config.limits.max_request_bytes + REQUEST_OVERHEAD_BYTES,
        )
        self.watch_hub = WatchHub(self._replica, machine, HistoryReader(), limits, self._world.random)
        machine.subscribe_revision(self.watch_hub.on_revision)
        machine.auth.subscribe(self.watch_hub.pause_for_auth_change)
        self._routes += watch.routes(self.watch_hub, partial(WatchAuthorizer, self.gate))
        self.background_tasks.append(self._reauthorize_watchers)

    async def _reauthorize_watchers(self) -> None:
        while True:
            await self._machine.auth.wait_for_change()
            await self.watch_hub.reauthorize_watchers()

    def _serve_members(self, membership: MemberStartupResult) -> None:
        """Build the services that manage cluster membership.

        They serve etcd's Cluster API, join requests, and other requests from servers that are not
        members yet. They also promote learners automatically.
        """
        config, replica, random_bytes = self._config, self._replica, self._world.random.randbytes
        token = membership.token
        refusal = "" if config.member.has_both_ports else UNNAMED_PORTS_MESSAGE
        joins = self._joins = JoinService(replica, token, self._world.clock, random_bytes, refusal=refusal)
        PeerProbeService(
            replica,
            joins,
            token,
            membership.origin,
            by_certificate=has_mutual_peer_tls(config.security.peer, config.member.listen_peer_urls),
            random_bytes=random_bytes,
            respond_to_survey=self._rivals.respond if self._rivals else None,
        )
        self._routes += [*cluster.routes(replica, self._headers), *join.join_routes(joins)]
        promoter = LearnerPromoter(replica, would_stop_writes=replica.would_stop_writes)
        self.background_tasks.append(partial(self._promote_learners, promoter))

    async def _promote_learners(self, promoter: LearnerPromoter) -> None:
        await self.wait_for_first_backup()  # a new voter would accept writes
        await promoter.run()

    def _serve_databases(self) -> None:
        """Build the SQL service, which serves user databases and queries over the etcd keyspace."""
        limits = self._config.limits
        service = SqlService(
            self._replica,
            self._machine.auth,
            self._world.clock.now_s,
            new_id=self._world.random.randbytes,
            request_timeout_s=self._limits.request_timeout_s,
            keyspace=KeyspaceTables(self._replica, self._machine),
            limits=SqlTimeLimits(limits.sql_statement_timeout_s, limits.sql_query_timeout_s, limits.sql_idle_timeout_s),
        )
        self.feeds = service.feeds
        self.data_age = DataAge(self._replica, service.freshness, self._world.clock)
        self.background_tasks.append(self.data_age.run)
        self._routes += sql.routes(service, self.gate.run_as_caller, limits.max_request_bytes + REQUEST_OVERHEAD_BYTES)
        # The same routes, for the program that embeds this member.
        self.make_embedded_sql_routes = partial(sql.routes_for_embedded_node, service, self.auth_service.audit)

    def _serve_webhooks(self) -> None:
        """Build the service that pushes the changes of SQL databases to URLs."""
        world = self._world
        self.webhooks = WebhookService(
            self._replica, self._machine.auth, world.clock, world.random, webhooks.encode_json, self.feeds.admission
        )
        self._routes += webhooks.routes(self.webhooks)
        self.background_tasks.append(partial(self._unless_cloned, self.webhooks.run))

    async def _unless_cloned(self, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a service that has effects outside the cluster. A sole voter's clone would start it at once."""
        if self._rivals:
            await self._replica.wait_ready()
            await self._rivals.wait_for_first_probes()
        await run()

    def _serve_admin(self, dates: ExpiryMonitor, *, is_founding: bool) -> None:
        """Build the Admin service and, if configured, scheduled snapshots and log archiving."""
        own, clock = self._config.member, self._world.clock
        backup_flags = partial(self.backups.effective_flags, self._config.inheritable_flags)
        saver = SnapshotSaver(self._replica, PRODUCT_VERSION, backup_flags)
        if k3s_runs.is_default_service(own.data_dir):
            self._replica.diagnosis.read_k3s_fault = k3s_runs.read_fault
        self._routes += admin.AdminHandlers(
            self._replica,
            own.name,
            saver,
            self.backups,
            dates.validities,
            make_lazy_overview_collector(self._replica),
            lambda: self.auth_service.cache.state.enabled,
            self.webhooks.local_statuses,
            self.data_age.measure_s,
            self._joins.refusals.current,
            lambda: self.auth_service.would_lock_out,
            own.excluded_addresses,
            self._rivals.conflicts if self._rivals else tuple,
            self.gate.refused_addresses,
        ).routes()
        plan = self._config.snapshots
        if plan.schedule or plan.archive_interval_s:
            # Imported late to keep the start fast.
            from dqlite_py.backup.tasks.service import BackupService

            self._backup = BackupService(
                self._replica,
                saver,
                plan,
                own,
                clock,
                self.backups,
                revisions=self._machine,
                auto_restores=self._config.join.auto_restore,
                is_founding=is_founding,
            )
            self.background_tasks.append(partial(self._unless_cloned, self._run_backups))

    async def _raise_revision(self, datadir: DataDir) -> None:
        await self._replica.wait_ready()
        await raise_revision_after_reset(datadir, self._replica)
        self._has_safe_revision.set()

    async def _run_backups(self) -> None:
        assert self._backup is not None
        await self._has_safe_revision.wait()  # a timeline begins with its final revision
        await self._backup.run()

    async def wait_for_first_backup(self) -> None:
        """Wait until a recovered cluster has raised its revision, and is restorable itself; see backup/DESIGN.md."""
        await self._has_safe_revision.wait()
        if self._backup is not None:
            await self._backup.may_serve.wait()

    async def save_final_backup(self, stop_serving: Callable[[], Awaitable[None]]) -> None:
        """Call ``stop_serving``, and complete the backups. Raises SnapshotRefused if a restore would lack a write."""
        assert self._backup is not None, "only a server with backups needs a final one"
        await self._backup.save_everything(stop_serving)

    async def flush_backups(self, timeout_s: float) -> None:
        """Write the latest committed changes to the backup archive, if there is one.

        This is called during shutdown, after clients are disconnected and before the replica stops.
        """
        if self._backup is not None:
            await self._backup.flush(timeout_s)

    async def run_initial_corruption_check(self) -> None:
        """Compare this member's data with the other members', if the initial check is enabled.

        Raises StartRefused if the data differs, because the server cannot know which copy is
        correct.
        """
        if self._config.maintenance.initial_corrupt_check and await self._corruption.differs_from_peers():
            raise StartRefused(
                reason="the initial corruption check failed: this member's data differs from that of other members. "
                "If `dqlite-py member compare` shows that the others agree, remove this member, and join it again "
                "with an empty data directory"
            )
