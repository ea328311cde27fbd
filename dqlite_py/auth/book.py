"""What is known of users: by the leader's writer ahead of commit, and by everybody as committed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from dqlite_py import errors
from dqlite_py.auth import tables
from dqlite_py.auth.refusals import AuthNotEnabled, AuthOldRevision
from dqlite_py.auth.state import AuthState, Caller
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import Session

WAIT_S = 7.0  # as long as a request may take with etcd's default election timeout


class AuthBook:
    """Two states: the writer's, which runs ahead and may be rolled back, and the committed one.

    The committed state follows the notes of applied batches. Where the writer of that batch is
    this member the state is at hand; elsewhere it is *stale* from the moment the note is applied
    until it has been read from the tables, and who needs it waits for that.
    """

    def __init__(self) -> None:
        # The writer's.
        self.writing = AuthState()
        self.told = self.writing  # what the last note told of
        self._prepared: dict[bytes, AuthState] = {}  # by version, until the note is applied
        # Committed, the event loop's.
        self.state = AuthState()  # the newest that is known here; it may be stale
        self.is_off = True  # nobody is asked who he is: for sure, so a stale state does not say so
        self._serial = 0  # counts the notes that changed it
        self._stale = False
        self._news = asyncio.Event()  # there is something to load
        self._fresh = asyncio.Event()
        self._fresh.set()
        self._changed_here = asyncio.Event()
        self._listeners: list[Callable[[], None]] = []
        # An ordered set. Each is called with every new committed state: see ``grants.Grant``.
        self.observers: dict[Callable[[AuthState], None], None] = {}

    # --- writer --------------------------------------------------------------------------------
    def open(self, session: Session) -> None:
        """Create the tables if absent and take the writer's state from them."""
        tables.create(session)
        self.writing = self.told = tables.load(session)
        self._prepared = {}

    def change(self, session: Session, request: object) -> None:
        """Make a change of users or roles; see ``changes.change``."""
        self.writing = tables.change(session, self.writing, request)

    def log_in(self, session: Session, caller: Caller | None, sha256: bytes) -> None:
        """Store a token for the caller, whose password was right at the caller's revision.

        Raises AuthNotEnabled, or AuthOldRevision if that may not be so any more.
        """
        if not self.writing.enabled:
            raise AuthNotEnabled
        if caller is None or caller.revision != self.writing.revision:
            raise AuthOldRevision
        tables.add_token(session, sha256, caller.name)

    def note(self) -> bytes | None:
        """Return the version of the state after this batch if it changed; starts the next."""
        state = self.writing
        if state is self.told:
            return None
        self.told = self._prepared[state.version] = state
        return state.version

    # --- loop ----------------------------------------------------------------------------------
    def applied(self, version: bytes) -> None:
        """A batch that ended with this version is committed."""
        self._serial += 1
        prepared = self._prepared.pop(version, None)
        if prepared is not None:
            self._take(prepared)
        elif version != self.state.version:
            self._tell()
            self._changed_here.clear()  # not before this one is known too
            self._stale, self.is_off = True, False
            self._fresh.clear()
            self._news.set()

    def reloaded(self, session: Session) -> None:
        """Take the committed state from the tables, after start-up or snapshot install."""
        self._serial += 1
        self._take(tables.load(session))

    async def known(self) -> AuthState:
        """Return the committed state, once it is as new as the last applied batch.

        Raises RequestTimeout if it can not be read for long.
        """
        if self._stale:
            try:
                async with asyncio.timeout(WAIT_S):
                    while self._stale:
                        await self._fresh.wait()
            except TimeoutError:
                raise errors.RequestTimeout from None
        return self.state

    async def wanted(self) -> int:
        """Return when the state is stale, and what ``loaded`` must be told with what was read."""
        await self._news.wait()
        return self._serial

    def loaded(self, serial: int, state: AuthState) -> None:
        """Take a committed state that was read after ``wanted`` had returned ``serial``."""
        if serial == self._serial and self._stale:
            self._take(state)

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` in the very step in which a change is applied; `changed` follows."""
        self._listeners.append(callback)

    async def changed(self) -> None:
        """Return once the state has changed since the last time and is known; for one caller."""
        while not self._changed_here.is_set():
            await self._changed_here.wait()
        self._changed_here.clear()

    def _take(self, state: AuthState) -> None:
        if self._stale or state.version != self.state.version:
            self._tell()
            self._changed_here.set()
        self.state = state
        self._stale, self.is_off = False, not state.enabled
        self._news.clear()
        self._fresh.set()
        for observe in list(self.observers):
            observe(state)

    def _tell(self) -> None:
        for tell in self._listeners:
            tell()


def log_in_request(name: str, sha256: bytes) -> rpc.AuthenticateRequest:
    """Return the command by which a member stores the token that it has made for a user."""
    return rpc.AuthenticateRequest(name=name, password=sha256.hex())
