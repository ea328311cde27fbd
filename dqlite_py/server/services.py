"""Construction of a server's services on top of its replica.

Each ``_serve_...`` method builds one group of services, and registers their routes and background
tasks. To add a service, write another such method and call it from the constructor.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

from dqlite_py.api import (
    admin,
    auth,
    cluster,
    concurrency,
    dqlite_v1,
    health,
    kv,
    lease,
    maintenance,
    reflection,
    sql,
    watch,
)
from dqlite_py.api.gate import Gate
from dqlite_py.api.header import HeaderFiller
from dqlite_py.api.routes import Route, table
from dqlite_py.api.serving import REQUEST_OVERHEAD_BYTES
from dqlite_py.api.watch import WatchJudge
from dqlite_py.auth.passwords import Passwords
from dqlite_py.auth.service import AuthService
from dqlite_py.auth.tokens import SimpleTokens, TokenKind
from dqlite_py.backup.health import BackupHealth
from dqlite_py.backup.saving import Saver
from dqlite_py.cluster.admission import JoinService, Promoter, VisitService
from dqlite_py.cluster.first_start import proven_by_certificate
from dqlite_py.config import ServerConfig
from dqlite_py.errors import StartRefused
from dqlite_py.kv.compactor import AutoCompactor, Compactor, PeriodicPolicy, Policy, RevisionPolicy
from dqlite_py.kv.hashkv import CorruptionCheck
from dqlite_py.kv.machine import EtcdMachine
from dqlite_py.kv.quota import Quota
from dqlite_py.kv.service import AuthCommands, KvService
from dqlite_py.kv.upkeep import Upkeep
from dqlite_py.lease.service import LeaseService, LeaseTables
from dqlite_py.replica.assembly import World
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.replica.replica import Replica
from dqlite_py.server.membership import Membership
from dqlite_py.sql.keyspace import KeyspaceTables
from dqlite_py.sql.limits import SqlLimits
from dqlite_py.sql.service import SqlService
from dqlite_py.status.site import lazy_overview
from dqlite_py.system.tls.dates import CertificateDates
from dqlite_py.version import CLUSTER_VERSION, PRODUCT_VERSION
from dqlite_py.watch.history import History
from dqlite_py.watch.hub import WatchHub, WatchLimits

if TYPE_CHECKING:
    from dqlite_py.auth.signed_tokens import SigningKeys
    from dqlite_py.backup.service import BackupService


class Services:
    """The services of one member, and the route table that exposes them.

    ``background_tasks`` are coroutine functions that run until cancelled. The caller creates and
    owns their tasks.
    """

    def __init__(
        self,
        config: ServerConfig,
        membership: Membership,
        replica: Replica,
        machine: EtcdMachine,
        world: World,
        limits: ReplicaLimits,
    ) -> None:
        self._config = config
        self._replica = replica
        self._machine = machine
        self._world = world
        self._limits = limits
        self._headers = HeaderFiller(replica)
        self._calls = health.routes()
        self.background: list[Callable[[], Coroutine[Any, Any, None]]] = []
        self.backups = BackupHealth()
        self._backup: BackupService | None = None
        self.users = self._serve_users(membership.security.signing)
        self.gate = Gate(self.users, replica, election_timeout_s=limits.election_timeout_s)
        self._serve_keys()
        self._serve_watches()
        self._serve_members(membership)
        self._serve_databases()
        self._serve_admin(membership.security.upkeep.dates)

    def calls(self) -> dict[str, Route]:
        """Return the route table for clients, with every handler behind the access gate."""
        guard = self.gate.guard
        served = table(guard(self._calls))
        served |= table(guard(concurrency.routes(served)))
        return served | table(guard(reflection.routes(served)))

    def unguarded(self) -> dict[str, Callable[..., Any]]:
        """Return the handlers by path without the access gate, for the server's own calls."""
        return {route.path: route.handler for route in self._calls}

    def _serve_users(self, signing: SigningKeys | None) -> AuthService:
        """Build the Auth service: users, roles and auth tokens."""
        settings, replica, clock = self._config.authentication, self._replica, self._world.clock
        book, commands = self._machine.auth, AuthCommands(replica, self._machine)
        tokens: TokenKind
        if settings.jwt is not None:
            # Imported late: it takes 9 MB of memory.
            from dqlite_py.auth.signed_tokens import SignedTokens

            assert signing is not None  # unusable keys have already failed the start
            tokens = SignedTokens(signing, ttl_s=settings.jwt.ttl_s, wall_s=clock.wall_s)
        else:
            random = self._world.random
            tokens = SimpleTokens(
                replica, book, commands, random, clock.now_s, ttl_s=settings.token_ttl_s
            )
        service = AuthService(
            replica,
            book,
            commands,
            tokens,
            Passwords(settings.bcrypt_cost),
            trusts_certificates=self._config.security.client.client_cert_auth,
        )
        self._calls += auth.routes(service, self._headers)
        self.background.append(service.run)
        return service

    def _serve_keys(self) -> None:
        """Build the KV, Lease and Maintenance services, compaction and the corruption check."""
        replica, machine, limits = self._replica, self._machine, self._config.limits
        quota_bytes = limits.quota_backend_bytes
        quota = Quota(replica, machine, quota_bytes)
        self.leases = LeaseService(
            replica,
            LeaseTables(replica, machine, quota),
            self._world.random,
            self._world.clock.now_s,
            election_timeout_s=self._limits.election_timeout_s,
        )
        self.keys = keys = KvService(
            replica,
            machine,
            max_request_bytes=limits.max_request_bytes,
            max_txn_ops=limits.max_txn_ops,
            quota=quota,
        )
        upkeep = Upkeep(replica, machine, cluster_version=CLUSTER_VERSION)
        self._calls += [
            *kv.routes(keys, self._headers),
            *lease.routes(self.leases, self._headers, self.gate.as_caller),
            *maintenance.routes(
                keys, upkeep, machine, replica, self._headers, quota_bytes=quota_bytes
            ),
        ]
        compare_every_s = self._config.upkeep.compare_every_s
        self._corruption = CorruptionCheck(replica, machine, interval_s=compare_every_s)
        self.background += [
            self.leases.run,
            Compactor(replica, machine).run,
            self._corruption.run,
            *self._auto_compaction(),
        ]

    def _auto_compaction(self) -> list[Callable[[], Coroutine[Any, Any, None]]]:
        settings, now_s = self._config.upkeep, self._world.clock.now_s
        policy: Policy
        if settings.compact_after_s:
            policy = PeriodicPolicy(settings.compact_after_s, now_s())
        elif settings.compact_revisions:
            policy = RevisionPolicy(settings.compact_revisions)
        else:
            return []
        return [AutoCompactor(self._replica, self._machine, policy, now_s).run]

    def _serve_watches(self) -> None:
        """Build the Watch service.

        The server runs the hub itself, so that it can stop it before draining calls.
        """
        config, machine = self._config, self._machine
        limits = WatchLimits(
            progress_interval_s=config.serving.progress_interval_s,
            fragment_bytes=config.limits.max_request_bytes + REQUEST_OVERHEAD_BYTES,
        )
        self.hub = WatchHub(self._replica, machine, History(), limits, self._world.random)
        machine.subscribe(self.hub.advanced)
        machine.auth.subscribe(self.hub.hold)
        self._calls += watch.routes(self.hub, partial(WatchJudge, self.gate))
        self.background.append(self._judge_watchers)

    async def _judge_watchers(self) -> None:
        while True:
            await self._machine.auth.changed()
            await self.hub.judge_again()

    def _serve_members(self, membership: Membership) -> None:
        """Build the Cluster and Join services, the peer probe service and the learner promoter."""
        config, replica, random_bytes = self._config, self._replica, self._world.random.randbytes
        token = membership.token
        joins = JoinService(replica, token, self._world.clock, random_bytes)
        VisitService(
            replica,
            joins,
            token,
            membership.origin,
            by_certificate=proven_by_certificate(
                config.security.peer, config.member.listen_peer_urls
            ),
            random_bytes=random_bytes,
        )
        self._calls += [*cluster.routes(replica, self._headers), *dqlite_v1.join_routes(joins)]
        self.background.append(Promoter(replica).run)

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
            limits=SqlLimits(limits.sql_statement_s, limits.sql_query_s, limits.sql_idle_s),
        )
        self.feeds = service.feeds
        self._calls += sql.routes(service, self.gate.as_caller)
        # The same routes, for the program that embeds this member.
        self.owned_sql = partial(sql.owned, service, self.users.audit)

    def _serve_admin(self, dates: CertificateDates) -> None:
        """Build the Admin service and, if configured, scheduled snapshots and log archiving."""
        own, clock = self._config.member, self._world.clock
        saver = Saver(self._replica, PRODUCT_VERSION)
        self._calls += admin.AdminHandlers(
            self._replica, own.name, saver, self.backups, dates.found, lazy_overview(self._replica)
        ).routes()
        plan = self._config.snapshots
        if plan.schedule or plan.record_every_s:
            # Imported late to keep the start fast.
            from dqlite_py.backup.service import BackupService

            self._backup = BackupService(self._replica, saver, plan, own, clock, self.backups)
            self.background.append(self._backup.run)

    async def flush_backups(self, timeout_s: float) -> None:
        """Archive the last changes, after clients are disconnected and before the replica stops."""
        if self._backup is not None:
            await self._backup.flush(timeout_s)

    async def check_before_serving(self) -> None:
        """Compare this member's data with the other members', if the initial check is enabled.

        Raises StartRefused if the data differs, because the server cannot know which copy is
        correct.
        """
        if self._config.upkeep.compares_at_start and await self._corruption.differs_from_others():
            raise StartRefused(
                reason="the data of this member differs from that of others; compare "
                "`etcdctl endpoint hashkv`, remove the member that is wrong and join it anew"
            )
