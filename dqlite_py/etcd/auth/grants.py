"""Stopping long operations, such as open transactions, when their user loses permission."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.refusals import AuthRefusal, CredentialRequired, PermissionDenied
from dqlite_py.etcd.auth.state import ANONYMOUS_CALLER, EMBEDDING_PROGRAM_CALLER, AuthState, Caller

# Raises an AuthRefusal unless the state permits the caller's operation.
PermissionCheck = Callable[[AuthState, Caller | None], None]
_Action = Callable[[], None]


class PermissionRevocationMonitor:
    """A long-running operation's permission, monitored so that its loss is detected.

    The grant is revoked when a committed change removes the permission or changes the user's
    password. If the caller used a bearer token, that token's revocation or expiry counts instead of
    the password. Unrelated changes and expired login tokens do not revoke the grant. This class does
    not replace the permission check at the start of the operation.

    A lagging member may not know yet that the user has the permission. The grant is therefore never
    revoked before this member has seen the permission at least once. Use this class only on the
    event loop.
    """

    def __init__(
        self, auth_cache: AuthCache, caller: Caller | None, require: PermissionCheck, on_revoked: Callable[[], None]
    ) -> None:
        """Start to monitor the caller's permission.

        The function ``require`` checks the permission, and is called after each change of users or
        roles. ``on_revoked`` is called once, soon after the permission is lost, unless the grant is
        closed first.
        """
        self.is_revoked = False
        self._auth_cache = auth_cache
        self._caller = caller or ANONYMOUS_CALLER
        self._require = require
        self._on_revoked = on_revoked
        self._notification: asyncio.Handle | None = None
        self._permitted_by = auth_cache.state if self._is_permitted(auth_cache.state) else None
        if caller != EMBEDDING_PROGRAM_CALLER:
            auth_cache.observers[self._observe] = None

    def raise_if_revoked(self) -> None:
        """Raise PermissionDenied if the user has lost the permission that the operation needs."""
        if self.is_revoked:
            raise PermissionDenied

    def close(self) -> None:
        """Stop checking the permission when users or roles change. May be called more than once."""
        self._auth_cache.observers.pop(self._observe, None)
        if self._notification is not None:
            self._notification.cancel()

    def _observe(self, state: AuthState) -> None:
        before, has_expired = self._permitted_by, self._auth_cache.has_token_expired(self._caller)
        if not has_expired and self._is_permitted(state) and (before is None or self._same_password(before, state)):
            self._permitted_by = state
        elif has_expired or before is not None:
            self.close()
            self.is_revoked = True
            # Deferred because the replica is in the middle of applying an entry.
            self._notification = asyncio.get_running_loop().call_soon(self._on_revoked)

    def _is_permitted(self, state: AuthState) -> bool:
        if state.enabled:
            try:
                state.require_token_not_revoked(self._caller)
                self._require(state, Caller(self._caller.name, state.revision))
            except AuthRefusal:
                return False
        return True

    def _same_password(self, before: AuthState, after: AuthState) -> bool:
        if self._caller.token_id:
            return True
        old, new = before.users.get(self._caller.name), after.users.get(self._caller.name)
        return not after.enabled or old is None or (new is not None and old.password == new.password)


def cancel_on_revocation(
    auth_cache: AuthCache, caller: Caller | None, require: PermissionCheck
) -> AbstractAsyncContextManager[None]:
    """Run an ``async with`` block that is cancelled, with PermissionDenied, if the caller loses the permission."""
    return _cancellable(
        PermissionDenied, lambda cancel: PermissionRevocationMonitor(auth_cache, caller, require, cancel).close
    )


def cancel_when_auth_is_disabled(auth_cache: AuthCache) -> AbstractAsyncContextManager[None]:
    """Run an ``async with`` block that is cancelled, with CredentialRequired, when authentication is disabled."""

    def monitor(cancel: _Action) -> _Action:
        def observe(state: AuthState) -> None:
            if not state.enabled:
                cancel()

        auth_cache.observers[observe] = None
        return lambda: auth_cache.observers.pop(observe)

    return _cancellable(CredentialRequired, monitor)


@asynccontextmanager
async def _cancellable(refusal: type[AuthRefusal], monitor: Callable[[_Action], _Action]) -> AsyncIterator[None]:
    """``monitor`` gets a function that cancels the block, and returns one that ends the monitoring."""
    try:
        async with asyncio.timeout(None) as scope:
            close = monitor(lambda: scope.reschedule(0) if scope.when() is None else None)
            try:
                yield
            finally:
                close()
    except TimeoutError:
        if scope.expired():
            raise refusal from None
        raise
