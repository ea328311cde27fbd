"""When a server's certificates end, and what becomes of them while it runs for years.

In the log in time, and for whoever asks.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from dqlite_py.errors import DiskFailed
from dqlite_py.records import dataclass
from dqlite_py.system.tls import der, pem
from dqlite_py.system.tls.contexts import read_lists
from dqlite_py.system.tls.pem import Stamp, stamp

log = logging.getLogger(__name__)

DAY_S = 86400
WARN_BEFORE_S = 30 * DAY_S
SHORT_LIFE_S = 14 * DAY_S  # of certificates that only machines renew

SERVER, CLIENT, AUTHORITY, REVOCATIONS = "server", "client", "authority", "revocations"


class Watched(NamedTuple):
    """A file: the port that it serves, ``client`` or ``peer``, and what for, as above."""

    port: str
    kind: str
    path: str


@dataclass(frozen=True, slots=True)
class Dated:
    """One certificate or revocation list of a server."""

    port: str
    kind: str  # SERVER shown by the port, CLIENT where this server dials
    name: str  # the common name; of a revocation list that of its authority
    path: str
    begins_s: int  # Unix seconds, as the next
    ends_s: int
    names_no_host: bool = False

    def days_left(self, now_s: float) -> int:
        """Return the whole days until it ends; below zero once it has."""
        return int((self.ends_s - now_s) // DAY_S)

    def trouble(self, now_s: float) -> str:
        """Return in a few words what is wrong with it now or will be soon, "" if nothing is."""
        if self.kind == REVOCATIONS:
            return "is past its next update" if now_s > self.ends_s else ""
        if now_s > self.ends_s:
            return "has ended"
        if now_s < self.begins_s:
            return "is not valid yet; is the clock of this machine right?"
        life_s = self.ends_s - self.begins_s
        # One of a short life would otherwise never be well.
        if self.ends_s - now_s < (WARN_BEFORE_S if life_s > SHORT_LIFE_S else life_s / 3):
            days = self.days_left(now_s)
            return f"ends in {days} days" if days > 1 else "ends within two days"
        if self.names_no_host:
            return "has no subjectAltName, so clients refuse it; its common name does not count"
        return ""


class CertificateDates:
    """What is dated in some files, as they are now. ``wall_s`` gives Unix seconds."""

    def __init__(self, files: Sequence[Watched], wall_s: Callable[[], float] = time.time) -> None:
        self.files = tuple(files)
        self._wall_s = wall_s
        self._seen: dict[Watched, Stamp] = {}
        self._found: dict[Watched, list[Dated]] = {}
        self._told_s: dict[Dated, float] = {}

    def found(self) -> list[Dated]:
        """Return all; of several in a file with one name that which lasts longest.

        A file that can not be read now counts as it was. Never raises.
        """
        for file in self.files:
            now = stamp((file.path,))
            if now == self._seen.get(file):
                continue
            self._seen[file] = now
            try:
                self._found[file] = _read(file)
            except ValueError as error:
                log.warning("the dates of a file are not known", extra={"reason": str(error)})
        return [one for file in self.files for one in self._found.get(file, ())]

    def troubles(self) -> list[tuple[Dated, str]]:
        """Return what needs somebody's attention, and why; each file is told of once."""
        now_s = self._wall_s()
        every = {(one.path, one.name): (one, one.trouble(now_s)) for one in self.found()}
        return [(one, trouble) for one, trouble in every.values() if trouble]

    def warn(self) -> None:
        """Log what needs attention, unless that was done within the last day."""
        now_s = self._wall_s()
        troubles = self.troubles()
        recently = {
            one: told_s for one, told_s in self._told_s.items() if 0 <= now_s - told_s < DAY_S
        }
        for one, trouble in troubles:
            if one not in recently:
                what = "revocation list" if one.kind == REVOCATIONS else "certificate"
                fields = {"file": one.path, "subject": one.name, "reason": f"it {trouble}"}
                log.warning("a %s needs attention", what, extra=fields)
        self._told_s = {one: recently.get(one, now_s) for one, _ in troubles}


def _read(file: Watched) -> list[Dated]:
    """Return what is dated in a file; raise ValueError if it can not be read."""
    port, kind, path = file
    found: list[Dated] = []
    if kind == REVOCATIONS:
        found += [
            Dated(port, kind, one.issuer, path, 0, one.next_update_s)
            for one in read_lists(path)
            if one.next_update_s is not None
        ]
    else:
        blocks = pem.certificates(path)
        for number, block in enumerate(pem.from_the_owner(blocks) if kind == SERVER else blocks):
            read = der.read_certificate(block.der)
            hostless = kind == SERVER and number == 0 and not read.has_alternative_names
            found.append(Dated(port, kind, read.name, path, read.begins_s, read.ends_s, hostless))
    found.sort(key=lambda one: one.ends_s)
    return list({one.name: one for one in found}.values())


# --- renewal --------------------------------------------------------------------------------------

LOOK_INTERVAL_S = 10.0
RETRY_S = 3600.0  # there is a month for it


class Upkeep:
    """Renews the certificates that a server signed itself, and warns of the others.

    Args:
        dates: of all certificates that the server uses.
        own: each makes a pair anew if it is in its last month; raises DiskFailed.
        authority: returns who vouches for the client port now.
        store: keeps that for `dqlite-py token`, called when it has changed; raises DiskFailed.
        periodic: further work for each round, called on the event loop.
    """

    def __init__(
        self,
        dates: CertificateDates,
        own: Sequence[Callable[[], object]],
        authority: Callable[[], bytes],
        store: Callable[[bytes], None],
        periodic: Sequence[Callable[[], None]] = (),
    ) -> None:
        self._periodic = periodic
        self.dates = dates
        self._own = own
        self._authority = authority
        self._store = store
        self._stored: bytes | None = None

    async def run(self) -> None:
        """Look at everything every 10 s until cancelled; at once over if there is nothing."""
        loop, retry_at_s = asyncio.get_running_loop(), 0.0
        while self.dates.files:
            self.dates.warn()
            await asyncio.sleep(LOOK_INTERVAL_S)
            for work in self._periodic:
                work()
            if loop.time() < retry_at_s:
                continue
            try:
                # Writing may take long on a slow disk.
                await asyncio.to_thread(self._tend)
            except DiskFailed as error:
                log.error("own certificates can not be renewed", extra={"reason": str(error)})
                retry_at_s = loop.time() + RETRY_S

    def _tend(self) -> None:
        for renew in self._own:
            renew()
        self.store_authority()

    def store_authority(self) -> None:
        """Store the client port's CA unless that is done already; raises DiskFailed."""
        bundle = self._authority()
        if bundle != self._stored:
            self._store(bundle)
            self._stored = bundle
