"""The in-memory auth state: the leader's speculative copy and every member's committed copy."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from dqlite_py import errors
from dqlite_py.auth import tables
from dqlite_py.auth.refusals import AuthNotEnabled, AuthOldRevision
from dqlite_py.auth.state import AuthState, Caller
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import SqlConnection

RELOAD_TIMEOUT_S = 7.0  # etcd's request timeout at its default election timeout


class AuthCache:
    """Caches users and roles twice: the writer's speculative state, and the committed state.

    The writer's state runs ahead of the commit and may be rolled back. The committed state follows
    the auth version in the metadata of applied entries. If this member wrote the entry, it already
    has the new state. Otherwise the committed state is *stale* until it has been reloaded from the
    tables, and callers of ``committed_state`` wait for the reload.
    """

    def __init__(self) -> None:
        # Speculative state, used only by the writer.
        self.writer_state = AuthState()
        # The state whose version was last put in an entry.
        self.last_published_state = self.writer_state
        self._prepared: dict[bytes, AuthState] = {}  # by version, until the entry is applied
        # Committed state, used only on the event loop.
        self.state = AuthState()  # the newest that this member has loaded; it may be stale
        # True only if certain, so it is false while the state is stale.
        self.is_auth_disabled = True
        self._change_count = 0  # counts applied changes and reloads
        self._stale = False
        self._reload_needed = asyncio.Event()  # set while the state is stale
        self._fresh = asyncio.Event()
        self._fresh.set()
        self._state_changed = asyncio.Event()
        self._listeners: list[Callable[[], None]] = []
        # An ordered set of callbacks for each new committed state; see ``grants.RevocableGrant``.
        self.observers: dict[Callable[[AuthState], None], None] = {}

    # --- writer --------------------------------------------------------------------------------
    def load_writer_state(self, session: SqlConnection) -> None:
        """Create the auth tables if they are missing, and load the writer's state from them."""
        tables.create_tables(session)
        self.writer_state = self.last_published_state = tables.load_state(session)
        self._prepared = {}

    def apply_change(self, session: SqlConnection, request: object) -> None:
        """Apply a change of users or roles to the writer's state; see ``tables.apply_change``."""
        self.writer_state = tables.apply_change(session, self.writer_state, request)

    def store_token(self, session: SqlConnection, caller: Caller | None, sha256: bytes) -> None:
        """Store a login token for the caller, whose password was verified at ``caller.revision``.

        Raises AuthNotEnabled, or AuthOldRevision if users or roles have changed since then.
        """
        if not self.writer_state.enabled:
            raise AuthNotEnabled
        if caller is None or caller.revision != self.writer_state.revision:
            raise AuthOldRevision
        tables.add_token(session, sha256, caller.name)

    def publish_version(self) -> bytes | None:
        """End a batch: return the auth version for its entry metadata, or None if unchanged."""
        state = self.writer_state
        if state is self.last_published_state:
            return None
        self.last_published_state = self._prepared[state.version] = state
        return state.version

    # --- loop ----------------------------------------------------------------------------------
    def on_applied(self, version: bytes) -> None:
        """Handle a committed batch that changed the auth state to ``version``."""
        self._change_count += 1
        prepared = self._prepared.pop(version, None)
        if prepared is not None:
            self._install(prepared)
        elif version != self.state.version:
            self._notify_listeners()
            self._state_changed.clear()  # ``wait_for_change`` must wait for this state too
            self._stale, self.is_auth_disabled = True, False
            self._fresh.clear()
            self._reload_needed.set()

    def reload(self, session: SqlConnection) -> None:
        """Load the committed state from the tables, after startup or a snapshot install."""
        self._change_count += 1
        self._install(tables.load_state(session))

    async def committed_state(self) -> AuthState:
        """Return the committed state, once it is as new as the last applied batch.

        Raises RequestTimeout if the reload takes longer than ``RELOAD_TIMEOUT_S``.
        """
        if self._stale:
            try:
                async with asyncio.timeout(RELOAD_TIMEOUT_S):
                    while self._stale:
                        await self._fresh.wait()
            except TimeoutError:
                raise errors.RequestTimeout from None
        return self.state

    async def wait_until_stale(self) -> int:
        """Wait until the committed state is stale; return the counter for ``finish_reload``."""
        await self._reload_needed.wait()
        return self._change_count

    def finish_reload(self, serial: int, state: AuthState) -> None:
        """Install a reloaded state, unless it changed again since ``wait_until_stale`` returned."""
        if serial == self._change_count and self._stale:
            self._install(state)

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` synchronously whenever an auth change is applied, before any reload."""
        self._listeners.append(callback)

    async def wait_for_change(self) -> None:
        """Wait until the state has changed since the last call and is loaded. One waiter only."""
        while not self._state_changed.is_set():
            await self._state_changed.wait()
        self._state_changed.clear()

    def _install(self, state: AuthState) -> None:
        if self._stale or state.version != self.state.version:
            self._notify_listeners()
            self._state_changed.set()
        self.state = state
        self._stale, self.is_auth_disabled = False, not state.enabled
        self._reload_needed.clear()
        self._fresh.set()
        for observe in list(self.observers):
            observe(state)

    def _notify_listeners(self) -> None:
        for listener in self._listeners:
            listener()


def store_token_request(name: str, sha256: bytes) -> rpc.AuthenticateRequest:
    """Return the replicated command that stores the hash of a user's new login token."""
    return rpc.AuthenticateRequest(name=name, password=sha256.hex())
