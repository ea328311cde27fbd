"""The login of one stream, which lasts until the stream ends even if its token does not."""

from __future__ import annotations

from collections.abc import Awaitable

from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.refusals import InvalidAuthToken
from dqlite_py.etcd.auth.state import AuthState, Caller


class StreamLogin:
    """Remembers the user whose login token a stream has presented. Event loop only; the owner must close it.

    The user stays logged in when the token expires, and when a change of other users outdates a JWT. The
    login ends when this member applies a change that removes the user, changes the password or disables
    authentication. It grants no permission: each request is still authorized with the current roles.
    A bearer token is never remembered, because its expiry must end running operations.
    """

    def __init__(self, auth_cache: AuthCache) -> None:
        self._auth_cache = auth_cache
        self._name, self._password = "", b""  # the name is empty while no user is remembered

    async def identify_caller(self, verification: Awaitable[Caller | None]) -> Caller | None:
        """Return the caller of the stream's next request. Raises InvalidAuthToken.

        ``verification`` checks the stream's credentials. It runs each time, because that renews a simple token.
        """
        try:
            caller = await verification
        except InvalidAuthToken:
            state = await self._auth_cache.committed_state()
            if not self._name:
                raise
            return Caller(self._name, state.revision)
        state = await self._auth_cache.committed_state()
        if caller is None or caller.token_id:
            return caller
        if caller.revision >= state.revision:  # an outdated token may precede a change of the password
            self._remember(caller.name, state)
        return Caller(self._name, max(caller.revision, state.revision)) if self._name else caller

    def close(self) -> None:
        """Forget the user. May be called more than once."""
        self._name = ""
        self._auth_cache.observers.pop(self._observe, None)

    def _remember(self, name: str, state: AuthState) -> None:
        if state.enabled and (user := state.users.get(name)) is not None:
            self._name, self._password = name, user.password
            self._auth_cache.observers[self._observe] = None

    def _observe(self, state: AuthState) -> None:
        user = state.users.get(self._name)
        if not state.enabled or user is None or user.password != self._password:
            self.close()
