"""Construction of a server's TLS contexts for clients, for peers and for joining."""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from dqlite_py.cluster.ca_names import USER_UNIT, WITNESS_UNIT
from dqlite_py.cluster.enrollment_service import EnrollmentService, MemberView
from dqlite_py.cluster.tokens import Token
from dqlite_py.config import (
    Endpoint,
    JwtConfig,
    SecurityConfig,
    ServerConfig,
    TlsConfig,
)
from dqlite_py.errors import DiskFull, StartRefused, disk_failure
from dqlite_py.journal.datadir import DataDir
from dqlite_py.records import dataclass
from dqlite_py.seams import Disk, replace_file
from dqlite_py.system.network import NetworkTls
from dqlite_py.system.tls.authority import find_authority
from dqlite_py.system.tls.contexts import (
    Allowed,
    FollowingContext,
    Refusals,
    TlsFiles,
    TlsPolicy,
    client_context,
    server_context,
)
from dqlite_py.system.tls.dates import (
    AUTHORITY,
    CLIENT,
    REVOCATIONS,
    SERVER,
    CertificateDates,
    Upkeep,
    Watched,
)
from dqlite_py.system.tls.pem import stamp

if TYPE_CHECKING:
    from dqlite_py.auth.signed_tokens import SigningKeys

log = logging.getLogger(__name__)

PORTS = ("client", "peer")
CLIENT_ALPN = ("h2", "http/1.1")
VERSIONS = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}
OwnPair = Callable[[], tuple[str, str]]
"""Creates or renews a self-signed key pair if necessary, and returns its two paths.

Raises DiskFailed.
"""


class ClientAuthority:
    """The CA bundle that verifies the client port's certificate, reloaded when the files change."""

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._seen: object = None
        self._bundle = b""

    def pem(self) -> bytes:
        """Return the bundle as PEM, empty if there is none.

        While a file is unreadable, return the last bundle.
        """
        found = stamp(self._files.paths())
        if found != self._seen:
            try:
                self._bundle = find_authority(self._files)
            except ValueError as error:  # the files are being renewed
                log.warning("the authority can not be told", extra={"reason": str(error)})
            self._seen = found
        return self._bundle


@dataclass(frozen=True, slots=True)
class Security:
    """A server's TLS contexts and related keys. A context is None if its port does not use TLS."""

    clients: ssl.SSLContext | None
    authority: ClientAuthority | None  # verifies the client port
    peers: NetworkTls | None
    joining: TlsFiles  # the certificate and CAs for calling another member's client port
    upkeep: Upkeep  # watches and renews the files while the server runs
    signing: SigningKeys | None = None
    enrollment: EnrollmentService | None = None  # only with the certificates of install.sh

    def serve_enrollment(self, token: Token, view: MemberView | None = None) -> None:
        """Start serving enrollment requests that prove ``token``.

        ``member_info`` is None until the member runs.
        """
        if self.enrollment is not None:
            self.enrollment.token, self.enrollment.view = token, view


def secure(
    config: ServerConfig,
    datadir: DataDir,
    disk: Disk,
    refused: Callable[[str], None] | None = None,
) -> Security:
    """Load the configured certificates and keys, or generate self-signed ones for auto TLS.

    Generated certificates are stored in ``pki/`` of the open data directory. Settings that have no
    effect are logged. ``on_tls_failure`` is called with ``client`` or ``peer`` for each failed
    handshake. Raises StartRefused, naming the unusable file, and DiskFailed.
    """
    own, settings = config.member, config.security
    for line in without_effect(settings, own.listen_client_urls, own.listen_peer_urls):
        log.warning("settings without effect", extra={"reason": line})
    policy = _policy(settings)
    refusals = {port: Refusals(port, partial(refused, port) if refused else None) for port in PORTS}
    sides = {"client": settings.client, "peer": settings.peer}
    pairs = _own_pairs(config, datadir)
    files = {port: _files(side, pairs.get(port)) for port, side in sides.items() if side.enabled}
    clients, authority, peers = None, None, None
    enrollment = EnrollmentService.for_ca_files(*(each.authorities for each in files.values()))
    if "client" in files:
        clients = _clients(settings.client, files["client"], policy, refusals["client"], enrollment)
        authority = ClientAuthority(files["client"])
    if "peer" in files:
        peers = _peers(settings.peer, files["peer"], policy, refusals["peer"], enrollment)
    store = partial(_store_authority, disk, datadir)
    watched = [one for port in files for one in _watched(port, sides[port], files[port])]
    upkeep = Upkeep(
        CertificateDates(watched),
        list(pairs.values()),
        bytes if authority is None else authority.pem,
        store,
        _periodic_work(clients, peers, enrollment),
    )
    try:
        upkeep.store_authority()
    except DiskFull as error:  # it is retried while the server runs
        log.warning("`dqlite-py token` may name an outdated CA", extra={"reason": str(error)})
    upkeep.dates.warn()
    signing = _signing(config.authentication.jwt)
    return Security(clients, authority, peers, joining_files(settings), upkeep, signing, enrollment)


def _periodic_work(
    clients: ssl.SSLContext | None, peers: NetworkTls | None, enrollment: EnrollmentService | None
) -> list[Callable[[], None]]:
    """Return the periodic callbacks that close connections whose CA was removed.

    Enrollment requests run them too.
    """
    contexts = [clients] if peers is None else [clients, peers.listening, peers.dialling]
    work = [each.close_untrusted for each in contexts if isinstance(each, FollowingContext)]
    if enrollment is None:
        return work
    enrollment.refreshers = work
    return [*work, enrollment.end_audit_window]


def _watched(port: str, side: TlsConfig, files: TlsFiles) -> list[Watched]:
    """Return the files of one port that have an expiry date."""
    every = (
        Watched(port, SERVER, files.certificate),
        Watched(port, CLIENT, side.client_cert_file),
        Watched(port, AUTHORITY, files.authorities),
        Watched(port, REVOCATIONS, files.revoked),
    )
    return [file for file in every if file.path]


def _clients(
    side: TlsConfig,
    files: TlsFiles,
    policy: TlsPolicy,
    refusals: Refusals,
    enrollment: EnrollmentService | None,
) -> ssl.SSLContext:
    return server_context(
        files,
        policy=policy,
        verify_clients=side.verifies_clients,
        alpn=CLIENT_ALPN,
        refusals=refusals,
        allowed=Allowed(hosts=side.allowed_hosts, refused_unit=WITNESS_UNIT),
        responder=enrollment,
    )


def _peers(
    side: TlsConfig,
    files: TlsFiles,
    policy: TlsPolicy,
    refusals: Refusals,
    enrollment: EnrollmentService | None,
) -> NetworkTls:
    listening = server_context(
        files,
        policy=policy,
        verify_clients=side.verifies_clients,
        refusals=refusals,
        allowed=Allowed(side.allowed_names, side.allowed_hosts, refused_unit=USER_UNIT),
        responder=enrollment,
    )
    dialling = client_context(
        _dialled_with(side, files),
        policy=policy,
        # No CA can verify the certificates that members generate for themselves (etcd behaviour).
        verify_server=side.has_pair,
        allowed=Allowed(side.allowed_names, side.allowed_hosts),
    )
    return NetworkTls(listening, dialling)


def joining_files(settings: SecurityConfig) -> TlsFiles:
    """Return the certificate and the CAs that a joiner uses at a member's client port."""
    side = settings.client
    shown = TlsFiles(side.cert_file, side.key_file, side.trusted_ca_file)
    return _dialled_with(side, shown)


def _dialled_with(side: TlsConfig, files: TlsFiles) -> TlsFiles:
    """Return the TLS files for outgoing connections, preferring the client certificate."""
    if not side.client_cert_file:
        return TlsFiles(files.certificate, files.key, files.authorities)
    return TlsFiles(side.client_cert_file, side.client_key_file, files.authorities)


def _own_pairs(config: ServerConfig, datadir: DataDir) -> dict[str, OwnPair]:
    """Return a factory of self-signed key pairs for each port that uses auto TLS, by port name."""
    own, settings = config.member, config.security
    client_urls = (*own.listen_client_urls, *own.advertise_client_urls, *own.listen_metrics_urls)
    peer_urls = (*own.listen_peer_urls, *own.advertise_peer_urls)
    return {
        port: partial(_ensure_pair, datadir.pki_path, port, urls, settings.self_signed_years)
        for port, side, urls in (
            ("client", settings.client, client_urls),
            ("peer", settings.peer, peer_urls),
        )
        if side.auto and not side.has_pair
    }


def _ensure_pair(
    folder: str, port: str, urls: Sequence[str], validity_years: int
) -> tuple[str, str]:
    # Imported late: only auto TLS needs `cryptography`.
    from dqlite_py.system.tls.self_signed import ensure_pair, now_utc

    endpoints = [Endpoint.parse("listen-urls", url) for url in urls]
    hosts = [one.host for one in endpoints if one.host and not one.is_everywhere]
    try:
        return ensure_pair(
            folder,
            f"auto-{port}",
            [*hosts, "localhost"],
            validity_years=validity_years,
            now=now_utc(),
        )
    except OSError as error:
        failure = disk_failure(folder, error)
        pair = f"{folder}/auto-{port}.crt", f"{folder}/auto-{port}.key"
        if not isinstance(failure, DiskFull) or not all(map(os.path.exists, pair)):
            raise failure from error
        log.warning("a certificate cannot be renewed yet", extra={"reason": str(failure)})
        return pair


def _files(side: TlsConfig, own: OwnPair | None) -> TlsFiles:
    """Return one port's TLS files: the self-signed pair of ``own``, or the configured pair."""
    certificate, key = (side.cert_file, side.key_file) if own is None else own()
    return TlsFiles(certificate, key, side.trusted_ca_file, side.crl_file)


def _signing(settings: JwtConfig | None) -> SigningKeys | None:
    """Load the keys that sign JSON web tokens; raise StartRefused if they are unusable."""
    if settings is None:
        return None
    # `cryptography` takes 9 MB of memory, which servers without such tokens should not spend.
    from dqlite_py.auth.signed_tokens import KeyUnusable, signing_keys

    try:
        private, public = map(_content, (settings.private_key_file, settings.public_key_file))
        return signing_keys(settings.sign_method, private, public)
    except OSError as error:
        reason = f"{error.filename}: {error.strerror}"
    except KeyUnusable as error:
        reason = str(error)
    raise StartRefused(reason=f"--auth-token: {reason}")


def _content(path: str) -> bytes:
    if not path:
        return b""
    with open(path, "rb") as file:
        return file.read()


def _store_authority(disk: Disk, datadir: DataDir, bundle: bytes) -> None:
    """Store the CA bundle for ``dqlite-py token``, or remove the file if the bundle is empty."""
    path = datadir.authority_path
    try:
        if bundle and disk.exists(path) and disk.read(path) == bundle:
            return
        if bundle:
            disk.mkdir(os.path.dirname(path))
            replace_file(disk, path, bundle)
        elif disk.exists(path):
            disk.unlink(path)
    except OSError as error:
        raise disk_failure(path, error) from error


def _policy(settings: SecurityConfig) -> TlsPolicy:
    newest = ssl.TLSVersion.MAXIMUM_SUPPORTED
    return TlsPolicy(
        VERSIONS[settings.min_version],
        VERSIONS[settings.max_version] if settings.max_version else newest,
        settings.ciphers,
    )


def without_effect(
    security: SecurityConfig, client: Sequence[str], peer: Sequence[str]
) -> list[str]:
    """Return a warning for each TLS setting that has no effect, in the same cases as etcd.

    ``client`` and ``peer`` are the listen URLs of the two ports.
    """
    lines = []
    for side, kind, prefix, urls in (
        (security.client, "client", "", client),
        (security.peer, "peer", "peer-", peer),
    ):
        if side.auto and side.has_pair:
            lines.append(f"ignoring {kind} auto TLS since certs given")
        for url in urls:
            if Endpoint.parse("listen-urls", url).secure:
                continue
            if side.has_pair:
                lines.append(
                    f"{url}: the scheme has no TLS while key and cert files are present; ignoring "
                    "key and cert files for this URL"
                )
            if side.client_cert_auth:
                lines.append(
                    f"{url}: the scheme has no TLS while --{prefix}client-cert-auth is enabled; "
                    "ignoring client cert auth for this URL"
                )
    return lines
