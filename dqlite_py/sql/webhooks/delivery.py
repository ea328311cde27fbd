"""The delivery loop of one webhook, which runs on the leader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from dqlite_py.errors import DatabaseNotFound, DqliteError, Fatal
from dqlite_py.lib.loop.tenants import Tenant, charged_to
from dqlite_py.lib.seams import Clock, Random
from dqlite_py.replica.replica import Replica
from dqlite_py.sql.service.admission import ResultMemory
from dqlite_py.sql.service.machine import SqlMachine
from dqlite_py.sql.webhooks.messages import Batch, ChangesUnavailable, JsonEncoder, read_batch, signed_headers
from dqlite_py.sql.webhooks.retries import MAX_RETRY_AFTER_S, RECOMMENDED_BYTES, SMALL_BYTES, SizeLimit, retry_time_s
from dqlite_py.sql.webhooks.sender import DeliveryFailed, HttpSender, RequestFailed
from dqlite_py.sql.webhooks.table import NEVER, Form, Span, State, Webhook

log = logging.getLogger(__name__)

MIN_BACKOFF_S: Final = 0.25
MAX_BACKOFF_S: Final = 60.0
BATCH_DELAY_S: Final = 0.02  # after catching up, so that frequent commits share requests
IDLE_POLL_S: Final = 2.0  # notices a dropped database, and closes an idle connection
STORE_TIMEOUT_S: Final = 3.0  # after which a request is sent although its span is not stored
_GONE_REMEDY: Final = "Run `dqlite-py webhook set DATABASE URL` to resume the webhook, or remove it"
_LARGE_CHANGE_REMEDY: Final = "Check the receiver; the next change has {size_bytes} bytes, which may exceed its limit"


class Delivery:
    """Sends the changes of one database to its receiver, one request at a time.

    ``webhook.progress`` is the live progress. It advances only when the receiver has acknowledged
    a request. ``store`` writes it before each new request, and the owner of this object does so
    periodically.
    """

    def __init__(
        self,
        webhook: Webhook,
        replica: Replica,
        clock: Clock,
        random: Random,
        encode: JsonEncoder,
        memory: ResultMemory,
        store: Callable[[Webhook], Awaitable[None]],
    ) -> None:
        self.webhook = webhook
        self._replica = replica
        self._clock = clock
        self._random = random
        self._encode = encode
        self._memory = memory  # of the request in flight
        self._sender = HttpSender(webhook.target.url, webhook.target.ca_pem)
        self._store = store
        self._stored_id = ""  # of the last request whose span is known to be stored
        self._limit = SizeLimit()
        self._backoff_s = MIN_BACKOFF_S

    async def run(self) -> None:
        """Deliver changes until cancelled or the receiver is gone, and retry with backoff. Raises only Fatal."""
        delay_s = 0.0
        with closing(self._sender):
            while (retry_at_s := self.webhook.progress.retry_at_s) != NEVER:
                await asyncio.sleep(max(delay_s, min(retry_at_s - self._clock.wall_s(), MAX_RETRY_AFTER_S)))
                try:
                    await self._deliver_or_wait()
                except Fatal:
                    raise
                except Exception as error:  # a user's database must not be able to stop the server
                    self._record_failure(error)
                    self._sender.close()
                    delay_s = self._backoff_s * (1 + self._random.random()) / 2
                    self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)
                else:
                    delay_s, self._backoff_s = 0.0, MIN_BACKOFF_S

    async def _deliver_or_wait(self) -> None:
        # A deposed leader fails here, so it sends at most the one request that is past this point.
        await self._replica.read_barrier()
        seen_index = self._replica.databases.last_write_index(self.webhook.database)
        try:
            is_up_to_date = await self._deliver_next()
        finally:
            self._memory.release_all()
        if is_up_to_date:
            await asyncio.sleep(BATCH_DELAY_S)
            await self._wait_for_write(seen_index)

    async def _deliver_next(self) -> bool:
        """Send the next request, if there is one. Return whether nothing else was waiting."""
        read_s = self._clock.wall_s()
        batch = await self._memory.hold(self._read, lambda read: 0 if read is None else len(read.body))
        if batch is not None:
            self._update(pending_since_s=self.webhook.progress.pending_since_s or read_s, span=batch.span)
            await self._store_span(batch)
            await self._send(batch)
            self._update(position=batch.next_position, span=batch.next_span, has_sent_reset=True)
        if batch is None or batch.is_newest:
            self._update(pending_since_s=0.0)
        if self.webhook.progress.state != State.OK:
            log.info("webhook delivery resumed", extra={"database": self.webhook.database})
        self._update(state=State.OK, error="", retry_at_s=0.0)
        return batch is None or batch.is_newest

    async def _store_span(self, batch: Batch) -> None:
        """Replicate the extent of a request, so that the next leader repeats it with the same id."""
        if batch.message_id == self._stored_id:
            return
        try:
            async with asyncio.timeout(STORE_TIMEOUT_S):
                await self._store(self.webhook)
        except Fatal:
            raise
        except (DqliteError, TimeoutError):
            # A leader with full disks continues, and the periodic save logs the error. A deposed one fails here.
            await self._replica.read_barrier()
        else:
            self._stored_id = batch.message_id

    async def _send(self, batch: Batch) -> None:
        """Post a request. If it fails, adapt the next attempt to the response, and raise DeliveryFailed."""
        size_bytes = len(batch.body)
        try:
            await self._sender.post(signed_headers(batch, self.webhook.target, self._clock.wall_s()), batch.body)
        except RequestFailed as failure:
            if failure.status == HTTPStatus.GONE:
                self._update(retry_at_s=NEVER)
                raise DeliveryFailed(state=State.STOPPED, reason=f"{failure.reason}. {_GONE_REMEDY}") from None
            self._update(retry_at_s=retry_time_s(failure.retry_after, self._clock.wall_s()))
            if self._limit.record_failure(size_bytes, failure.status):
                if self._shrink(batch, failure.status):
                    self._backoff_s = MIN_BACKOFF_S
                elif size_bytes > RECOMMENDED_BYTES:
                    remedy = _LARGE_CHANGE_REMEDY.format(size_bytes=size_bytes)
                    raise DeliveryFailed(state=failure.state, reason=f"{failure.reason}. {remedy}") from None
            raise
        self._limit.record_success(size_bytes, has_backlog=not batch.is_newest)

    def _shrink(self, batch: Batch, status: int) -> bool:
        """Replace a request that appears to be too large by a smaller one. Return False if there is none."""
        size_bytes = len(batch.body)
        if batch.is_divisible:
            self._limit.lower(size_bytes)
            self._update(span=batch.span._replace(event_count=0))
            return True
        # Only status 413 justifies withholding a row. Any other failure may be an outage.
        if status != HTTPStatus.REQUEST_ENTITY_TOO_LARGE or size_bytes <= SMALL_BYTES or batch.span.form == Form.REREAD:
            return False
        fields = {"database": self.webhook.database, "size_bytes": size_bytes}
        log.warning("a change is too large for the webhook's receiver; sending a reread instead", extra=fields)
        self._update(span=Span(Form.REREAD, batch.span.first_change, 1))
        return True

    def _update(self, **fields: Any) -> None:
        self.webhook = self.webhook._replace(progress=self.webhook.progress._replace(**fields))

    async def _read(self) -> Batch | None:
        name = self.webhook.database
        query = partial(read_batch, webhook=self.webhook, max_bytes=self._limit.max_bytes, encode=self._encode)
        try:
            with charged_to(Tenant("", name)):
                return (await self._replica.databases.read(name, query))[0]
        except DatabaseNotFound:
            raise ChangesUnavailable(reason="the database was dropped; remove the webhook or create it again") from None

    async def _wait_for_write(self, seen_index: int) -> None:
        databases, name = self._replica.databases, self.webhook.database
        while databases.last_write_index(name) == seen_index:
            machine = databases.state_machine(name)
            assert isinstance(machine, SqlMachine)
            applied, _ = await asyncio.wait([machine.next_apply_future()], timeout=IDLE_POLL_S)
            if not applied:
                self._sender.close()

    def _record_failure(self, error: Exception) -> None:
        """Put the error into the progress, and log it unless it repeats the previous one."""
        is_expected = isinstance(error, DqliteError)
        state: str = State.STOPPED if isinstance(error, ChangesUnavailable) else State.SERVER
        text = str(error) if is_expected else f"cannot read the change log: {type(error).__name__}"
        if isinstance(error, DeliveryFailed):
            state, text = error.state, error.reason
        progress = self.webhook.progress
        if text != progress.error:
            fields = {"database": self.webhook.database, "reason": text}
            log.warning("webhook delivery failed", extra=fields, exc_info=None if is_expected else error)
        self._update(state=state, error=text, pending_since_s=progress.pending_since_s or self._clock.wall_s())
