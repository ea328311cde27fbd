"""The configuration of webhooks, and the supervision of their deliveries on the leader."""

from __future__ import annotations

import asyncio
import base64
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgpack

from dqlite_py import errors
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.state import ANONYMOUS_CALLER, Caller
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind, TableUpdate
from dqlite_py.lib.seams import Clock, Random
from dqlite_py.pb import webhook_pb2 as pb
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.replica import Replica
from dqlite_py.sql.engine.change_log import retained_position_range
from dqlite_py.sql.service.access import unpack_caller
from dqlite_py.sql.service.admission import SqlAdmission, tenant_of
from dqlite_py.sql.service.feed import NothingKept
from dqlite_py.sql.webhooks import table
from dqlite_py.sql.webhooks.delivery import Delivery
from dqlite_py.sql.webhooks.messages import SECRET_PREFIX, ChangesUnavailable, JsonEncoder, format_sequence
from dqlite_py.sql.webhooks.refusals import WebhookNotFound
from dqlite_py.sql.webhooks.table import Progress, State, Target, Webhook
from dqlite_py.sql.webhooks.validation import validate_settings

log = logging.getLogger(__name__)

SAVE_INTERVAL_S: Final = 1.0  # for acknowledgements and errors that no new request has stored
ROTATION_S: Final = 24 * 3600.0  # for which a replaced secret signs requests too
_CHANGE_CALL: Final = "webhook.change"
_CHANGE_TIMEOUT_S: Final = 7.0
_SECRET_BYTES: Final = 32
_ROW_BYTES: Final = 300  # an estimate, for the limits of write batches
_REQUEST_TYPES: Final[dict[str, Any]] = {
    kind.__name__: kind for kind in (pb.SetWebhookRequest, pb.ResetWebhookRequest, pb.RemoveWebhookRequest)
}
_RESTORED_ERROR: Final = str(ChangesUnavailable(reason="the cluster was restored or reset, and may be a copy"))


class WebhookService:
    """Serves the calls that configure webhooks, and runs their deliveries while this member leads.

    Changes are forwarded to the leader, which checks the caller's role just before it writes. They
    raise an AuthRefusal, InvalidWebhook, WebhookNotFound, DatabaseNotFound, NothingKept if the change
    log is off, or a replication error.
    """

    def __init__(
        self,
        replica: Replica,
        auth_cache: AuthCache,
        clock: Clock,
        random: Random,
        encode: JsonEncoder,
        admission: SqlAdmission,
    ) -> None:
        self._replica = replica
        self._auth_cache = auth_cache
        self._clock = clock
        self._random = random
        self._encode = encode
        self._admission = admission
        self._cluster = f"{replica.cluster_id:x}"
        self._running: dict[str, tuple[Delivery, asyncio.Task[None]]] = {}
        self._lock = asyncio.Lock()  # no delivery starts from a row that is being changed
        self._wakeup = asyncio.Event()
        self._is_used = False  # whether webhooks may exist; until then nothing polls the table
        replica.register_call(_CHANGE_CALL, self._serve_change)
        replica.add_leadership_listener(self)

    # --- calls ------------------------------------------------------------------------------------
    async def set_webhook(self, request: pb.SetWebhookRequest, caller: Caller | None) -> pb.SetWebhookResponse:
        """Create a webhook at the newest change, or give an existing one new settings."""
        validate_settings(request)
        return pb.SetWebhookResponse(secret=await self._forward(request, caller))

    async def reset_webhook(self, request: pb.ResetWebhookRequest, caller: Caller | None) -> pb.ResetWebhookResponse:
        """Start a new epoch of a webhook at the newest change."""
        await self._forward(request, caller)
        return pb.ResetWebhookResponse()

    async def remove_webhook(self, request: pb.RemoveWebhookRequest, caller: Caller | None) -> pb.RemoveWebhookResponse:
        """Delete a webhook, and cancel its running request."""
        await self._forward(request, caller)
        return pb.RemoveWebhookResponse()

    async def list_webhooks(self, _request: pb.ListWebhooksRequest, caller: Caller | None) -> pb.ListWebhooksResponse:
        """Return the status of all webhooks. The list is linearizable, but their progress is not."""
        await self._replica.read_barrier()
        (await self._auth_cache.committed_state()).require_root(caller)
        stored = await self._replica.read_committed(table.load)
        return pb.ListWebhooksResponse(webhooks=map(self._status, stored.values()))

    def local_statuses(self) -> list[pb.WebhookStatus]:
        """Return the status of all webhooks, without a quorum and without waiting.

        Raises NoLeader or ReadInterrupted while the primary database cannot be read.
        """
        return list(map(self._status, self._replica.read_inline(table.load).values()))

    def _status(self, stored: Webhook) -> pb.WebhookStatus:
        progress = self._live(stored).progress
        if stored.cluster != self._cluster:
            progress = progress._replace(state=State.STOPPED, error=_RESTORED_ERROR)
        sequence = format_sequence(stored.epoch, progress.position, progress.span.first_change)
        return pb.WebhookStatus(
            database=stored.database,
            url=stored.target.url,
            state=progress.state,
            error=progress.error,
            lag_s=progress.pending_since_s and max(0.0, self._clock.wall_s() - progress.pending_since_s),
            sequence=sequence if progress.has_sent_reset else "",
        )

    def _live(self, stored: Webhook) -> Webhook:
        """Return a stored webhook with the progress of its delivery on this member, if there is one."""
        running = self._running.get(stored.database)
        return running[0].webhook if running and running[0].webhook.epoch == stored.epoch else stored

    async def _forward(self, request: Any, caller: Caller | None) -> str:
        payload = msgpack.packb([caller, type(request).__name__, request.SerializeToString()])
        return (await self._replica.call_leader(_CHANGE_CALL, payload, _CHANGE_TIMEOUT_S)).decode()

    # --- changes, on the leader -------------------------------------------------------------------
    async def _serve_change(self, payload: bytes) -> bytes:
        """Change one webhook, and return its secret if the request sets it."""
        packed_caller, kind, message = msgpack.unpackb(payload)
        request = _REQUEST_TYPES[kind].FromString(message)
        async with self._lock:
            if not self._replica.is_leader:
                raise errors.NotLeader
            await self._replica.read_barrier()
            update, secret = await self._plan_change(request)
            self._stop_delivery(request.database)  # so that no write of its progress follows this one
            try:
                # A command without a caller would count as the member's own maintenance.
                await self._write(update, len(message), unpack_caller(packed_caller) or ANONYMOUS_CALLER)
            finally:  # the change may also take effect after an error
                self._is_used = True
                self._wakeup.set()
        return secret.encode()

    async def _plan_change(self, request: Any) -> tuple[Callable[[SqlConnection], None], str]:
        """Return the update of the table that a request needs, and the secret for its response."""
        name = request.database
        if isinstance(request, pb.RemoveWebhookRequest):
            return partial(table.remove, database=name), ""
        existing = (await self._replica.read_committed(table.load)).get(name)
        if isinstance(request, pb.ResetWebhookRequest):
            if existing is None:
                raise WebhookNotFound
            return await self._plan_epoch(name, existing.target), ""
        if existing is None:
            secret = request.secret or self._new_secret()
            return await self._plan_epoch(name, Target(request.url, secret, request.ca_pem)), secret
        target = existing.target._replace(url=request.url, ca_pem=request.ca_pem)
        if request.secret and request.secret != target.secret:
            until_s = self._clock.wall_s() + ROTATION_S
            target = target._replace(secret=request.secret, old_secret=target.secret, old_secret_until_s=until_s)
        return partial(table.set_target, database=name, target=target), target.secret

    async def _plan_epoch(self, name: str, target: Target) -> Callable[[SqlConnection], None]:
        retained, _ = await self._replica.databases.read(name, retained_position_range)
        if retained is None:
            raise NothingKept
        now_s = self._clock.wall_s()
        webhook = Webhook(name, self._cluster, int(1000 * now_s), target, Progress(retained[1], pending_since_s=now_s))
        return partial(table.start_epoch, webhook=webhook)

    def _new_secret(self) -> str:
        return SECRET_PREFIX + base64.b64encode(self._random.randbytes(_SECRET_BYTES)).decode()

    async def _write(self, update: Callable[[SqlConnection], None], size_bytes: int, caller: Caller | None) -> None:
        request = TableUpdate(update, size_bytes)
        await self._replica.write(KvCommand(KvCommandKind.WEBHOOK_UPDATE, request, caller=caller))

    async def _save_progress(self, *webhooks: Webhook) -> None:
        await self._write(partial(table.save_progress, webhooks=webhooks), _ROW_BYTES * len(webhooks), None)

    # --- deliveries, on the leader ----------------------------------------------------------------
    def leadership_started(self, term: int) -> None:  # noqa: ARG002 (the contract's shape)
        """Start the deliveries from their stored positions."""
        self._wakeup.set()

    def leadership_stopped(self) -> None:
        """Cancel all deliveries, which closes their connections."""
        for name in list(self._running):
            self._stop_delivery(name)

    async def run(self) -> None:
        """Run the deliveries and store their progress whenever this member leads, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._wakeup.wait()
                while self._replica.is_leader:
                    self._wakeup.clear()
                    is_current = await self._try_supervise(tasks)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(SAVE_INTERVAL_S if self._is_used or not is_current else None):
                            await self._wakeup.wait()
                self._wakeup.clear()

    async def _try_supervise(self, tasks: asyncio.TaskGroup) -> bool:
        """Make the deliveries match the table and store their progress. Return False after a failure."""
        try:
            async with self._lock:
                term, stored = self._replica.term, await self._replica.read_committed(table.load)
                if not self._replica.is_leader or self._replica.term != term:
                    return False
                self._is_used |= bool(stored)
                self._match_deliveries(stored, tasks)
            changed = [live for webhook in stored.values() if (live := self._live(webhook)) != webhook]
            if changed:
                await self._save_progress(*changed)
        except errors.Fatal:
            raise
        except errors.DqliteError as error:
            log.info("cannot load or store the positions of webhooks; will retry", extra={"reason": str(error)})
            return False
        return True

    def _match_deliveries(self, stored: dict[str, Webhook], tasks: asyncio.TaskGroup) -> None:
        wanted = {name: webhook for name, webhook in stored.items() if webhook.cluster == self._cluster}
        # A delivery that is stopped now may have stored a request after ``stored`` was read.
        idle = [webhook for name, webhook in wanted.items() if name not in self._running]
        for name, (delivery, _) in list(self._running.items()):
            webhook = wanted.get(name)
            if webhook is None or (webhook.epoch, webhook.target) != (delivery.webhook.epoch, delivery.webhook.target):
                self._stop_delivery(name)
        for webhook in idle:
            memory = self._admission.result_memory_counter(tenant_of(None, webhook.database))
            delivery = Delivery(
                webhook, self._replica, self._clock, self._random, self._encode, memory, self._save_progress
            )
            self._running[webhook.database] = delivery, tasks.create_task(delivery.run())

    def _stop_delivery(self, name: str) -> None:
        if running := self._running.pop(name, None):
            running[1].cancel()
