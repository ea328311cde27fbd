"""The interface for login tokens, and simple tokens: random strings that the cluster stores.

A simple token is a row in a replicated table, so it is valid on every member and survives restarts.
Its TTL counts from its last use on any member. Members periodically report used tokens to the
leader, which deletes the unused ones through the Raft log.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import string
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from dqlite_py import errors
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.refusals import InvalidAuthToken
from dqlite_py.etcd.auth.state import AuthState, Caller
from dqlite_py.lib.loop.client_context import bypass_backpressure
from dqlite_py.lib.seams import Random
from dqlite_py.replica.contract import ReplicaPort

log = logging.getLogger(__name__)

TOKEN_LETTER_COUNT = 16  # etcd behaviour; 91 bits
SHA256_BYTES = 32
USAGE_REPORTS_PER_TTL = 10  # how often token use is reported within one TTL
MIN_REPORT_INTERVAL_S = 0.1
MAX_CACHED_TOKENS = 100_000
MAX_EXPIRED_PER_COMMAND = 1000  # keeps one command from holding the writer for long
_TOUCH = "auth.touch"
_TOUCH_TIMEOUT_S = 5.0


class TokenProvider(Protocol):
    """Issues tokens at login, and validates them on later requests."""

    async def issue_token(self, caller: Caller) -> str:
        """Return a new login token for a user whose password has been verified.

        Raises AuthOldRevision if the password must be verified again, because users or roles have
        changed in the meantime.
        """

    async def identify_caller(self, token: str) -> Caller:
        """Return the user that the token belongs to. Raises InvalidAuthToken."""

    def known_caller(self, token: str, state: AuthState) -> Caller | None:
        """Return the token's user if memory alone proves it valid in the committed ``state``, or else None."""

    async def run(self) -> None:
        """Run the provider's background work, such as deleting expired tokens, until cancelled."""


class AuthCommands(Protocol):
    """The interface for changing users, roles and tokens through the Raft log.

    The package ``kv`` implements it.
    """

    @property
    def kv_revision(self) -> int:
        """The key-value store's committed revision on this member."""

    def change_users_or_roles(self, request: Any, caller: Caller | None) -> Awaitable[Any]:
        """Execute a change of users or roles on the leader, and return its response."""

    def store_token_hash(self, caller: Caller, sha256: bytes) -> Awaitable[None]:
        """Store a token. Raises AuthOldRevision if users or roles changed since the login began."""

    def delete_expired_tokens(self, hashes: Sequence[bytes]) -> Awaitable[None]:
        """Delete expired login tokens through the Raft log. Only the leader may call this."""


@dataclass(slots=True)
class _CachedToken:
    user: str
    version: bytes  # of the auth state in which the token's row existed
    used_s: float


class SimpleTokens:
    """Issues and verifies random login tokens, like etcd's ``--auth-token simple``.

    A token consists of 16 letters, a dot and a Raft log index. It is valid for at least ``ttl_s``
    after its last use on any member, and is deleted at most 1.3 times ``ttl_s`` after that use.
    Unlike a JWT, it always carries its user's current permissions and does not become outdated when
    roles change (etcd behaviour).
    """

    def __init__(
        self,
        replica: ReplicaPort,
        auth_cache: AuthCache,
        commands: AuthCommands,
        random: Random,
        now_s: Callable[[], float],
        *,
        ttl_s: float,
    ) -> None:
        self._replica = replica
        self._auth_cache = auth_cache
        self._commands = commands
        self._random = random
        self._now_s = now_s
        self._ttl_s = ttl_s
        self._report_interval_s = max(MIN_REPORT_INTERVAL_S, ttl_s / USAGE_REPORTS_PER_TTL)
        self._cached: dict[bytes, _CachedToken] = {}
        self._used: set[bytes] = set()
        self._deadlines_s: dict[bytes, float] = {}  # expiry times; only on the leader
        replica.register_call(_TOUCH, self._serve_touch)
        replica.add_leadership_listener(self)

    # --- tokens --------------------------------------------------------------------------------
    async def issue_token(self, caller: Caller) -> str:
        """Create a random login token, and return it once its hash is committed to the Raft log."""
        letters = "".join(
            string.ascii_letters[self._random.randrange(0, len(string.ascii_letters))]
            for _ in range(TOKEN_LETTER_COUNT)
        )
        await self._commands.store_token_hash(caller, hash_token(letters))
        return f"{letters}.{self._replica.applied_index}"

    async def identify_caller(self, token: str) -> Caller:
        """Return the user that a login token belongs to. Raises InvalidAuthToken.

        The token ends with the Raft log index at which it was issued. If this member has not
        applied that index yet, it catches up before it looks the token up.
        """
        state = await self._auth_cache.committed_state()
        if (caller := self.known_caller(token, state)) is not None:
            return caller
        letters, _, index = token.partition(".")
        sha256, now_s = hash_token(letters), self._now_s()
        if index.isdecimal() and int(index[:20]) > self._replica.applied_index:
            await self._replica.read_barrier()
            state = await self._auth_cache.committed_state()
        # Cache the token under the state from before the read, because a concurrent change of
        # users may have invalidated it.
        with bypass_backpressure():
            user = await self._replica.read_committed(lambda session: tables.token_user(session, sha256))
        if user is None or user not in state.users:
            self._cached.pop(sha256, None)
            raise InvalidAuthToken
        if len(self._cached) >= MAX_CACHED_TOKENS:
            self._cached.clear()
        self._cached[sha256] = _CachedToken(user, state.version, now_s)
        self._used.add(sha256)
        return Caller(user, state.revision)

    def known_caller(self, token: str, state: AuthState) -> Caller | None:
        """Return the user of a token that was looked up in this ``state`` and used within its TTL, or else None."""
        sha256 = hash_token(token.partition(".")[0])
        cached, now_s = self._cached.get(sha256), self._now_s()
        if cached is None or cached.version != state.version or now_s - cached.used_s >= self._ttl_s:
            return None
        cached.used_s = now_s
        self._used.add(sha256)
        return Caller(cached.user, state.revision)

    # --- expiry -----------------------------------------------------------------------------------
    async def run(self) -> None:
        """Maintain the login tokens in the background, until cancelled.

        Each member periodically tells the leader which tokens were used. The leader deletes the
        expired tokens.
        """
        while True:
            await asyncio.sleep(self._report_interval_s)
            try:
                await self.report_usage_and_expire()
            except errors.DqliteError as failure:
                if isinstance(failure, errors.Fatal):
                    raise
                log.info("cannot renew or expire login tokens; will retry", extra={"reason": str(failure)})

    async def report_usage_and_expire(self) -> None:
        """Send the leader the list of login tokens that were used since the last report.

        If this member is the leader, it then deletes the expired tokens. Errors of the call to the
        leader or of the deletion propagate. Tokens that could not be reported are included in the
        next report.
        """
        used, self._used = self._used, set()
        if used:
            try:
                payload = b"".join(sorted(used))
                await self._replica.call_leader(_TOUCH, payload, _TOUCH_TIMEOUT_S)
            except errors.DqliteError:
                self._used |= used
                raise
        if self._replica.is_leader:
            await self._expire()

    def leadership_started(self, term: int) -> None:  # noqa: ARG002 (the contract's shape)
        """Restart every token's TTL, because a new leader does not know when tokens were last used."""
        self._deadlines_s.clear()

    def leadership_stopped(self) -> None:
        """Forget the expiry times of all tokens, which only the leader tracks."""
        self._deadlines_s.clear()

    async def _serve_touch(self, payload: bytes) -> bytes:
        if not self._replica.is_leader:
            raise errors.NotLeader
        deadline_s = self._deadline_s()
        for start in range(0, len(payload), SHA256_BYTES):
            self._deadlines_s[payload[start : start + SHA256_BYTES]] = deadline_s
        return b""

    async def _expire(self) -> None:
        stored = await self._replica.read_committed(tables.token_hashes)
        now_s, deadline_s = self._now_s(), self._deadline_s()
        known = self._deadlines_s
        self._deadlines_s = {sha256: known.get(sha256, deadline_s) for sha256 in stored}
        expired = [sha256 for sha256, at_s in self._deadlines_s.items() if at_s <= now_s]
        for start in range(0, len(expired), MAX_EXPIRED_PER_COMMAND):
            await self._commands.delete_expired_tokens(expired[start : start + MAX_EXPIRED_PER_COMMAND])

    def _deadline_s(self) -> float:
        return self._now_s() + self._ttl_s + self._report_interval_s  # reports may be a period late


def hash_token(text: str) -> bytes:
    """Return the SHA-256 hash of a token or of its secret part."""
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()
