"""The in-memory copies of users and roles: the leader's uncommitted copy, and the committed one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from dqlite_py import errors
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.auth.refusals import AuthNotEnabled, AuthOldRevision
from dqlite_py.etcd.auth.state import AuthState, Caller
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import SqlConnection

RELOAD_TIMEOUT_S = 7.0  # etcd's request timeout at its default election timeout


class AuthCache:
    """Holds two in-memory copies of the users and roles: the writer's state and the committed one.

    The writer's state is used by the leader's writer thread. It includes changes that are not
    committed yet and may be rolled back.

    The committed state is kept on every member. A log entry that changes users or roles names the
    version of the new state. If this member wrote the entry, it already has that state in memory.
    Otherwise the committed state is *stale* until it has been reloaded from the tables, and callers
    of ``committed_state`` wait for the reload.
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
        self.fresh_state: AuthState | None = self.state  # None while the state is stale
        self._change_count = 0  # counts applied changes and reloads
        self._stale = False
        self._reload_needed = asyncio.Event()  # set while the state is stale
        self._fresh = asyncio.Event()
        self._fresh.set()
        self._state_changed = asyncio.Event()
        self._listeners: list[Callable[[], None]] = []
        # An ordered set of callbacks for each new committed state; see ``grants.PermissionRevocationMonitor``.
        self.observers: dict[Callable[[AuthState], None], None] = {}
        self._expired_token_ids: frozenset[str] = frozenset()  # of bearer tokens, by this member's clock

    # --- writer --------------------------------------------------------------------------------
    def load_writer_thread_state(self, session: SqlConnection) -> None:
        """Load users and roles from the tables into the copy that the leader's writer thread uses.

        The auth tables are created first if they are missing.
        """
        tables.create_tables(session)
        self.writer_state = self.last_published_state = tables.load_state(session)
        self._prepared = {}

    def apply_change(self, session: SqlConnection, request: object) -> None:
        """Change users or roles, both in the tables and in the leader's uncommitted in-memory copy.

        Raises an AuthRefusal before anything is written.
        """
        self.writer_state = tables.apply_change(session, self.writer_state, request)

    def store_token(self, session: SqlConnection, caller: Caller | None, sha256: bytes) -> None:
        """Store the hash of a new login token for the caller.

        ``caller.revision`` is the auth revision at which the password was verified. Raises
        AuthOldRevision if users or roles have changed since then, and AuthNotEnabled if
        authentication is off.
        """
        if not self.writer_state.enabled:
            raise AuthNotEnabled
        if caller is None or caller.revision != self.writer_state.revision:
            raise AuthOldRevision
        tables.add_token(session, sha256, caller.name)

    def take_version_for_log_entry(self) -> bytes | None:
        """Return the version of the users and roles, if the current write batch changed them.

        The leader records this version in the batch's Raft log entry. The result is None if the
        batch changed no user or role. The new users and roles stay in memory until the entry is
        applied, so that this member need not reload them.
        """
        state = self.writer_state
        if state is self.last_published_state:
            return None
        self.last_published_state = self._prepared[state.version] = state
        return state.version

    # --- loop ----------------------------------------------------------------------------------
    def on_applied(self, version: bytes) -> None:
        """Update the cached users and roles after a log entry that changed them has been applied.

        If this member wrote the entry, the state with this ``version`` is already in memory and is
        installed. Otherwise the cache is marked stale until it is reloaded from the tables.
        """
        self._change_count += 1
        prepared = self._prepared.pop(version, None)
        if prepared is not None:
            self._install(prepared)
        elif version != self.state.version:
            self._notify_listeners()
            self._state_changed.clear()  # ``wait_for_change`` must wait for this state too
            self._stale, self.is_auth_disabled, self.fresh_state = True, False, None
            self._fresh.clear()
            self._reload_needed.set()

    def reload(self, session: SqlConnection) -> None:
        """Load the committed users and roles from the tables, after startup or a snapshot install."""
        self._change_count += 1
        self._install(tables.load_state(session))

    async def committed_state(self) -> AuthState:
        """Return the committed users and roles, including the changes of all applied log entries.

        If the cache is stale, this waits until it has been reloaded from the tables. Raises
        RequestTimeout if that takes longer than ``RELOAD_TIMEOUT_S``.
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
        """Wait until the cached users and roles are stale and must be reloaded from the tables.

        Returns the number of changes seen so far. Pass it to ``finish_reload``, which uses it to
        detect a further change during the reload.
        """
        await self._reload_needed.wait()
        return self._change_count

    def finish_reload(self, serial: int, state: AuthState) -> None:
        """Put users and roles that were reloaded from the tables into the cache.

        ``serial`` is the change count that ``wait_until_stale`` returned before the reload. If
        another change has been applied since then, ``state`` may be out of date and is discarded.
        """
        if serial == self._change_count and self._stale:
            self._install(state)

    def set_expired_tokens(self, token_ids: frozenset[str]) -> None:
        """Record which bearer tokens have expired, and recheck the running operations if that has changed.

        The committed state must not be stale, or watches would resume before their check.
        """
        assert not self._stale
        if token_ids != self._expired_token_ids:
            self._expired_token_ids = token_ids
            self._state_changed.set()
            self._notify_observers()

    def has_token_expired(self, caller: Caller) -> bool:
        """Return whether the running operations of a caller must end because its bearer token has expired."""
        return self.state.enabled and caller.token_id in self._expired_token_ids

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Register ``callback`` to be called whenever a change of users or roles is applied.

        The callback runs synchronously, before the cache holds the new users and roles.
        """
        self._listeners.append(callback)

    async def wait_for_change(self) -> None:
        """Wait until users or roles have changed and the cache holds their new state.

        Any change since the previous call counts. Only one task may wait at a time.
        """
        while not self._state_changed.is_set():
            await self._state_changed.wait()
        self._state_changed.clear()

    def _install(self, state: AuthState) -> None:
        if self._stale or state.version != self.state.version:
            self._notify_listeners()
            self._state_changed.set()
        self.state = self.fresh_state = state
        self._stale, self.is_auth_disabled = False, not state.enabled
        self._reload_needed.clear()
        self._fresh.set()
        self._notify_observers()

    def _notify_observers(self) -> None:
        for observe in list(self.observers):
            observe(self.state)

    def _notify_listeners(self) -> None:
        for listener in self._listeners:
            listener()


def build_store_token_request(name: str, sha256: bytes) -> rpc.AuthenticateRequest:
    """Return the replicated command that stores the hash of a user's new login token."""
    return rpc.AuthenticateRequest(name=name, password=sha256.hex())
