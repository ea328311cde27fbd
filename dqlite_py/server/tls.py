"""From settings to the TLS contexts of one server: for its clients, its peers, and joining."""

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
"""Keeps a pair of the server's own, or makes it; returns its paths or raises DiskFailed."""


class ClientAuthority:
    """The bundle that vouches for the certificate of the client port, as the files are now."""

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._seen: object = None
        self._bundle = b""

    def pem(self) -> bytes:
        """Return the bundle, empty if there is none; what was found last if a file is away."""
        found = stamp(self._files.paths())
        if found != self._seen:
            try:
                self._bundle = find_authority(self._files)
            except ValueError as error:  # in the middle of a renewal
                log.warning("the authority can not be told", extra={"reason": str(error)})
            self._seen = found
        return self._bundle


@dataclass(frozen=True, slots=True)
class Security:
    """What connections are made under; None where there is no TLS."""

    clients: ssl.SSLContext | None
    authority: ClientAuthority | None  # of ``clients``
    peers: NetworkTls | None
    joining: TlsFiles  # what is shown to a server that is joined through, and trusted
    upkeep: Upkeep  # of all these files, while the server runs
    signing: SigningKeys | None = None  # of JSON web tokens
    enrollment: EnrollmentService | None = None  # only with the certificates of install.sh

    def serve_enrollment(self, token: Token, view: MemberView | None = None) -> None:
        """Serve machines that know ``token``; ``view`` is None until the member runs."""
        if self.enrollment is not None:
            self.enrollment.token, self.enrollment.view = token, view


def secure(
    config: ServerConfig,
    datadir: DataDir,
    disk: Disk,
    refused: Callable[[str], None] | None = None,
) -> Security:
    """Read the files that the settings name, or make them where the settings say so.

    Certificates of the server's own making lie in ``pki/`` of the data directory, which is open.
    Settings without effect are logged. ``refused`` is told of each failed handshake whose it was,
    ``client`` or ``peer``. Raises StartRefused naming the file that does not do, and DiskFailed.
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
    """Return what closes the connections of removed CAs; enrollment requests trigger it too."""
    contexts = [clients] if peers is None else [clients, peers.listening, peers.dialling]
    work = [each.close_untrusted for each in contexts if isinstance(each, FollowingContext)]
    if enrollment is None:
        return work
    enrollment.refreshers = work
    return [*work, enrollment.end_audit_window]


def _watched(port: str, side: TlsConfig, files: TlsFiles) -> list[Watched]:
    """Return the files of one side that have a date."""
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
        # Nobody vouches for certificates that each member made for itself (etcd behaviour).
        verify_server=side.has_pair,
        allowed=Allowed(side.allowed_names, side.allowed_hosts),
    )
    return NetworkTls(listening, dialling)


def joining_files(settings: SecurityConfig) -> TlsFiles:
    """Return what a joiner shows to, and expects of, the client port of a member."""
    side = settings.client
    shown = TlsFiles(side.cert_file, side.key_file, side.trusted_ca_file)
    return _dialled_with(side, shown)


def _dialled_with(side: TlsConfig, files: TlsFiles) -> TlsFiles:
    """Return ``files`` with the pair for dialling, which may be one of its own."""
    if not side.client_cert_file:
        return TlsFiles(files.certificate, files.key, files.authorities)
    return TlsFiles(side.client_cert_file, side.client_key_file, files.authorities)


def _own_pairs(config: ServerConfig, datadir: DataDir) -> dict[str, OwnPair]:
    """Return what makes the pairs of the sides that are to have one of the server's own."""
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
    # Only here is the package that signs certificates needed.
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
    """Return the files of one side; a pair that was given goes before one of our own."""
    certificate, key = (side.cert_file, side.key_file) if own is None else own()
    return TlsFiles(certificate, key, side.trusted_ca_file, side.crl_file)


def _signing(settings: JwtConfig | None) -> SigningKeys | None:
    """Read the keys of tokens; raise StartRefused, naming what is wrong with them."""
    if settings is None:
        return None
    # Cryptography takes 9 MB of memory, which members without such tokens need not spend.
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
    """Leave the bundle where ``dqlite-py token`` finds it; remove what is not true any more."""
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
    """Return lines on settings without effect; ``client`` and ``peer`` are the listening URLs.

    The cases are etcd's.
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
