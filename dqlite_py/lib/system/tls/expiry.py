"""Monitoring of certificate expiry, and renewal of the certificates that a server signs itself."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from dqlite_py.errors import DiskFailed
from dqlite_py.lib.system.tls import der, pem
from dqlite_py.lib.system.tls.contexts import read_revocation_lists
from dqlite_py.lib.system.tls.pem import FileStamps, stat_fingerprints

log = logging.getLogger(__name__)

DAY_S = 86400
EXPIRY_WARNING_S = 30 * DAY_S
SHORT_LIFETIME_S = 14 * DAY_S  # certificates with such a short lifetime are renewed automatically

SERVER_CERT, CLIENT_CERT, CA_CERT, CRL = "server", "client", "authority", "revocations"


class WatchedTlsFile(NamedTuple):
    """A TLS file whose expiry is monitored.

    ``port`` is ``client`` or ``peer``. ``kind`` says whether the file holds a server certificate, a
    client certificate, CAs or revocation lists.
    """

    port: str
    kind: str
    path: str


@dataclass(frozen=True, slots=True)
class CertificateValidity:
    """The validity period of one certificate or revocation list that a server uses."""

    port: str
    kind: str  # SERVER_CERT if the port presents it, CLIENT_CERT if this server dials with it
    name: str  # the common name; for a revocation list, that of its issuer
    path: str
    not_before_s: int  # this and the next are Unix times
    not_after_s: int
    lacks_alternative_names: bool = False

    def days_left(self, now_s: float) -> int:
        """Return the number of whole days until expiry; negative once it has passed."""
        return int((self.not_after_s - now_s) // DAY_S)

    def problem(self, now_s: float) -> str:
        """Describe a problem of the certificate or revocation list, such as a near expiry.

        Returns "" if there is none.
        """
        if self.kind == CRL:
            return "is past its next-update time" if now_s > self.not_after_s else ""
        if now_s > self.not_after_s:
            return "has expired"
        if now_s < self.not_before_s:
            return "is not valid yet; check this machine's clock"
        life_s = self.not_after_s - self.not_before_s
        # A short-lived certificate would otherwise always be within the warning period.
        if self.not_after_s - now_s < (EXPIRY_WARNING_S if life_s > SHORT_LIFETIME_S else life_s / 3):
            days = self.days_left(now_s)
            return f"expires in {days} days" if days > 1 else "expires within two days"
        if self.lacks_alternative_names:
            return "has no subjectAltName, so clients reject it; they ignore the common name"
        return ""


class ExpiryMonitor:
    """Watches TLS files for certificates and revocation lists that have expired or soon will.

    ``wall_s`` returns the current Unix time.
    """

    def __init__(self, files: Sequence[WatchedTlsFile], wall_s: Callable[[], float] = time.time) -> None:
        self.files = tuple(files)
        self._wall_s = wall_s
        self._seen: dict[WatchedTlsFile, FileStamps] = {}
        self._validities: dict[WatchedTlsFile, list[CertificateValidity]] = {}
        self._logged_s: dict[CertificateValidity, float] = {}

    def validities(self) -> list[CertificateValidity]:
        """Return the validity period of each monitored certificate and revocation list.

        Changed files are read again. If a file has several certificates with the same name, only
        the one that expires last is returned. An unreadable file keeps its previous result, so this
        never raises.
        """
        for file in self.files:
            now = stat_fingerprints((file.path,))
            if now == self._seen.get(file):
                continue
            self._seen[file] = now
            try:
                self._validities[file] = _read(file)
            except ValueError as error:
                log.warning("cannot read the expiry date of a TLS file", extra={"reason": str(error)})
        return [one for file in self.files for one in self._validities.get(file, ())]

    def problems(self) -> list[tuple[CertificateValidity, str]]:
        """Return the certificates and revocation lists with a problem, such as a near expiry.

        Each comes in a pair with a description of its problem.
        """
        now_s = self._wall_s()
        every = {(one.path, one.name): (one, one.problem(now_s)) for one in self.validities()}
        return [(one, problem) for one, problem in every.values() if problem]

    def log_problems(self) -> None:
        """Warn about each certificate or revocation list that is invalid or expires soon.

        Each is logged at most once a day.
        """
        now_s = self._wall_s()
        problems = self.problems()
        recently = {
            validity: logged_s for validity, logged_s in self._logged_s.items() if 0 <= now_s - logged_s < DAY_S
        }
        for validity, problem in problems:
            if validity not in recently:
                what = "revocation list" if validity.kind == CRL else "certificate"
                fields = {"file": validity.path, "subject": validity.name, "reason": f"it {problem}"}
                log.warning("a %s needs attention", what, extra=fields)
        self._logged_s = {validity: recently.get(validity, now_s) for validity, _ in problems}


def _read(file: WatchedTlsFile) -> list[CertificateValidity]:
    """Return the validity period of each certificate or revocation list in a file.

    Raises ValueError if the file cannot be read.
    """
    port, kind, path = file
    validities: list[CertificateValidity] = []
    if kind == CRL:
        validities += [
            CertificateValidity(port, kind, one.issuer, path, 0, one.next_update_s)
            for one in read_revocation_lists(path)
            if one.next_update_s is not None
        ]
    else:
        blocks = pem.read_certificates(path)
        for number, block in enumerate(pem.sort_leaf_first(blocks) if kind == SERVER_CERT else blocks):
            read = der.read_certificate(block.der)
            hostless = kind == SERVER_CERT and number == 0 and not read.has_alternative_names
            validities.append(
                CertificateValidity(port, kind, read.name, path, read.not_before_s, read.not_after_s, hostless)
            )
    validities.sort(key=lambda one: one.not_after_s)
    return list({one.name: one for one in validities}.values())


# --- renewal --------------------------------------------------------------------------------------

CHECK_INTERVAL_S = 10.0
RENEWAL_RETRY_S = 3600.0  # renewal starts a month before expiry


@dataclass(eq=False)
class CertificateRenewer:
    """Renews the certificates that a server signed itself, and warns before the others expire.

    Args:
        expiry_monitor: monitors all certificates that the server uses.
        renewals: functions that each renew a key pair in its last month; they raise DiskFailed.
        read_ca_bundle: returns the current CA bundle of the client port.
        save_ca_bundle: saves a changed bundle for `dqlite-py token`; raises DiskFailed.
        periodic: further work for each round, called on the event loop.
    """

    expiry_monitor: ExpiryMonitor
    renewals: Sequence[Callable[[], object]]
    read_ca_bundle: Callable[[], bytes]
    save_ca_bundle: Callable[[bytes], None]
    periodic: Sequence[Callable[[], None]] = ()
    _stored: bytes | None = field(default=None, init=False)

    async def run(self) -> None:
        """Every 10 s, warn about expiring certificates and renew those that the server signed.

        Returns immediately if the server uses no TLS files.
        """
        loop, retry_at_s = asyncio.get_running_loop(), 0.0
        while self.expiry_monitor.files:
            self.expiry_monitor.log_problems()
            await asyncio.sleep(CHECK_INTERVAL_S)
            for work in self.periodic:
                work()
            if loop.time() < retry_at_s:
                continue
            try:
                # Writing may take long on a slow disk.
                await asyncio.to_thread(self._renew)
            except DiskFailed as error:
                log.error("cannot renew the self-signed certificates; will retry", extra={"reason": str(error)})
                retry_at_s = loop.time() + RENEWAL_RETRY_S

    def _renew(self) -> None:
        for renew in self.renewals:
            renew()
        self.store_ca_bundle()

    def store_ca_bundle(self) -> None:
        """Save the client port's CA bundle for `dqlite-py token`, if it has changed.

        Raises DiskFailed if it cannot be written.
        """
        bundle = self.read_ca_bundle()
        if bundle != self._stored:
            self.save_ca_bundle(bundle)
            self._stored = bundle
