"""etcd's Lease service, which runs on every member, and lease expiry, which runs on the leader.

The leases, their TTLs and their keys are in replicated tables; see ``kv.leases``. Only the leader
knows the deadlines, in its ``Lessor``.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from functools import partial

from dqlite_py import errors
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.kv import leases, permissions
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.machine import EtcdStateMachine, LeaseChanges
from dqlite_py.etcd.kv.quota import LEASE_COST_BYTES, StorageQuota
from dqlite_py.etcd.lease.lessor import Lessor, RenewalFailure
from dqlite_py.etcd.lease.renewals import RENEW_INDIVIDUALLY, RenewalBatcher, decode_int64s, encode_int64s
from dqlite_py.lib.loop.client_context import bypass_backpressure
from dqlite_py.lib.loop.shield import shielded
from dqlite_py.lib.metrics.histogram import Histogram
from dqlite_py.lib.seams import Random, delay_to_next_multiple
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort, SqlConnection

MAX_TTL_S = 9_000_000_000  # etcd behaviour
EXPIRY_SCAN_INTERVAL_S = 0.5
STALL_THRESHOLD_S = 0.1  # a timer that fires later than this means that the process was stalled
MAX_QUEUED_REVOKES = 500
REVOKES_IN_FLIGHT = 16
_RELOAD_DELAY_S = 0.1
_ID_LIMIT = 1 << 63
_TTL_BUCKETS_S = tuple(float(2**power) for power in range(24))  # etcd's histogram buckets
_KEEP_ALIVE_CALL = "lease.keep_alive"
_RENEW_BATCH_CALL = "lease.renew"
_TIME_TO_LIVE_CALL = "lease.time_to_live"
_RETRY_DELAY_S = 0.05

logger = logging.getLogger(__name__)


class LeaseStore:
    """Reads the replicated lease tables, submits changes to them, and authorizes lease requests."""

    def __init__(self, replica: ReplicaPort, machine: EtcdStateMachine, quota: StorageQuota | None = None) -> None:
        self.machine = machine
        self._replica = replica
        self._quota = quota or StorageQuota(replica, machine, -1)

    def load(self, session: SqlConnection) -> list[tuple[int, int]]:
        """Return all leases as (id, ttl_s), ordered by id."""
        return leases.load_leases(session) if self.machine.has_schema else []

    async def grant(
        self, request: rpc_pb2.LeaseGrantRequest, caller: Caller | None = None
    ) -> rpc_pb2.LeaseGrantResponse:
        """Grant a lease with the id and TTL in the request. Raises LeaseExists or NoSpace."""
        if not self._quota.has_space_for(LEASE_COST_BYTES):
            await self._quota.set_alarm_and_raise_no_space()
        await self._confirm_bearer_token(caller)
        command = KvCommand(KvCommandKind.LEASE_GRANT, request, caller=caller)
        response: rpc_pb2.LeaseGrantResponse = await self._replica.write(command)
        return response

    async def revoke(
        self, request: rpc_pb2.LeaseRevokeRequest, caller: Caller | None = None
    ) -> rpc_pb2.LeaseRevokeResponse:
        """Revoke a lease and delete its keys; raises LeaseNotFound."""
        await self._confirm_bearer_token(caller)
        command = KvCommand(KvCommandKind.LEASE_REVOKE, request, caller=caller)
        response: rpc_pb2.LeaseRevokeResponse = await self._replica.write(command)
        return response

    async def _confirm_bearer_token(self, caller: Caller | None) -> None:
        """Raise InvalidAuthToken if the caller's bearer token was revoked while this member lagged.

        The leader cannot notice that: a forwarded command does not name the token, and a command on
        a lease without keys ignores the auth revision.
        """
        if caller is not None and caller.token_id:
            await self._replica.read_barrier()
            (await self.machine.auth.committed_state()).require_token_not_revoked(caller)

    async def authorize_renewal(self, lease: int, caller: Caller | None) -> None:
        """Raise an AuthRefusal unless the caller may write all keys attached to a lease."""
        auth = self.machine.auth
        state = await auth.committed_state()
        if state.is_root_or_auth_disabled(caller):
            return
        state.require_user(caller)

        def check(session: SqlConnection) -> None:
            permissions.authorize_write_of_lease_keys(state, caller, leases.iterate_keys_of_lease(session, lease))

        with bypass_backpressure():
            await self._replica.read_committed(check)

    async def authorize_key_read(self, keys: Sequence[bytes], caller: Caller | None) -> None:
        """Raise an AuthRefusal unless the caller may read ``keys``, the keys attached to a lease."""
        auth = self.machine.auth
        if auth.is_auth_disabled and not keys:
            return
        # The leader may have newer users and roles than this member.
        await self._replica.read_barrier()
        state = await auth.committed_state()
        state.require_user(caller)
        permissions.authorize_read_of_lease_keys(state, caller, keys)

    async def authorize_list(self, caller: Caller | None) -> None:
        """Raise an AuthRefusal unless the caller may read the keys attached to every lease."""
        state = await self.machine.auth.committed_state()
        if state.is_root_or_auth_disabled(caller):
            return
        state.require_user(caller)

        def check(session: SqlConnection) -> None:
            permissions.authorize_read_of_lease_keys(state, caller, leases.all_attached_keys(session))

        with bypass_backpressure():
            await self._replica.read_committed(check)

    async def expire(self, lease: int, guard: Callable[[], bool]) -> None:
        """Revoke an expired lease through the Raft log, and delete its keys.

        The writer thread calls ``guard()`` just before it executes the revocation, and skips the
        revocation if the result is False. If this member is no longer the leader, LeaderChanged is
        raised and nothing is forwarded.

        The keys are normally deleted in one revision (etcd behaviour). If that is refused, because
        they are too many for a revision or for a member's disk, they are deleted in several.
        Otherwise the expiry would be retried forever and block other writes.
        """
        request = rpc_pb2.LeaseRevokeRequest(ID=lease)
        revocation = KvCommand(KvCommandKind.LEASE_EXPIRE, request, guard)
        try:
            await self._replica.write(revocation)
        except (errors.RequestTooLarge, errors.NoSpace):
            left = partial(leases.lease_has_keys, lease=lease)
            while guard() and await self._replica.read_committed(left):
                await self._replica.write(KvCommand(KvCommandKind.LEASE_EXPIRE_PART, request, guard))
            await self._replica.write(revocation)


class LeaseExpirer:
    """The leader's task that maintains the table of lease deadlines and revokes expired leases.

    The table, a ``Lessor``, is filled only while this member is the leader. A new lease is added
    when its grant is applied, never earlier.
    """

    def __init__(self, replica: ReplicaPort, tables: LeaseStore, lessor: Lessor, now_s: Callable[[], float]) -> None:
        self._replica = replica
        self._tables = tables
        self._lessor = lessor
        self._now_s = now_s
        self._leading_term: int | None = None
        # Incremented on each start, which can happen twice within one Raft term.
        self._leadership_count = 0
        # Changes applied while the table is being loaded.
        self._changes_during_load: list[tuple[int, int]] | None = None
        self._promoted = False
        self._leads = asyncio.Event()  # a follower needs no timers
        self._load_wanted = asyncio.Event()
        self._loaded = asyncio.Event()  # set when all leases are loaded, or leadership is lost
        self._next_stall_check_s = now_s()  # when the next stall check is due
        self._revokes: asyncio.Queue[int] = asyncio.Queue(maxsize=MAX_QUEUED_REVOKES)
        self._waiting: dict[int, list[asyncio.Future[None]]] = {}
        self.expired_total = 0  # leases that this member has expired since the process started
        tables.machine.subscribe_leases(self._on_lease_changes)
        replica.add_leadership_listener(self)

    # --- leadership listener -------------------------------------------------------------------
    def leadership_started(self, term: int) -> None:
        """Start loading all leases into the in-memory table of deadlines.

        Renewals wait until it is done.
        """
        self._lessor.demote()
        self._lessor.grace_period_s = self._replica.election_timeout_s
        self._leading_term = term
        self._leads.set()
        self._leadership_count += 1
        self._promoted = False
        self._loaded.clear()
        self._load_wanted.set()

    def leadership_stopped(self) -> None:
        """Drop all lease deadlines, because this member is no longer the leader.

        Calls that are waiting for a lease to be revoked fail with LeaderChanged.
        """
        self._leading_term = None
        self._leads.clear()
        self._promoted = False
        self._lessor.demote()
        self._loaded.set()
        for waiting in self._waiting.values():
            for waiter in waiting:
                if not waiter.done():
                    waiter.set_exception(errors.LeaderChanged())
        self._waiting.clear()

    # --- used by the service -------------------------------------------------------------------
    async def wait_until_loaded(self) -> None:
        """Wait until this new leader has loaded all leases. Raises NotLeader if leadership is lost."""
        await self._loaded.wait()
        if self._leading_term is None:
            raise errors.NotLeader

    async def wait_until_revoked(self, lease: int) -> None:
        """Wait until an expired lease's revocation is applied. Raises LeaderChanged."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(lease, []).append(waiter)
        try:
            await waiter
        finally:
            waiting = self._waiting.get(lease)
            if waiting and waiter in waiting:
                waiting.remove(waiter)
                if not waiting:
                    del self._waiting[lease]

    async def run(self) -> None:
        """Run the tasks that load leases, find expired ones and revoke them, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._load_loop())
            group.create_task(self._stall_check_loop())
            group.create_task(self._scan_loop())
            for _ in range(REVOKES_IN_FLIGHT):
                group.create_task(self._revoke_loop())

    # --- committed changes ---------------------------------------------------------------------
    def _on_lease_changes(self, changes: LeaseChanges) -> None:
        if self._leading_term is None:
            return
        if changes is None:
            self._load_wanted.set()
            return
        if self._changes_during_load is not None:
            self._changes_during_load.extend(changes)
        if self._promoted:
            self._apply(changes)

    def _apply(self, changes: Sequence[tuple[int, int]]) -> None:
        now_s = self._now_s()
        for lease, ttl_s in changes:
            if ttl_s < 0:
                self._lessor.remove_lease(lease)
                self._wake_waiters(lease)
            else:
                self._lessor.add_lease(lease, ttl_s, now_s)

    def _wake_waiters(self, lease: int) -> None:
        for waiter in self._waiting.pop(lease, ()):
            if not waiter.done():
                waiter.set_result(None)

    # --- tasks ---------------------------------------------------------------------------------
    async def _load_loop(self) -> None:
        while True:
            await self._load_wanted.wait()
            self._load_wanted.clear()
            if self._leading_term is None:
                continue
            try:
                await self._load(self._leadership_count)
            except errors.DqliteError as failure:
                if isinstance(failure, errors.Fatal):
                    raise
                logger.info("cannot load the leases yet, will retry: %s", failure)
                self._load_wanted.set()
                await asyncio.sleep(_RELOAD_DELAY_S)

    async def _load(self, leadership_count: int) -> None:
        # A change applied during the read may or may not be in its result. Applying it twice is
        # harmless.
        self._changes_during_load = []
        try:
            leases = await self._replica.read_committed(self._tables.load)
            if self._leading_term is None or self._leadership_count != leadership_count:
                self._load_wanted.set()
                return
            if self._promoted:
                self._lessor.reconcile(leases, self._now_s())
                known = {lease for lease, _ in leases}
                for lease in [lease for lease in self._waiting if lease not in known]:
                    self._wake_waiters(lease)
            else:
                self._lessor.promote(leases, self._now_s())
            self._apply(self._changes_during_load)
            self._promoted = True
            self._loaded.set()
        finally:
            self._changes_during_load = None

    async def _stall_check_loop(self) -> None:
        # A separate task, because the scan can block for long and would miss a stall in that time.
        while True:
            self._next_stall_check_s = math.inf
            await self._leads.wait()
            wait_s = delay_to_next_multiple(self._now_s(), EXPIRY_SCAN_INTERVAL_S)
            self._next_stall_check_s = self._now_s() + wait_s
            await asyncio.sleep(wait_s)
            self._compensate_for_stall()

    def _compensate_for_stall(self) -> None:
        """If the process has just been stalled, extend all deadlines by the length of the stall."""
        late_s = self._now_s() - self._next_stall_check_s
        if late_s > STALL_THRESHOLD_S:
            self._lessor.extend_all(late_s)
            self._next_stall_check_s += late_s

    async def _scan_loop(self) -> None:
        while True:
            await self._leads.wait()
            await asyncio.sleep(delay_to_next_multiple(self._now_s(), EXPIRY_SCAN_INTERVAL_S))
            if not self._promoted:
                continue
            self._compensate_for_stall()  # this task may wake before the stall check does
            # Fixed for the whole scan: leases that expire during it can still be renewed.
            now_s = self._now_s()
            while due := self._lessor.take_expired(now_s, MAX_QUEUED_REVOKES):
                if not await self._confirm_leadership(due):
                    break
                for lease in due:
                    await self._revokes.put(lease)

    async def _confirm_leadership(self, due: list[int]) -> bool:
        # A leader that was stalled may see leases as expired that a new leader has renewed since.
        try:
            await self._replica.read_barrier()
        except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
            logger.info("cannot revoke %d expired leases until the leadership is confirmed: %s", len(due), failure)
            for lease in due:
                self._lessor.retry_revoke_later(lease, self._now_s())
            return False
        return True

    async def _revoke_loop(self) -> None:
        while True:
            lease = await self._revokes.get()
            if not self._lessor.is_revoking(lease):
                continue
            # The command may stay queued through an election that this member wins again. By then
            # another leader may have renewed the lease, and the lessor has been reset. A client may
            # also have revoked the lease and granted a new one with the same id.
            is_over = partial(self._lessor.is_revoking, lease)
            try:
                await self._tables.expire(lease, is_over)
                self.expired_total += 1
            except errors.LeaseNotFound:
                # Otherwise a new lease has been granted with this id.
                if self._lessor.is_revoking(lease):
                    self._lessor.remove_lease(lease)
                    self._wake_waiters(lease)
            except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
                logger.info("cannot revoke lease %x, will retry: %s", lease, failure)
                self._lessor.retry_revoke_later(lease, self._now_s())


class LeaseService:
    """Serves etcd's Lease calls: grant, revoke, keep-alive, time-to-live and list.

    Grants and revocations go through the Raft log. Renewals are kept only in the leader's memory,
    so other members forward them. A new leader gives every lease its full TTL plus an election
    timeout. ``caller`` is the authenticated user; a request that the user is not permitted to make
    raises an AuthRefusal.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        tables: LeaseStore,
        random: Random,
        now_s: Callable[[], float],
        *,
        election_timeout_s: float,
    ) -> None:
        """Set up the Lease service.

        ``now_s`` returns monotonic seconds; ``random`` generates lease ids.
        """
        self._replica = replica
        self._tables = tables
        self._random = random
        self._now_s = now_s
        # etcd behaviour: the minimum TTL is long enough for a lease to survive an election.
        self._min_ttl_s = -int(-1.5 * election_timeout_s // 1)
        self._timeout_s = 5.0 + 2 * election_timeout_s
        self._lessor = Lessor(grace_s=election_timeout_s)
        self._expirer = LeaseExpirer(replica, tables, self._lessor, now_s)
        self._renewals = RenewalBatcher(partial(self._call_leader, _RENEW_BATCH_CALL), self._renew_one)
        # Renewals that this member has served as leader since the process started.
        self.renewed_total = 0
        replica.register_call(_RENEW_BATCH_CALL, self._serve_renewals)
        replica.register_call(_KEEP_ALIVE_CALL, self._serve_keep_alive)
        replica.register_call(_TIME_TO_LIVE_CALL, self._serve_time_to_live)

    @property
    def expired_total(self) -> int:
        """The number of leases that this member has expired as leader since the process started."""
        return self._expirer.expired_total

    @property
    def lease_count(self) -> int:
        """The number of existing leases. Raises NotLeader on any member but the leader."""
        if not self._replica.is_leader:
            raise errors.NotLeader
        return len(self._lessor)

    async def run(self) -> None:
        """Forward renewals to the leader, and expire leases while this member is the leader."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._expirer.run())
            group.create_task(self._renewals.run())

    async def grant(
        self, request: rpc_pb2.LeaseGrantRequest, caller: Caller | None = None
    ) -> rpc_pb2.LeaseGrantResponse:
        """Create a lease. The response means that it is durable on a quorum.

        For an id of 0 the server chooses one. A TTL below the minimum is increased, and the
        response has the granted TTL (etcd behaviour). Raises LeaseTtlTooLarge or LeaseExists.
        """
        if request.TTL > MAX_TTL_S:
            raise errors.LeaseTtlTooLarge
        lease = request.ID or self._random.randrange(1, _ID_LIMIT)
        ttl_s = max(request.TTL, self._min_ttl_s)
        return await self._tables.grant(rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl_s), caller)

    async def revoke(
        self, request: rpc_pb2.LeaseRevokeRequest, caller: Caller | None = None
    ) -> rpc_pb2.LeaseRevokeResponse:
        """Revoke a lease and delete its keys in one revision. Raises LeaseNotFound."""
        return await self._tables.revoke(request, caller)

    async def keep_alive(
        self, request: rpc_pb2.LeaseKeepAliveRequest, caller: Caller | None = None
    ) -> rpc_pb2.LeaseKeepAliveResponse:
        """Renew a lease. A TTL of 0 in the response means that the lease no longer exists.

        If the lease has expired, the call waits until its revocation is applied. Raises
        RequestTimeout.

        The revision in the response header is read before the renewal. A successful renewal
        therefore never reports a revision at which the lease was already revoked.
        """
        await self._tables.authorize_renewal(request.ID, caller)
        revision = self._tables.machine.revision
        ttl_s = await shielded(self._renewals.renew(request.ID))
        header = rpc_pb2.ResponseHeader(revision=revision)
        return rpc_pb2.LeaseKeepAliveResponse(header=header, ID=request.ID, TTL=ttl_s)

    def start_renewal(self, lease: int) -> tuple[int, asyncio.Future[int]] | None:
        """Queue the renewal of a lease, and return without waiting for the result.

        This saves the caller an asyncio task per lease. Returns a pair: the revision for the
        response header, and a future for the lease's TTL. Other callers may share the future.

        If authentication is on, this method does nothing and returns None. The caller must then use
        ``keep_alive``, which checks permissions.
        """
        if not self._tables.machine.auth.is_auth_disabled:
            return None
        return self._tables.machine.revision, self._renewals.renew(lease)

    async def _renew_one(self, lease: int) -> int:
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease)
        reply = await self._call_leader(_KEEP_ALIVE_CALL, request.SerializeToString())
        return int(rpc_pb2.LeaseKeepAliveResponse.FromString(reply).TTL)

    async def time_to_live(
        self, request: rpc_pb2.LeaseTimeToLiveRequest, caller: Caller | None = None
    ) -> rpc_pb2.LeaseTimeToLiveResponse:
        """Return a lease's remaining TTL in seconds, -1 if it is unknown. Raises RequestTimeout."""
        without_keys = rpc_pb2.LeaseTimeToLiveRequest(ID=request.ID)
        reply = await self._call_leader(_TIME_TO_LIVE_CALL, without_keys.SerializeToString())
        response = rpc_pb2.LeaseTimeToLiveResponse.FromString(reply)
        is_unknown = (response.TTL, response.grantedTTL) == (-1, 0)
        if request.keys and not is_unknown:  # they may be too many for a message between members
            await self._replica.read_barrier()
            response.keys.extend(await self._attached_keys(request.ID))
        await self._tables.authorize_key_read(response.keys, caller)
        response.header.revision = self._tables.machine.revision
        return response

    async def leases(
        self,
        request: rpc_pb2.LeaseLeasesRequest,  # noqa: ARG002 (all handlers take the request)
        caller: Caller | None = None,
    ) -> rpc_pb2.LeaseLeasesResponse:
        """List the leases that are committed on this member. The read is not linearizable.

        The leader orders them by remaining TTL (etcd behaviour); other members order them by id.
        """
        await self._tables.authorize_list(caller)
        known = await self._replica.read_committed(self._tables.load)
        now_s = self._now_s()
        known.sort(key=lambda lease: self._lessor.remaining_s(lease[0], now_s) or (0.0, 0))
        response = rpc_pb2.LeaseLeasesResponse()
        response.header.revision = self._tables.machine.revision
        response.leases.extend([rpc_pb2.LeaseStatus(ID=lease) for lease, _ in known])
        return response

    async def _call_leader(self, method: str, payload: bytes) -> bytes:
        """Send an idempotent lease request to the leader, and retry it while the leader changes or is overloaded.

        Returns the serialized response. Raises RequestTimeout.
        """
        try:
            async with asyncio.timeout(self._timeout_s):
                while True:
                    try:
                        return await self._replica.call_leader(method, payload, self._timeout_s)
                    except (*errors.LEADERLESS_ERRORS, errors.TooManyRequests):
                        await asyncio.sleep(_RETRY_DELAY_S)
        except TimeoutError:
            raise errors.RequestTimeout from None

    async def _serve_renewals(self, payload: bytes) -> bytes:
        """Renew a batch of leases on the leader, and return their encoded TTLs (0 if unknown).

        An expired lease gets the marker ``RENEW_INDIVIDUALLY`` instead of a TTL. The sender then
        makes a separate call for that lease, which waits for its revocation.
        """
        lease_ids = decode_int64s(payload)
        # Renew first, so that no lease expires while leadership is being confirmed.
        for lease in lease_ids:
            self._lessor.renew(lease, self._now_s())
        await self._require_leadership()
        now_s = self._now_s()
        renewed = [self._lessor.renew(lease, now_s) for lease in lease_ids]
        self.renewed_total += sum(isinstance(one, int) for one in renewed)
        instead = {RenewalFailure.UNKNOWN: 0, RenewalFailure.EXPIRED: RENEW_INDIVIDUALLY}
        return encode_int64s([one if isinstance(one, int) else instead[one] for one in renewed])

    async def _serve_keep_alive(self, payload: bytes) -> bytes:
        request = rpc_pb2.LeaseKeepAliveRequest.FromString(payload)
        await self._require_leadership()
        renewed = self._lessor.renew(request.ID, self._now_s())
        self.renewed_total += isinstance(renewed, int)
        if renewed is RenewalFailure.EXPIRED:
            await self._expirer.wait_until_revoked(request.ID)
        ttl_s = renewed if isinstance(renewed, int) else 0
        return rpc_pb2.LeaseKeepAliveResponse(ID=request.ID, TTL=ttl_s).SerializeToString()

    async def _serve_time_to_live(self, payload: bytes) -> bytes:
        request = rpc_pb2.LeaseTimeToLiveRequest.FromString(payload)
        await self._require_leadership()
        response = rpc_pb2.LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        remaining = self._lessor.remaining_s(request.ID, self._now_s())
        if remaining is None:
            return response.SerializeToString()
        response.TTL = int(remaining[0])
        response.grantedTTL = remaining[1]
        return response.SerializeToString()

    async def _attached_keys(self, lease: int) -> list[bytes]:
        return await self._replica.read_committed(partial(leases.keys_of_lease, lease=lease))

    async def _require_leadership(self) -> None:
        """Confirm leadership and wait until all leases are loaded. Raises NotLeader."""
        if not self._replica.is_leader:
            raise errors.NotLeader
        await self._replica.read_barrier()
        await self._expirer.wait_until_loaded()


class LeaseTtlMetrics:
    """A histogram of the TTLs of granted leases.

    The TTLs come from the list of lease changes in each log entry's metadata. An entry with very
    many lease changes has no such list, so its grants are not counted.
    """

    def __init__(self, machine: EtcdStateMachine) -> None:
        self.ttl_s = Histogram(_TTL_BUCKETS_S)
        machine.subscribe_leases(self._on_lease_changes)

    def _on_lease_changes(self, changes: Sequence[tuple[int, int]] | None) -> None:
        for _, ttl_s in changes or ():
            if ttl_s >= 0:
                self.ttl_s.observe(ttl_s)
