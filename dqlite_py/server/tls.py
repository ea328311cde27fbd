"""Construction of a server's TLS contexts for clients, for peers and for joining."""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from dqlite_py.cluster.address_certificates import AddressCertifier
from dqlite_py.cluster.ca_names import USER_ORG_UNIT, WITNESS_ORG_UNIT, is_managed
from dqlite_py.cluster.enrollment_service import EnrollmentService, RunningMemberInfo
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DiskFull, StartRefused, classify_disk_error
from dqlite_py.lib.config import Endpoint, JwtConfig, SecurityConfig, ServerConfig, TlsConfig
from dqlite_py.lib.seams import Disk, replace_file
from dqlite_py.lib.system.network import NetworkTls
from dqlite_py.lib.system.tls import expiry
from dqlite_py.lib.system.tls.authority import find_ca_bundle
from dqlite_py.lib.system.tls.contexts import (
    HandshakeLimiter,
    ReloadingTlsContext,
    SubjectAllowlist,
    TlsFiles,
    TlsPolicy,
    client_context,
    server_context,
)
from dqlite_py.lib.system.tls.pem import stat_fingerprints
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.server.offer import read_offer

if TYPE_CHECKING:
    from dqlite_py.etcd.auth.jwt_tokens import SigningKeys

log = logging.getLogger(__name__)

TLS_PORT_NAMES = ("client", "peer")
CLIENT_ALPN = ("h2", "http/1.1")
HTTP_ONLY_ALPN = ("http/1.1",)  # the metrics port and --listen-client-http-urls do not speak HTTP/2
TLS_VERSIONS = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}
SelfSignedPairFactory = Callable[[], tuple[str, str]]
"""Creates or renews a self-signed key pair if necessary, and returns its two paths.

Raises DiskFailed.
"""


class ClientCaBundle:
    """The CA bundle that verifies the client port's certificate, reloaded when the files change."""

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._seen: object = None
        self._bundle = b""

    def pem(self) -> bytes:
        """Return the CA bundle as PEM, or empty bytes if there is none.

        If a file cannot be read, for example during a renewal, the previously loaded bundle is
        returned.
        """
        current = stat_fingerprints(self._files.paths())
        if current != self._seen:
            try:
                self._bundle = find_ca_bundle(self._files)
            except ValueError as error:  # the files are being renewed
                log.warning("cannot reload the CA bundle; using the previous one", extra={"reason": str(error)})
            self._seen = current
        return self._bundle


@dataclass(frozen=True, slots=True)
class ServerTls:
    """A server's TLS contexts for the client and peer ports, and its keys for signing JWTs.

    A context is None if its port does not use TLS.
    """

    client_context: ssl.SSLContext | None
    client_ca: ClientCaBundle | None  # verifies the client port
    peer_tls: NetworkTls | None
    join_files: TlsFiles  # the certificate and CAs for calling another member's client port
    renewal: expiry.CertificateRenewer  # watches and renews the files while the server runs
    jwt_keys: SigningKeys | None = None
    enrollment: EnrollmentService | None = None  # only with the certificates of install.sh
    certifier: AddressCertifier = field(default_factory=AddressCertifier)
    http_context: ssl.SSLContext | None = None  # like ``client_context``, for the ports that speak only HTTP/1.1

    @property
    def verifies_peer_hosts(self) -> bool:
        """Whether a member's certificate must name the dialed host, as with the operator's own CA."""
        return self.peer_tls is not None and self.peer_tls.client_context.check_hostname

    def certify_address(self, address: str) -> None:
        """Present certificates that are also valid for ``address``. With "", present the files as they are."""
        if address != self.certifier.address:
            self.certifier.address = address
            for context in (self.client_context, self.http_context, self.peer_tls and self.peer_tls.server_context):
                if isinstance(context, ReloadingTlsContext):
                    context.reload()

    def serve_enrollment(self, token: ClusterToken, member_info: RunningMemberInfo | None = None) -> None:
        """Start serving enrollment requests, the first contact of a machine that wants to join.

        Such a machine has no certificate yet, and authenticates with the cluster's secret
        ``token``. ``member_info`` describes this member, and is None until the member is running.
        Does nothing unless the server uses the certificates that install.sh creates.
        """
        if self.enrollment is not None:
            self.enrollment.token, self.enrollment.member_info = token, member_info


def load_server_tls(
    config: ServerConfig, datadir: DataDir, disk: Disk, on_tls_failure: Callable[[str], None] | None = None
) -> ServerTls:
    """Load the configured certificates and keys, or generate self-signed ones for auto TLS.

    Generated certificates are stored in ``pki/`` of the open data directory. Settings that have no
    effect are logged. ``on_tls_failure`` is called with ``client`` or ``peer`` for each failed
    handshake. Raises StartRefused, naming the unusable file, and DiskFailed.
    """
    own, settings = config.member, config.security
    for line in ineffective_setting_warnings(settings, own.listen_client_urls, own.listen_peer_urls):
        log.warning("a TLS setting has no effect", extra={"reason": line})
    policy = _policy(settings)
    refusals = {
        port: HandshakeLimiter(port, partial(on_tls_failure, port) if on_tls_failure else None)
        for port in TLS_PORT_NAMES
    }
    sides = {"client": settings.client, "peer": settings.peer}
    pairs = _self_signed_factories(config, datadir)
    files = {port: _files(side, pairs.get(port)) for port, side in sides.items() if side.enabled}
    clients, http, authority, peers, certifier = None, None, None, None, AddressCertifier()
    enrollment = EnrollmentService.create_if_ca_is_managed(*(tls_files.ca_bundle for tls_files in files.values()))
    if enrollment:
        enrollment.read_offer = partial(read_offer, config)
    if "client" in files:
        offering = partial(
            _client_port_context, settings.client, files["client"], policy, refusals["client"], enrollment, certifier
        )
        clients, http = offering(CLIENT_ALPN), offering(HTTP_ONLY_ALPN) if _has_https_only_port(config) else None
        authority = ClientCaBundle(files["client"])
    if "peer" in files:
        peers = _peer_contexts(settings.peer, files["peer"], policy, refusals["peer"], enrollment, certifier)
    store = partial(_store_authority, disk, datadir)
    watched = [one for port in files for one in _watched_files(port, sides[port], files[port])]
    renewal = expiry.CertificateRenewer(
        expiry.ExpiryMonitor(watched),
        list(pairs.values()),
        bytes if authority is None else authority.pem,
        store,
        _periodic_work([clients, http], peers, enrollment),
    )
    try:
        renewal.store_ca_bundle()
    except DiskFull as error:  # it is retried while the server runs
        log.warning(
            "cannot store the CA bundle; `dqlite-py token` may print an outdated CA hash", extra={"reason": str(error)}
        )
    renewal.expiry_monitor.log_problems()
    signing = _load_signing_keys(config.authentication.jwt)
    return ServerTls(clients, authority, peers, join_tls_files(settings), renewal, signing, enrollment, certifier, http)


def _has_https_only_port(config: ServerConfig) -> bool:
    """Return whether a port without gRPC uses TLS."""
    urls = (*config.member.listen_metrics_urls, *config.serving.http_urls)
    return any(Endpoint.parse("listen-urls", url).uses_tls for url in urls)


def _periodic_work(
    clients: list[ssl.SSLContext | None], peers: NetworkTls | None, enrollment: EnrollmentService | None
) -> list[Callable[[], None]]:
    """Return the callbacks that the certificate renewal task runs periodically.

    Each TLS context that can be reloaded gets a callback. It closes connections whose certificate
    was signed by a CA that is no longer trusted.

    ``enrollment`` is the service that admits new machines, or None. If it is given, it receives the
    same callbacks, and runs them before each of its responses. The returned list then has one more
    callback, which resets the rate limit of that service's audit logging.
    """
    contexts = clients if peers is None else [*clients, peers.server_context, peers.client_context]
    work = [context.close_untrusted for context in contexts if isinstance(context, ReloadingTlsContext)]
    if enrollment is None:
        return work
    enrollment.refresh_callbacks = work
    return [*work, enrollment.reset_audit_rate_limit_if_due]


def _watched_files(port: str, side: TlsConfig, files: TlsFiles) -> list[expiry.WatchedTlsFile]:
    """Return the certificate, CA and revocation list files of one port, whose expiry dates the
    server monitors.
    """
    every = (
        expiry.WatchedTlsFile(port, expiry.SERVER_CERT, files.certificate),
        expiry.WatchedTlsFile(port, expiry.CLIENT_CERT, side.client_cert_file),
        expiry.WatchedTlsFile(port, expiry.CA_CERT, files.ca_bundle),
        expiry.WatchedTlsFile(port, expiry.CRL, files.revocation_lists),
    )
    return [file for file in every if file.path]


def _client_port_context(
    side: TlsConfig,
    files: TlsFiles,
    policy: TlsPolicy,
    refusals: HandshakeLimiter,
    enrollment: EnrollmentService | None,
    certifier: AddressCertifier,
    alpn: Sequence[str],
) -> ssl.SSLContext:
    return server_context(
        files,
        policy=policy,
        verify_clients=side.verifies_clients,
        alpn=alpn,
        monitor=refusals,
        allowed=SubjectAllowlist(hosts=side.allowed_hosts, refused_unit=WITNESS_ORG_UNIT),
        reissue=partial(certifier.reissue, files),
        responder=enrollment,
    )


def _peer_contexts(
    side: TlsConfig,
    files: TlsFiles,
    policy: TlsPolicy,
    refusals: HandshakeLimiter,
    enrollment: EnrollmentService | None,
    certifier: AddressCertifier,
) -> NetworkTls:
    listening = server_context(
        files,
        policy=policy,
        verify_clients=side.verifies_clients,
        monitor=refusals,
        allowed=SubjectAllowlist(side.allowed_names, side.allowed_hosts, refused_unit=USER_ORG_UNIT),
        reissue=partial(certifier.reissue, files),
        responder=enrollment,
    )
    dialling = client_context(
        _outgoing_tls_files(side, files),
        policy=policy,
        # No CA can verify the certificates that members generate for themselves (etcd behaviour).
        verify_server=side.has_key_pair,
        allowed=SubjectAllowlist(side.allowed_names, side.allowed_hosts),
        # The installer's CA certifies only members as servers, and the peer handshake verifies the member's id.
        accepts_any_host=is_managed,
    )
    return NetworkTls(listening, dialling)


def join_tls_files(settings: SecurityConfig) -> TlsFiles:
    """Return the certificate and the trusted CAs with which a joining server connects to an
    existing member's client port.
    """
    side = settings.client
    shown = TlsFiles(side.cert_file, side.key_file, side.trusted_ca_file)
    return _outgoing_tls_files(side, shown)


def _outgoing_tls_files(side: TlsConfig, files: TlsFiles) -> TlsFiles:
    """Return the TLS files for outgoing connections: the separate client certificate if one is
    configured, and otherwise the server certificate.
    """
    if not side.client_cert_file:
        return TlsFiles(files.certificate, files.key, files.ca_bundle)
    return TlsFiles(side.client_cert_file, side.client_key_file, files.ca_bundle)


def _self_signed_factories(config: ServerConfig, datadir: DataDir) -> dict[str, SelfSignedPairFactory]:
    """Return a mapping from port name ("client" or "peer") to a function that creates or renews the
    port's self-signed certificate.

    Only ports that use auto TLS are included.
    """
    own, settings = config.member, config.security
    client_urls = (*own.listen_client_urls, *own.advertise_client_urls, *own.listen_metrics_urls)
    peer_urls = (*own.listen_peer_urls, *own.advertise_peer_urls)
    return {
        port: partial(_ensure_pair, datadir.pki_path, port, urls, settings.self_signed_years)
        for port, side, urls in (("client", settings.client, client_urls), ("peer", settings.peer, peer_urls))
        if side.auto_tls and not side.has_key_pair
    }


def _ensure_pair(directory: str, port: str, urls: Sequence[str], validity_years: int) -> tuple[str, str]:
    # Imported late: only auto TLS needs `cryptography`.
    from dqlite_py.lib.system.tls.self_signed import ensure_key_pair, now_utc

    endpoints = [Endpoint.parse("listen-urls", url) for url in urls]
    hosts = [endpoint.host for endpoint in endpoints if endpoint.host and not endpoint.is_wildcard]
    try:
        return ensure_key_pair(
            directory, f"auto-{port}", [*hosts, "localhost"], validity_years=validity_years, now=now_utc()
        )
    except OSError as error:
        failure = classify_disk_error(directory, error)
        pair = f"{directory}/auto-{port}.crt", f"{directory}/auto-{port}.key"
        if not isinstance(failure, DiskFull) or not all(map(os.path.exists, pair)):
            raise failure from error
        log.warning("a certificate cannot be renewed yet", extra={"reason": str(failure)})
        return pair


def _files(side: TlsConfig, own: SelfSignedPairFactory | None) -> TlsFiles:
    """Return the TLS files of one port.

    If the function ``own`` is given, it supplies a self-signed certificate and key. Otherwise the
    configured files are used.
    """
    certificate, key = (side.cert_file, side.key_file) if own is None else own()
    return TlsFiles(certificate, key, side.trusted_ca_file, side.crl_file)


def _load_signing_keys(settings: JwtConfig | None) -> SigningKeys | None:
    """Load the keys that sign JSON web tokens; raise StartRefused if they are unusable."""
    if settings is None:
        return None
    # `cryptography` takes 9 MB of memory, which servers without such tokens should not spend.
    from dqlite_py.etcd.auth.jwt_tokens import InvalidSigningKey, load_signing_keys

    try:
        private, public = map(_read_file, (settings.private_key_file, settings.public_key_file))
        return load_signing_keys(settings.sign_method, private, public)
    except OSError as error:
        reason = f"cannot read {error.filename}: {error.strerror}"
    except InvalidSigningKey as error:
        reason = str(error)
    raise StartRefused(reason=f"--auth-token: {reason}")


def _read_file(path: str) -> bytes:
    if not path:
        return b""
    with open(path, "rb") as file:
        return file.read()


def _store_authority(disk: Disk, datadir: DataDir, bundle: bytes) -> None:
    """Write the CA bundle into the data directory, where the ``dqlite-py token`` command reads it.

    An empty bundle removes the file.
    """
    path = datadir.ca_bundle_path
    try:
        if bundle and disk.exists(path) and disk.read(path) == bundle:
            return
        if bundle:
            disk.mkdir(os.path.dirname(path))
            replace_file(disk, path, bundle)
        elif disk.exists(path):
            disk.unlink(path)
    except OSError as error:
        raise classify_disk_error(path, error) from error


def _policy(settings: SecurityConfig) -> TlsPolicy:
    newest = ssl.TLSVersion.MAXIMUM_SUPPORTED
    return TlsPolicy(
        TLS_VERSIONS[settings.min_version],
        TLS_VERSIONS[settings.max_version] if settings.max_version else newest,
        settings.ciphers,
    )


def ineffective_setting_warnings(security: SecurityConfig, client: Sequence[str], peer: Sequence[str]) -> list[str]:
    """Return a warning for each TLS setting that has no effect, in the same cases as etcd.

    ``client`` and ``peer`` are the listen URLs of the two ports.
    """
    lines = []
    for side, kind, prefix, urls in ((security.client, "client", "", client), (security.peer, "peer", "peer-", peer)):
        if side.auto_tls and side.has_key_pair:
            lines.append(f"ignoring {kind} auto TLS since certs given")
        for url in urls:
            if Endpoint.parse("listen-urls", url).uses_tls:
                continue
            if side.has_key_pair:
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
