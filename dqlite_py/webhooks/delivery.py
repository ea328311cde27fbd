"""The delivery loop of one webhook, which runs on the leader."""

from __future__ import annotations

import asyncio
import logging
from contextlib import closing
from functools import partial
from typing import Final

from dqlite_py.errors import DatabaseNotFound, DqliteError, Fatal
from dqlite_py.loop.tenants import Tenant, charged_to
from dqlite_py.replica.replica import Replica
from dqlite_py.seams import Clock, Random
from dqlite_py.sql.admission import ResultMemory
from dqlite_py.sql.machine import SqlMachine
from dqlite_py.webhooks.messages import Batch, ChangesUnavailable, JsonEncoder, read_batch, signed_headers
from dqlite_py.webhooks.sender import DeliveryFailed, HttpSender
from dqlite_py.webhooks.table import State, Webhook

log = logging.getLogger(__name__)

MIN_BACKOFF_S: Final = 0.25
MAX_BACKOFF_S: Final = 60.0
BATCH_DELAY_S: Final = 0.02  # after catching up, so that frequent commits share requests
IDLE_POLL_S: Final = 2.0  # notices a dropped database, and closes an idle connection


class Delivery:
    """Sends the changes of one database to its receiver, one request at a time.

    ``webhook.progress`` is the live progress. It advances only when the receiver has acknowledged
    a request, and the owner of this object stores it.
    """

    def __init__(
        self,
        webhook: Webhook,
        replica: Replica,
        clock: Clock,
        random: Random,
        encode: JsonEncoder,
        memory: ResultMemory,
    ) -> None:
        self.webhook = webhook
        self._replica = replica
        self._clock = clock
        self._random = random
        self._encode = encode
        self._memory = memory  # of the request in flight
        self._sender = HttpSender(webhook.target.url, webhook.target.ca_pem)
        self._retry_until: int | None = None  # the last position of an unacknowledged request

    async def run(self) -> None:
        """Deliver changes until cancelled, and retry every failure with backoff. Raises only Fatal."""
        backoff_s = MIN_BACKOFF_S
        with closing(self._sender):
            while True:
                try:
                    await self._deliver_or_wait()
                except Fatal:
                    raise
                except Exception as error:  # a user's database must not be able to stop the server
                    self._record_failure(error)
                else:
                    backoff_s = MIN_BACKOFF_S
                    continue
                self._sender.close()
                await asyncio.sleep(backoff_s * (1 + self._random.random()) / 2)
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)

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
        progress = self.webhook.progress
        if batch is not None:
            progress = progress._replace(pending_since_s=progress.pending_since_s or read_s)
            self.webhook, self._retry_until = self.webhook._replace(progress=progress), batch.last_position
            await self._sender.post(signed_headers(batch, self.webhook.target.secret, self._clock.wall_s()), batch.body)
            progress, self._retry_until = progress._replace(position=batch.last_position, has_sent_reset=True), None
        if batch is None or batch.is_newest:
            progress = progress._replace(pending_since_s=0.0)
        if progress.state != State.OK:
            log.info("webhook delivery resumed", extra={"database": self.webhook.database})
        self.webhook = self.webhook._replace(progress=progress._replace(state=State.OK, error=""))
        return batch is None or batch.is_newest

    async def _read(self) -> Batch | None:
        name = self.webhook.database
        query = partial(read_batch, webhook=self.webhook, until=self._retry_until, encode=self._encode)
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
        since_s = progress.pending_since_s or self._clock.wall_s()
        self.webhook = self.webhook._replace(
            progress=progress._replace(state=state, error=text, pending_since_s=since_s)
        )
