"""Long-lived bearer tokens, which root issues and revokes.

Their hashes are a part of the ``AuthState``, so a member verifies a token without a read, and a
revocation reaches running operations like any other change of users.
"""

from __future__ import annotations

import asyncio
import hmac
import math
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from dqlite_py.errors import RequestTimeout
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.refusals import BearerTokenNotFound, InvalidAuthToken, TokenDescriptionTooLong
from dqlite_py.etcd.auth.state import AuthState, Caller
from dqlite_py.etcd.auth.tokens import AuthCommands, TokenProvider, hash_token
from dqlite_py.lib.seams import Random
from dqlite_py.pb import bearer_pb2 as pb
from dqlite_py.replica.contract import ReplicaPort

MAX_DESCRIPTION_CHARACTERS: Final = 200
MAX_EXPIRY_WAIT_S: Final = 60.0  # the wall clock may jump during a wait
_ID_BYTES: Final = 8
_SECRET_BYTES: Final = 32
TOKEN_ID_PATTERN: Final = re.compile(r"[0-9a-f]{16}")
_TOKEN_PATTERN: Final = re.compile(rf"dqlite_({TOKEN_ID_PATTERN.pattern})_[0-9a-f]{{64}}")


class BearerTokens:
    """A ``TokenProvider`` that accepts bearer tokens in addition to the login tokens of another provider."""

    def __init__(
        self,
        login_tokens: TokenProvider,
        replica: ReplicaPort,
        auth_cache: AuthCache,
        commands: AuthCommands,
        random: Random,
        wall_s: Callable[[], float],
    ) -> None:
        self._login_tokens = login_tokens
        self._replica = replica
        self._auth_cache = auth_cache
        self._commands = commands
        self._random = random
        self._wall_s = wall_s

    async def issue_token(self, caller: Caller) -> str:
        """Return a new login token; see ``TokenProvider``."""
        return await self._login_tokens.issue_token(caller)

    async def run(self) -> None:
        """Maintain the login tokens, and end the operations of expired bearer tokens, until cancelled."""
        changed = asyncio.Event()
        self._auth_cache.subscribe(changed.set)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._login_tokens.run())
            while True:
                changed.clear()
                with suppress(RequestTimeout, TimeoutError):
                    async with asyncio.timeout(self._note_expired_tokens(await self._auth_cache.committed_state())):
                        await changed.wait()

    def _note_expired_tokens(self, state: AuthState) -> float | None:
        """Pass the expired tokens to the auth cache. Return the time until the next check, if one is needed."""
        now_s = self._wall_s()
        left_s = {
            token_id: token.expires_s - now_s for token_id, token in state.bearer_tokens.items() if token.expires_s
        }
        self._auth_cache.set_expired_tokens(frozenset(token_id for token_id in left_s if left_s[token_id] <= 0))
        # The check continues after the last expiry, because the clock may be set back.
        return min([MAX_EXPIRY_WAIT_S, *(wait_s for wait_s in left_s.values() if wait_s > 0)]) if left_s else None

    async def identify_caller(self, token: str) -> Caller:
        """Return the user of a bearer token or a login token. Raises InvalidAuthToken.

        A bearer token that this member does not know may just have been issued. The member
        therefore catches up before it rejects one, which can raise NoLeader or RequestTimeout.
        """
        parsed = _TOKEN_PATTERN.fullmatch(token)
        if parsed is None:
            return await self._login_tokens.identify_caller(token)
        state = await self._auth_cache.committed_state()
        if parsed[1] not in state.bearer_tokens:
            state = await self._linearizable_state()
        if (caller := self.known_caller(token, state)) is None:
            raise InvalidAuthToken
        return caller

    def known_caller(self, token: str, state: AuthState) -> Caller | None:
        """Return the user of a bearer token that is valid in ``state``, or of a known login token; or else None."""
        parsed = _TOKEN_PATTERN.fullmatch(token)
        if parsed is None:
            return self._login_tokens.known_caller(token, state)
        stored = state.bearer_tokens.get(parsed[1])
        if stored is None or not hmac.compare_digest(stored.sha256, hash_token(token)):
            return None
        return None if 0 < stored.expires_s <= self._wall_s() else Caller(stored.user, state.revision, parsed[1])

    async def issue(self, request: pb.IssueTokenRequest, caller: Caller | None) -> pb.IssueTokenResponse:
        """Generate a token on this member, and return it once its hash is committed.

        Raises an AuthRefusal.
        """
        if len(request.description) > MAX_DESCRIPTION_CHARACTERS:
            raise TokenDescriptionTooLong
        now_s = self._wall_s()
        info = pb.TokenInfo(
            id=self._random.randbytes(_ID_BYTES).hex(),
            user=request.user,
            description=request.description,
            created_s=int(now_s),
            expires_s=request.ttl_s and math.ceil(now_s) + request.ttl_s,
        )
        token = f"dqlite_{info.id}_{self._random.randbytes(_SECRET_BYTES).hex()}"
        await self._commands.change_users_or_roles(pb.StoreTokenRequest(info=info, sha256=hash_token(token)), caller)
        return pb.IssueTokenResponse(info=info, token=token)

    async def list_tokens(self, _request: pb.ListTokensRequest, caller: Caller | None) -> pb.ListTokensResponse:
        """Return all tokens without their hashes, oldest first. The read is linearizable."""
        state = await self._linearizable_state()
        state.require_root(caller)
        infos = [
            pb.TokenInfo(
                id=token_id,
                user=token.user,
                description=token.description,
                created_s=token.created_s,
                expires_s=token.expires_s,
            )
            for token_id, token in state.bearer_tokens.items()
        ]
        return pb.ListTokensResponse(tokens=sorted(infos, key=lambda info: (info.created_s, info.id)))

    async def revoke(self, request: pb.RevokeTokenRequest, caller: Caller | None) -> pb.RevokeTokenResponse:
        """Delete a token. Raises the same errors as ``issue``."""
        if not TOKEN_ID_PATTERN.fullmatch(request.id):
            raise BearerTokenNotFound
        await self._commands.change_users_or_roles(request, caller)
        return pb.RevokeTokenResponse()

    async def _linearizable_state(self) -> AuthState:
        await self._replica.read_barrier()
        return await self._auth_cache.committed_state()
