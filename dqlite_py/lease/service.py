"""etcd's Lease service, which runs on every member, and lease expiry, which runs on the leader.

The leases, their TTLs and their keys are in replicated tables; see ``kv.leases``. Only the leader
knows the deadlines, in its ``Lessor``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial

from dqlite_py import errors
from dqlite_py.auth.state import Caller
from dqlite_py.kv import leases, permissions
from dqlite_py.kv.commands import Command, Kind
from dqlite_py.kv.machine import EtcdMachine, LeaseChanges
from dqlite_py.kv.quota import LEASE_BYTES, Quota
from dqlite_py.lease.lessor import Lessor, Renewal
from dqlite_py.lease.renewals import ALONE, Renewals, decode, encode
from dqlite_py.loop.askers import checking
from dqlite_py.metrics.durations import Histogram
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort, Session
from dqlite_py.seams import Random, until_next

MAX_TTL_S = 9_000_000_000  # etcd behaviour
SCAN_S = 0.5
LATE_S = 0.1  # a timer that fires later than this means that the process was stalled
MOST_AT_ONCE = 500
REVOKES_IN_FLIGHT = 16
_RELOAD_PAUSE_S = 0.1
_ID_LIMIT = 1 << 63
_TTL_S = tuple(float(2**power) for power in range(24))  # etcd's histogram buckets
_KEEP_ALIVE = "lease.keep_alive"
_RENEW = "lease.renew"
_TIME_TO_LIVE = "lease.time_to_live"
_RETRY_PAUSE_S = 0.05
_LEADERLESS = (
    errors.NoLeader,
    errors.NotLeader,
    errors.LeaderChanged,
    errors.PeerUnreachable,
    errors.ConnectionLost,
)

logger = logging.getLogger(__name__)


class LeaseTables:
    """Reads the replicated lease tables, submits changes to them, and authorizes lease requests."""

    def __init__(
        self, replica: ReplicaPort, machine: EtcdMachine, quota: Quota | None = None
    ) -> None:
        self.machine = machine
        self._replica = replica
        self._quota = quota or Quota(replica, machine, -1)

    def load(self, session: Session) -> list[tuple[int, int]]:
        """Return all leases as (id, ttl_s), ordered by id."""
        return leases.load(session) if self.machine.has_schema else []

    async def grant(
        self, request: rpc_pb2.LeaseGrantRequest, caller: Caller | None = None
    ) -> rpc_pb2.LeaseGrantResponse:
        """Grant a lease with the id and TTL in the request. Raises LeaseExists or NoSpace."""
        if not self._quota.fits(LEASE_BYTES):
            await self._quota.refuse()
        command = Command(Kind.LEASE_GRANT, request, caller=caller)
        response: rpc_pb2.LeaseGrantResponse = await self._replica.write(command)
        return response

    async def revoke(
        self, request: rpc_pb2.LeaseRevokeRequest, caller: Caller | None = None
    ) -> rpc_pb2.LeaseRevokeResponse:
        """Revoke a lease and delete its keys; raises LeaseNotFound."""
        command = Command(Kind.LEASE_REVOKE, request, caller=caller)
        response: rpc_pb2.LeaseRevokeResponse = await self._replica.write(command)
        return response

    async def permit_renewal(self, lease: int, caller: Caller | None) -> None:
        """Raise an AuthRefusal unless the caller may write all keys attached to a lease."""
        book = self.machine.auth
        state = await book.known()
        if state.is_root(caller):
            return
        state.require_user(caller)
        with checking():
            keys = await self._replica.read_gated(lambda session: leases.keys(session, lease))
        permissions.check_lease_write(state, caller, keys)

    async def permit_sight(self, keys: Sequence[bytes], caller: Caller | None) -> None:
        """Raise an AuthRefusal unless the caller may read ``keys``, which the leader returned."""
        book = self.machine.auth
        if book.is_off and not keys:
            return
        await self._replica.barrier()  # the leader may have newer users and roles than this member
        state = await book.known()
        state.require_user(caller)
        permissions.check_lease_read(state, caller, keys)

    async def permit_list(self, caller: Caller | None) -> None:
        """Raise an AuthRefusal unless the caller may read the keys attached to every lease."""
        state = await self.machine.auth.known()
        if state.is_root(caller):
            return
        state.require_user(caller)

        def check(session: Session) -> None:
            permissions.check_lease_read(state, caller, leases.attached_keys(session))

        with checking():
            await self._replica.read_gated(check)

    async def expire(self, lease: int, guard: Callable[[], bool]) -> None:
        """Revoke an expired lease, provided that ``guard()`` is still true when the command
        executes.

        ``guard`` runs on the writer thread. If this member is no longer the leader, LeaderChanged
        is raised and nothing is forwarded. The keys are deleted in one revision (etcd behaviour)
        unless they do not fit in one log entry. They are then deleted in parts, because otherwise
        the expiry would be retried forever and block other writes.
        """
        request = rpc_pb2.LeaseRevokeRequest(ID=lease)
        revocation = Command(Kind.LEASE_EXPIRE, request, guard)
        try:
            await self._replica.write(revocation)
        except errors.RequestTooLarge:
            left = partial(leases.has_keys, lease=lease)
            while guard() and await self._replica.read_gated(left):
                await self._replica.write(Command(Kind.LEASE_EXPIRE_PART, request, guard))
            await self._replica.write(revocation)


class Expiry:
    """The leader's task that keeps the lessor up to date and revokes expired leases.

    The lessor holds deadlines only between ``leadership_started`` and ``leadership_stopped``. It
    learns of a lease when the grant is applied, never earlier.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        tables: LeaseTables,
        lessor: Lessor,
        now_s: Callable[[], float],
    ) -> None:
        self._replica = replica
        self._tables = tables
        self._lessor = lessor
        self._now_s = now_s
        self._leading_term: int | None = None
        self._spell = 0  # incremented on each start, which can happen twice within one Raft term
        # Changes applied while the table is being loaded.
        self._missed: list[tuple[int, int]] | None = None
        self._promoted = False
        self._load_wanted = asyncio.Event()
        self._known = asyncio.Event()  # set when all leases are loaded, or leadership is lost
        self._looks_s = now_s()  # when the next stall check is due
        self._revokes: asyncio.Queue[int] = asyncio.Queue(maxsize=MOST_AT_ONCE)
        self._waiting: dict[int, list[asyncio.Future[None]]] = {}
        self.expired = 0  # leases that this member has expired since the process started
        tables.machine.subscribe_leases(self._changed)
        replica.add_leadership_listener(self)

    # --- leadership listener -------------------------------------------------------------------
    def leadership_started(self, term: int) -> None:
        """Start loading all leases into the lessor. Renewals wait until that is done."""
        self._lessor.demote()
        self._lessor.grace_s = self._replica.election_timeout_s
        self._leading_term = term
        self._spell += 1
        self._promoted = False
        self._known.clear()
        self._load_wanted.set()

    def leadership_stopped(self) -> None:
        """Drop all deadlines, and fail the calls that wait for a revocation with LeaderChanged."""
        self._leading_term = None
        self._promoted = False
        self._lessor.demote()
        self._known.set()
        for waiting in self._waiting.values():
            for waiter in waiting:
                if not waiter.done():
                    waiter.set_exception(errors.LeaderChanged())
        self._waiting.clear()

    # --- used by the service -------------------------------------------------------------------
    async def loaded(self) -> None:
        """Wait until the lessor has loaded all leases. Raises NotLeader if leadership is lost."""
        await self._known.wait()
        if self._leading_term is None:
            raise errors.NotLeader

    async def revoked(self, lease: int) -> None:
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
            group.create_task(self._keep_loading())
            group.create_task(self._keep_time())
            group.create_task(self._keep_scanning())
            for _ in range(REVOKES_IN_FLIGHT):
                group.create_task(self._keep_revoking())

    # --- committed changes ---------------------------------------------------------------------
    def _changed(self, changes: LeaseChanges) -> None:
        if self._leading_term is None:
            return
        if changes is None:
            self._load_wanted.set()
            return
        if self._missed is not None:
            self._missed.extend(changes)
        if self._promoted:
            self._apply(changes)

    def _apply(self, changes: Sequence[tuple[int, int]]) -> None:
        now_s = self._now_s()
        for lease, ttl_s in changes:
            if ttl_s < 0:
                self._lessor.revoked(lease)
                self._release(lease)
            else:
                self._lessor.granted(lease, ttl_s, now_s)

    def _release(self, lease: int) -> None:
        for waiter in self._waiting.pop(lease, ()):
            if not waiter.done():
                waiter.set_result(None)

    # --- tasks ---------------------------------------------------------------------------------
    async def _keep_loading(self) -> None:
        while True:
            await self._load_wanted.wait()
            self._load_wanted.clear()
            if self._leading_term is None:
                continue
            try:
                await self._load(self._spell)
            except errors.DqliteError as failure:
                if isinstance(failure, errors.Fatal):
                    raise
                logger.info("leases can not be read yet: %s", failure)
                self._load_wanted.set()
                await asyncio.sleep(_RELOAD_PAUSE_S)

    async def _load(self, spell: int) -> None:
        # A change applied during the read may or may not be in its result. Applying it twice is
        # harmless.
        self._missed = []
        try:
            leases = await self._replica.read_gated(self._tables.load)
            if self._leading_term is None or self._spell != spell:
                self._load_wanted.set()
                return
            if self._promoted:
                self._lessor.reconcile(leases, self._now_s())
                known = {lease for lease, _ in leases}
                for lease in [lease for lease in self._waiting if lease not in known]:
                    self._release(lease)
            else:
                self._lessor.promote(leases, self._now_s())
            self._apply(self._missed)
            self._promoted = True
            self._known.set()
        finally:
            self._missed = None

    async def _keep_time(self) -> None:
        # A separate task, because the scan can block for long and would miss a stall in that time.
        while True:
            wait_s = until_next(self._now_s(), SCAN_S)
            self._looks_s = self._now_s() + wait_s
            await asyncio.sleep(wait_s)
            self._excuse()

    def _excuse(self) -> None:
        """If the process has just been stalled, extend all deadlines by the length of the stall."""
        late_s = self._now_s() - self._looks_s
        if late_s > LATE_S:
            self._lessor.postpone(late_s)
            self._looks_s += late_s

    async def _keep_scanning(self) -> None:
        while True:
            await asyncio.sleep(until_next(self._now_s(), SCAN_S))
            if not self._promoted:
                continue
            self._excuse()  # also here, because this task may wake before the stall check
            # Fixed for the whole scan: leases that expire during it can still be renewed.
            now_s = self._now_s()
            while due := self._lessor.due(now_s, MOST_AT_ONCE):
                if not await self._still_leads(due):
                    break
                for lease in due:
                    await self._revokes.put(lease)

    async def _still_leads(self, due: list[int]) -> bool:
        # A leader that was stalled may see leases as expired that a new leader has renewed since.
        try:
            await self._replica.barrier()
        except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
            logger.info("%d expired leases wait for a leader: %s", len(due), failure)
            for lease in due:
                self._lessor.revoke_failed(lease, self._now_s())
            return False
        return True

    async def _keep_revoking(self) -> None:
        while True:
            lease = await self._revokes.get()
            if not self._lessor.is_queued(lease):
                continue
            # The command may stay queued through an election that this member wins again. By then
            # another leader may have renewed the lease, and the lessor has been reset. A client may
            # also have revoked the lease and granted a new one with the same id.
            is_over = partial(self._lessor.is_queued, lease)
            try:
                await self._tables.expire(lease, is_over)
                self.expired += 1
            except errors.LeaseNotFound:
                # Otherwise a new lease has been granted with this id.
                if self._lessor.is_queued(lease):
                    self._lessor.revoked(lease)
                    self._release(lease)
            except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
                logger.info("revoking lease %x failed, will be repeated: %s", lease, failure)
                self._lessor.revoke_failed(lease, self._now_s())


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
        tables: LeaseTables,
        random: Random,
        now_s: Callable[[], float],
        *,
        election_timeout_s: float,
    ) -> None:
        """``now_s`` returns monotonic time in seconds, and ``random`` generates lease ids."""
        self._replica = replica
        self._tables = tables
        self._random = random
        self._now_s = now_s
        # etcd behaviour: the minimum TTL is long enough for a lease to survive an election.
        self._min_ttl_s = -int(-1.5 * election_timeout_s // 1)
        self._timeout_s = 5.0 + 2 * election_timeout_s
        self._lessor = Lessor(grace_s=election_timeout_s)
        self._expiry = Expiry(replica, tables, self._lessor, now_s)
        self._renewals = Renewals(partial(self._ask_leader, _RENEW), self._renew_alone)
        self.renewed = 0  # renewals that this member has served as leader since the process started
        replica.register_call(_RENEW, self._serve_renewals)
        replica.register_call(_KEEP_ALIVE, self._serve_keep_alive)
        replica.register_call(_TIME_TO_LIVE, self._serve_time_to_live)

    @property
    def expired(self) -> int:
        """The number of leases that this member has expired as leader since the process started."""
        return self._expiry.expired

    @property
    def count(self) -> int:
        """The number of existing leases. Raises NotLeader on any member but the leader."""
        if not self._replica.is_leader:
            raise errors.NotLeader
        return len(self._lessor)

    async def run(self) -> None:
        """Forward renewals to the leader, and expire leases while this member is the leader."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._expiry.run())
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

        The header's revision is sampled before the renewal, so a successful response never has a
        revision later than the lease's revocation. For an expired lease the response waits until
        the revocation is applied. Raises RequestTimeout.
        """
        await self._tables.permit_renewal(request.ID, caller)
        revision = self._tables.machine.revision
        ttl_s = await asyncio.shield(self._renewals.renew(request.ID))
        header = rpc_pb2.ResponseHeader(revision=revision)
        return rpc_pb2.LeaseKeepAliveResponse(header=header, ID=request.ID, TTL=ttl_s)

    def renewal(self, lease: int) -> tuple[int, asyncio.Future[int]] | None:
        """Start a renewal like ``keep_alive``, but without needing a task for each lease.

        Returns the revision for the response header and a future for the TTL, which other callers
        may share. Returns None if authentication is on, because the caller must then be authorized
        by ``keep_alive``.
        """
        if not self._tables.machine.auth.is_off:
            return None
        return self._tables.machine.revision, self._renewals.renew(lease)

    async def _renew_alone(self, lease: int) -> int:
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease)
        answer = await self._ask_leader(_KEEP_ALIVE, request.SerializeToString())
        return int(rpc_pb2.LeaseKeepAliveResponse.FromString(answer).TTL)

    async def time_to_live(
        self, request: rpc_pb2.LeaseTimeToLiveRequest, caller: Caller | None = None
    ) -> rpc_pb2.LeaseTimeToLiveResponse:
        """Return a lease's remaining TTL in seconds, -1 if it is unknown. Raises RequestTimeout."""
        answer = await self._ask_leader(_TIME_TO_LIVE, request.SerializeToString())
        response = rpc_pb2.LeaseTimeToLiveResponse.FromString(answer)
        await self._tables.permit_sight(response.keys, caller)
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
        await self._tables.permit_list(caller)
        known = await self._replica.read_gated(self._tables.load)
        now_s = self._now_s()
        known.sort(key=lambda lease: self._lessor.remaining_s(lease[0], now_s) or (0.0, 0))
        response = rpc_pb2.LeaseLeasesResponse()
        response.header.revision = self._tables.machine.revision
        response.leases.extend([rpc_pb2.LeaseStatus(ID=lease) for lease, _ in known])
        return response

    async def _ask_leader(self, method: str, payload: bytes) -> bytes:
        """Send a peer call to the leader, retrying during a leader change; the calls are
        idempotent.
        """
        try:
            async with asyncio.timeout(self._timeout_s):
                while True:
                    try:
                        return await self._replica.call_leader(method, payload, self._timeout_s)
                    except _LEADERLESS:
                        await asyncio.sleep(_RETRY_PAUSE_S)
        except TimeoutError:
            raise errors.RequestTimeout from None

    async def _serve_renewals(self, payload: bytes) -> bytes:
        """Serve a batch of renewals on the leader. An expired lease gets ``RENEW_INDIVIDUALLY``."""
        asked = decode(payload)
        # Renew first, so that no lease expires while leadership is being confirmed.
        for lease in asked:
            self._lessor.renew(lease, self._now_s())
        await self._lead()
        now_s = self._now_s()
        renewed = [self._lessor.renew(lease, now_s) for lease in asked]
        self.renewed += sum(isinstance(one, int) for one in renewed)
        instead = {Renewal.UNKNOWN: 0, Renewal.EXPIRED: ALONE}
        return encode([one if isinstance(one, int) else instead[one] for one in renewed])

    async def _serve_keep_alive(self, payload: bytes) -> bytes:
        request = rpc_pb2.LeaseKeepAliveRequest.FromString(payload)
        await self._lead()
        renewed = self._lessor.renew(request.ID, self._now_s())
        self.renewed += isinstance(renewed, int)
        if renewed is Renewal.EXPIRED:
            await self._expiry.revoked(request.ID)
        ttl_s = renewed if isinstance(renewed, int) else 0
        return rpc_pb2.LeaseKeepAliveResponse(ID=request.ID, TTL=ttl_s).SerializeToString()

    async def _serve_time_to_live(self, payload: bytes) -> bytes:
        request = rpc_pb2.LeaseTimeToLiveRequest.FromString(payload)
        await self._lead()
        response = rpc_pb2.LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        found = self._lessor.remaining_s(request.ID, self._now_s())
        if found is None:
            return response.SerializeToString()
        response.TTL = int(found[0])
        response.grantedTTL = found[1]
        if request.keys:
            attached = await self._replica.read_gated(partial(leases.keys, lease=request.ID))
            response.keys.extend(attached)
        return response.SerializeToString()

    async def _lead(self) -> None:
        """Confirm leadership and wait until all leases are loaded. Raises NotLeader."""
        if not self._replica.is_leader:
            raise errors.NotLeader
        await self._replica.barrier()
        await self._expiry.loaded()


class LeaseTimes:
    """A histogram of the TTLs of granted leases. It may miss batches with very many grants."""

    def __init__(self, machine: EtcdMachine) -> None:
        self.ttl_s = Histogram(_TTL_S)
        machine.subscribe_leases(self._changed)

    def _changed(self, changes: Sequence[tuple[int, int]] | None) -> None:
        for _, ttl_s in changes or ():
            if ttl_s >= 0:
                self.ttl_s.observe(ttl_s)
