"""Pins, which keep compaction from deleting rows that a large range response still has to send.

A compaction refuses new reads below its revision immediately, but deletes the rows only later, so a
response in progress can continue until then. The member that sends the response registers a pin for
its revision with the leader, and renews the pin periodically. Before the leader deletes rows, it
waits a limited time for the pins to be released.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import struct
from contextlib import suppress

from dqlite_py import errors
from dqlite_py.replica.contract import ReplicaPort

PIN_PEER_CALL = "kv.list"
PIN_RENEWAL_INTERVAL_S = 2.0
PIN_TTL_S = 6.0  # a pin expires if it is not renewed within this time
MAX_PINS = 1000
_CALL_TIMEOUT_S = 1.0
_PIN_MESSAGE = struct.Struct(">QQQ?")  # revision, member id, pin id, whether the pin is released
_pin_ids = itertools.count(1)

logger = logging.getLogger(__name__)


class RevisionPinRegistry:
    """The leader's record of the revisions that large range responses are still reading.

    Each such response registers a *pin* on its revision. Compaction waits a limited time for the
    pins to be released before it deletes rows. Use this class only on the event loop.
    """

    def __init__(self) -> None:
        # (member id, pin id) -> (revision, expiry time).
        self._pins: dict[tuple[int, int], tuple[int, float]] = {}
        self._released = asyncio.Event()

    async def handle_pin_call(self, payload: bytes) -> bytes:
        """Handle a member's request to add, renew or release a pin on a revision.

        A pin asks compaction not to delete that revision's rows yet, because a range response is
        still reading them. It expires after ``PIN_TTL_S`` unless it is renewed. New pins are
        ignored if there are already ``MAX_PINS``.
        """
        revision, member, number, has_ended = _PIN_MESSAGE.unpack(payload)
        if has_ended:
            self._pins.pop((member, number), None)
            self._released.set()
        elif (member, number) in self._pins or len(self._pins) < MAX_PINS:
            ends_s = asyncio.get_running_loop().time() + PIN_TTL_S
            self._pins[member, number] = revision, ends_s
        return b""

    async def wait_for_release(self, revision: int, timeout_s: float) -> None:
        """Wait until no range response in progress reads a revision below ``revision``.

        Returns after ``timeout_s`` at the latest.
        """
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + timeout_s
        while (wait_s := min(self._latest_expiry_s(revision), deadline_s) - now_s()) > 0:
            self._released.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._released.wait()

    def _latest_expiry_s(self, revision: int) -> float:
        """Return the time until which compaction at ``revision`` should wait for range responses.

        Each response in progress holds a pin on its revision, which expires unless it is renewed.
        The result is the latest expiry of a pin below ``revision``, or 0 if there is none. Expired
        pins are dropped.
        """
        now_s = asyncio.get_running_loop().time()
        self._pins = {one: told for one, told in self._pins.items() if told[1] > now_s}
        return max((ends_s for of, ends_s in self._pins.values() if of < revision), default=0.0)


class RevisionPin:
    """Asks the leader to delay compaction of the revision that one large range response is reading.

    Use it only on the event loop.
    """

    def __init__(self, replica: ReplicaPort) -> None:
        self._replica = replica
        self._pin_id = next(_pin_ids)
        self._revision = 0
        self._next_renewal_s = 0.0

    async def renew(self, revision: int) -> None:
        """Ask the leader not to delete the rows of ``revision`` for a few more seconds.

        Nothing is sent if the previous request was recent. This is best effort: the range response
        continues even if the leader cannot be reached.
        """
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._next_renewal_s:
            self._revision, self._next_renewal_s = revision, now_s + PIN_RENEWAL_INTERVAL_S
            await self._notify_leader(has_ended=False)

    async def release(self) -> None:
        """Notify the leader that a range response has ended, so that compaction need not wait.

        Nothing is sent if the leader was never asked to wait. Without this notification, the leader
        stops waiting after a few seconds.
        """
        if self._revision:
            await self._notify_leader(has_ended=True)

    async def _notify_leader(self, *, has_ended: bool) -> None:
        replica = self._replica
        if not replica.leader_id:  # without a leader nothing is compacted, so do not wait for one
            return
        payload = _PIN_MESSAGE.pack(self._revision, replica.member_id, self._pin_id, has_ended)
        try:
            await replica.call_leader(PIN_PEER_CALL, payload, _CALL_TIMEOUT_S)
        except errors.DqliteError as failure:  # such as a change of leader
            logger.debug("cannot notify the leader of a running range read: %s", failure)
