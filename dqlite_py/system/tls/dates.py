"""Monitoring of certificate expiry, and renewal of the certificates that a server signs itself."""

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
SHORT_LIFE_S = 14 * DAY_S  # certificates with such a short lifetime are renewed automatically

SERVER, CLIENT, AUTHORITY, REVOCATIONS = "server", "client", "authority", "revocations"


class Watched(NamedTuple):
    """A TLS file to monitor. ``port`` is ``client`` or ``peer``; ``kind`` is the file's role."""

    port: str
    kind: str
    path: str


@dataclass(frozen=True, slots=True)
class Dated:
    """The validity period of one certificate or revocation list that a server uses."""

    port: str
    kind: str  # SERVER_CERT if the port presents it, CLIENT_CERT if this server dials with it
    name: str  # the common name; for a revocation list, that of its issuer
    path: str
    begins_s: int  # this and the next are Unix times
    ends_s: int
    names_no_host: bool = False

    def days_left(self, now_s: float) -> int:
        """Return the number of whole days until expiry; negative once it has passed."""
        return int((self.ends_s - now_s) // DAY_S)

    def trouble(self, now_s: float) -> str:
        """Return a short description of a current or upcoming problem, or "" if there is none."""
        if self.kind == REVOCATIONS:
            return "is past its next update" if now_s > self.ends_s else ""
        if now_s > self.ends_s:
            return "has ended"
        if now_s < self.begins_s:
            return "is not valid yet; is the clock of this machine right?"
        life_s = self.ends_s - self.begins_s
        # A short-lived certificate would otherwise always be within the warning period.
        if self.ends_s - now_s < (WARN_BEFORE_S if life_s > SHORT_LIFE_S else life_s / 3):
            days = self.days_left(now_s)
            return f"ends in {days} days" if days > 1 else "ends within two days"
        if self.names_no_host:
            return "has no subjectAltName, so clients refuse it; its common name does not count"
        return ""


class CertificateDates:
    """Tracks the validity periods in a set of TLS files. ``wall_s`` returns Unix time."""

    def __init__(self, files: Sequence[Watched], wall_s: Callable[[], float] = time.time) -> None:
        self.files = tuple(files)
        self._wall_s = wall_s
        self._seen: dict[Watched, Stamp] = {}
        self._found: dict[Watched, list[Dated]] = {}
        self._told_s: dict[Dated, float] = {}

    def found(self) -> list[Dated]:
        """Return the validity periods in all files, rereading those that changed. Never raises.

        Of several certificates with one name in a file, the one that expires last is returned. An
        unreadable file keeps its previous result.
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
        """Return the certificates and revocation lists that have a problem, and describe it."""
        now_s = self._wall_s()
        every = {(one.path, one.name): (one, one.trouble(now_s)) for one in self.found()}
        return [(one, trouble) for one, trouble in every.values() if trouble]

    def warn(self) -> None:
        """Log a warning for each problem, at most once a day."""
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
    """Return the validity periods in a file; raise ValueError if it cannot be read."""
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
RETRY_S = 3600.0  # renewal starts a month before expiry


class Upkeep:
    """Renews the certificates that a server signed itself, and warns before the others expire.

    Args:
        dates: monitors all certificates that the server uses.
        own: functions that each renew a key pair in its last month; they raise DiskFailed.
        authority: returns the current CA bundle of the client port.
        store: saves a changed bundle for `dqlite-py token`; raises DiskFailed.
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
        """Check and renew certificates every 10 s until cancelled.

        Returns at once without TLS files.
        """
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
