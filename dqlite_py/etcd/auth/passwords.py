"""Password hashing and verification, on dedicated threads that clients share fairly."""

from __future__ import annotations

import asyncio
import base64
import logging
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv6Address, ip_address
from time import monotonic
from typing import Final, TypeVar

from dqlite_py.etcd.auth.fair_queue import FairQueue, GroupPath
from dqlite_py.etcd.auth.refusals import PasswordTooLong
from dqlite_py.lib.loop.shield import shielded
from dqlite_py.lib.loop.throttle import TENANT_THROTTLE

log = logging.getLogger(__name__)

T = TypeVar("T")

MIN_BCRYPT_COST, DEFAULT_BCRYPT_COST = 4, 10
MAX_PASSWORD_BYTES: Final = 72  # bcrypt ignores the rest
MAX_QUEUED_CHECKS: Final = 10_000
# Added to the threads' nice value. A larger one would starve logins on a busy machine.
THREAD_NICENESS: Final = 5
_CPUS_FOR_TWO_THREADS: Final = 4
_UNTHROTTLED_WAITING: Final = 8
_HOST_BITS: Final = 64  # of an IPv6 address; one machine can use them all


class PasswordHasher:
    """Hashes and verifies passwords with bcrypt on worker threads.

    ``cost`` is bcrypt's work factor for new hashes. Requests wait for a thread in a bounded queue.
    The queue is shared fairly among client addresses, then among users, then among passwords. When
    it is full, a request from the group with the most waiters fails with TooManyRequests. Use this
    class only on the event loop.
    """

    def __init__(self, cost: int = DEFAULT_BCRYPT_COST) -> None:
        self._cost = cost
        self._threads = 2 if (os.cpu_count() or 1) >= _CPUS_FOR_TWO_THREADS else 1
        self._queue = FairQueue(self._threads, MAX_QUEUED_CHECKS)
        self._executor: ThreadPoolExecutor | None = None  # exists only while there is work

    async def hash_password(self, password: str) -> str:
        """Return a new password's bcrypt hash in base64. Raises PasswordTooLong above 72 bytes."""
        plain = password.encode()
        if len(plain) > MAX_PASSWORD_BYTES:
            raise PasswordTooLong
        return base64.b64encode(await self._run((None,), partial(self._hash, plain))).decode()

    async def check_password(self, stored: bytes | None, password: str, *, client: str, user: str) -> bool:
        """Return whether ``password`` matches ``stored``, the bcrypt hash of the user's password.

        ``stored`` is None if there is no such user. The check then takes as long as for a real
        user. All unknown user names count as one user in the fair queue, so a client cannot get
        more checks by inventing names.
        """
        if stored is None:
            return await self.run_credential_check(self._reject_slowly, client=client)
        plain = password.encode()[: MAX_PASSWORD_BYTES + 1]
        return await self.run_credential_check(partial(_matches, stored, plain), client, user, plain)

    async def run_credential_check(
        self, check: Callable[[], bool], client: str, user: str = "", password: bytes = b""
    ) -> bool:
        """Run ``check``, a slow credential verification, on a worker thread and return its result.

        If the credential is wrong, this client address and user get a lower priority in the queue
        for a while.
        """
        account = _client_group(client), user
        is_valid = await self._run((*account, password), check)
        if not is_valid:
            self._queue.penalize(account)
        return is_valid

    def _reject_slowly(self) -> bool:
        self._hash(b"")
        return False

    def _hash(self, plain: bytes) -> bytes:
        import bcrypt  # imported lazily, because most clusters have no users

        return bcrypt.hashpw(plain, bcrypt.gensalt(self._cost, b"2a"))

    async def _run(self, path: GroupPath, work: Callable[[], T]) -> T:
        """Wait for a slot in the fair queue, then run ``work`` on a thread and return its result.

        Work that has begun keeps its slot until it ends, even if the caller is cancelled.
        """
        await self._queue.acquire(path)
        try:
            if self._executor is None:
                self._executor = ThreadPoolExecutor(self._threads, "passwords", _lower_priority)
            running = asyncio.get_running_loop().run_in_executor(self._executor, work)
        except BaseException:
            self._release()
            raise
        running.add_done_callback(partial(self._release_after_throttle, monotonic()))
        return await shielded(running)

    def _release_after_throttle(self, began_s: float, _finished: object) -> None:
        """Release the queue slot of a finished bcrypt computation.

        If many logins are waiting and the machine is busy, the release is delayed, which leaves CPU
        time for other work.
        """
        if self._queue.waiter_count > _UNTHROTTLED_WAITING and TENANT_THROTTLE.mark_active_and_check_throttled():
            pause_s = TENANT_THROTTLE.pause_s(monotonic() - began_s)
            asyncio.get_running_loop().call_later(pause_s, self._release)
        else:
            self._release()

    def _release(self) -> None:
        self._queue.release()
        if self._queue.is_idle and self._executor is not None:
            self._executor.shutdown(wait=False)
            self._executor = None


def _lower_priority() -> None:
    if sys.platform == "linux":  # elsewhere the nice value belongs to the whole process
        try:
            os.nice(THREAD_NICENESS)
        except OSError as error:
            log.debug("cannot lower the priority of password checks", extra={"reason": str(error)})


def _client_group(client: str) -> str | int:
    """Return the name by which the password queue groups a client's requests.

    This is the client's address, or for IPv6 its /64 prefix.
    """
    try:
        address = ip_address(client)
    except ValueError:  # a Unix socket
        return client
    if isinstance(address, IPv6Address) and address.ipv4_mapped is None:
        return int(address) >> _HOST_BITS
    return client


def _matches(stored: bytes, plain: bytes) -> bool:
    if len(plain) > MAX_PASSWORD_BYTES:
        return False
    import bcrypt

    try:
        return bcrypt.checkpw(plain, stored)
    except ValueError:  # not a valid hash: the user has no password
        return False
