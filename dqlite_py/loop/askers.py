"""Whose request the work of this moment belongs to, as far as fairness needs to know."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

ASKER: ContextVar[object | None] = ContextVar("asker", default=None)
"""The client connection whose request is served, any object that lives as long; None: nobody's.

Set by the HTTP server before it hands a request on; tasks inherit it. Whoever shares something
scarce gives each asker a turn, so that one connection can not take it all.
"""

UNIDENTIFIED = "unidentified"
"""The tenant of a connection whose first SQL request has begun, but has no known user yet."""


class Checks:
    """The asker of what is read to find out whether a client's requests may be served."""


class Client:
    """An asker that may leave its answers untaken. Event loop only.

    While it does, what it asks to read waits: answers that nobody takes are memory.
    A connection that has a ``tenant`` carries SQL, and yields to the others when they compete.
    """

    __slots__ = ("__weakref__", "_held_back", "behind", "checks", "on_tenant", "tenant")

    def __init__(self) -> None:
        self.tenant: str | None = None
        self.on_tenant: Callable[[str], None] | None = None
        self.behind = False
        self.checks = Checks()
        self._held_back: list[Callable[[], None]] = []

    def set_tenant(self, tenant: str) -> None:
        """Assign the connection to a tenant for the rest of its life, unless it has one."""
        if self.tenant in (None, UNIDENTIFIED) and tenant != self.tenant:
            self.tenant = tenant
            if self.on_tenant is not None:
                self.on_tenant(tenant)

    def when_caught_up(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once when the client has taken enough, or is gone."""
        self._held_back.append(callback)

    def caught_up(self) -> None:
        """Let what was held back go on."""
        self.behind = False
        held_back, self._held_back = self._held_back, []
        for callback in held_back:
            callback()


@contextmanager
def checking() -> Iterator[None]:
    """Read inside for no answer, so do not wait for the client to take others first.

    Its writes wait for such reads, and so do its leases, which would expire.
    """
    asker = ASKER.get()
    if not isinstance(asker, Client):
        yield
        return
    before = ASKER.set(asker.checks)
    try:
        yield
    finally:
        ASKER.reset(before)


def is_behind(asker: object | None) -> bool:
    """Whether reads for ``asker`` must wait."""
    return isinstance(asker, Client) and asker.behind
