"""TLS contexts that reload their files when certificates are renewed while the server runs.

The module also controls admission: allowed subjects, revoked certificates, the limit on concurrent
handshakes, and the logging of failed handshakes.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import ssl
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from typing import Any, Protocol, cast
from weakref import WeakKeyDictionary

from dqlite_py.errors import StartRefused
from dqlite_py.lib.system import open_files
from dqlite_py.lib.system.tls import der, pem
from dqlite_py.lib.system.tls.established import EstablishedConnections, TrustAnchor, read_trust_anchors
from dqlite_py.lib.system.tls.pem import stat_fingerprints
from dqlite_py.lib.system.tls.trust import VERIFY_FLAGS, verifying_context

# --- describing and logging failed handshakes -----------------------------------------------------
log = logging.getLogger(__name__)

LOG_INTERVAL_S = 1.0
MAX_CONCURRENT_HANDSHAKES = 256
SLOW_HANDSHAKE_S = 1.0  # at the limit, older handshakes stop counting against it

# Descriptions of the OpenSSL error reasons that occur in practice.
_REASONS = {
    "HTTP_REQUEST": "the remote side sent plain HTTP to a TLS port",
    "WRONG_VERSION_NUMBER": "the remote side does not use TLS",
    "UNEXPECTED_EOF_WHILE_READING": "the remote side closed the connection",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the remote side presented no certificate",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the two sides have no TLS version in common",
    "UNSUPPORTED_PROTOCOL": "the two sides have no TLS version in common",
    "NO_SHARED_CIPHER": "the two sides have no cipher suite in common",
    "TLSV1_ALERT_UNKNOWN_CA": "the remote side does not trust the CA of this certificate",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the remote side rejected this certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the remote side rejected this certificate as expired",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "the remote side rejected this certificate's type or key usage",
    "SSLV3_ALERT_CERTIFICATE_REVOKED": "the remote side rejected this certificate as revoked",
    "NO_CERTIFICATE_ASSIGNED": "the key type does not match the certificate",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the remote side requires a client certificate",
}

# The reasons with which a handshake fails if the other side does not use TLS.
PLAINTEXT_PEER_REASONS = ("HTTP_REQUEST", "WRONG_VERSION_NUMBER", "UNEXPECTED_EOF_WHILE_READING")

_MISMATCHES = (62, 64)  # X509_V_ERR_HOSTNAME_MISMATCH, X509_V_ERR_IP_ADDRESS_MISMATCH
_NAMES_COUNT = " (only its subjectAltName is checked, not its common name)"

TOO_MANY_HANDSHAKES_MESSAGE = "too many TLS handshakes are in progress"
NOT_ALLOWED_MESSAGE = "certificate verification failed: its common name or host name is not allowed"
REVOKED_MESSAGE = "certificate verification failed: certificate revoked"


class SubjectNotAllowed(ssl.SSLError):
    """The certificate has a trusted issuer, but its subject is not on the allowlist."""

    reason = ""  # OpenSSL's errors have this attribute

    def __init__(self) -> None:
        super().__init__(1, NOT_ALLOWED_MESSAGE)


class CertificateRevoked(ssl.SSLError):
    """The other side's certificate is in a revocation list."""

    reason = ""

    def __init__(self) -> None:
        super().__init__(1, REVOKED_MESSAGE)


def describe_tls_error(error: ssl.SSLError) -> str:
    """Return a one-line description of a TLS error that an operator can act on."""
    if isinstance(error, ssl.SSLCertVerificationError):
        hint = _NAMES_COUNT if error.verify_code in _MISMATCHES else ""
        return f"certificate verification failed: {error.verify_message}{hint}"
    reason = error.reason or ""
    if reason in _REASONS:
        return _REASONS[reason]
    if isinstance(error, ssl.SSLEOFError):
        return _REASONS["UNEXPECTED_EOF_WHILE_READING"]
    return reason.lower().replace("_", " ") or str(error)


class HandshakeLimiter:
    """Limits the concurrent TLS handshakes of one port, and counts and logs the failed ones.

    It logs at most one line per second.

    Args:
        port: the purpose of the port, such as ``client`` or ``peer``.
        counted: called for each failure, to update a metric.
        now_s: returns monotonic seconds.
        handshakes_max: the limit on handshakes younger than SLOW_HANDSHAKE_S.
    """

    def __init__(
        self,
        port: str,
        counted: Callable[[], None] | None = None,
        now_s: Callable[[], float] = time.monotonic,
        handshakes_max: int = MAX_CONCURRENT_HANDSHAKES,
    ) -> None:
        self._port = port
        self._on_failure = counted
        self._now_s = now_s
        self._handshakes_max = handshakes_max
        self._next_line_s = float("-inf")
        self._suppressed = 0
        # Start times. The event loop drops a handshake silently if the client disconnects or times
        # out, and leaves it in a reference cycle that may not be collected for hours.
        self._in_progress: WeakKeyDictionary[ssl.SSLObject, float] = WeakKeyDictionary()
        self.failure_count = 0

    def admit(self, handshake: ssl.SSLObject) -> bool:
        """Return whether a TLS handshake may proceed under the limit on concurrent handshakes.

        A rejected handshake is recorded as a failure. On the peer port this is the only connection
        limit; on the client port it limits CPU use.

        When the limit is reached, slow handshakes stop counting against it, so that silent
        connections cannot lock out others. Slow handshakes still hold file descriptors until they
        time out. New handshakes are therefore also rejected when descriptors run low.
        """
        under_way = self._in_progress
        if handshake in under_way:
            return True
        if len(under_way) >= self._handshakes_max:
            self._forget_slow_handshakes()
        if len(under_way) >= self._handshakes_max or open_files.is_near_descriptor_limit():
            self.record_failure(TOO_MANY_HANDSHAKES_MESSAGE)
            return False
        under_way[handshake] = self._now_s()
        return True

    def on_handshake_done(self, handshake: ssl.SSLObject) -> None:
        """Stop counting a finished or failed TLS handshake against the concurrency limit."""
        self._in_progress.pop(handshake, None)

    def _forget_slow_handshakes(self) -> None:
        oldest_s = self._now_s() - SLOW_HANDSHAKE_S
        for handshake, began_s in list(self._in_progress.items()):
            if began_s < oldest_s:
                self.on_handshake_done(handshake)

    def record_failure(self, reason: str) -> None:
        """Count a failed handshake, and log it unless a line was logged in the last second.

        Never raises.
        """
        self.failure_count += 1
        if self._on_failure is not None:
            self._on_failure()
        now_s = self._now_s()
        if now_s < self._next_line_s:
            self._suppressed += 1
            return
        fields = {"port": self._port, "reason": reason}
        if self._suppressed:
            fields["more"] = str(self._suppressed)
        self._suppressed = 0
        self._next_line_s = now_s + LOG_INTERVAL_S
        log.warning("TLS handshake refused", extra=fields)


# --- restricting which certificates of a trusted CA are accepted ----------------------------------
@dataclass(frozen=True, slots=True)
class SubjectAllowlist:
    """An allowlist of certificate names: a peer's certificate must match at least one of them.

    If no names are listed, every name is allowed. ``common_names`` are compared with the subject's
    common name. ``hosts`` are matched against the subject alternative names, as in host name
    verification. They implement etcd's --peer-cert-allowed-cn and --*-cert-allowed-hostname. A
    certificate with the organizational unit ``refused_unit`` is rejected whatever its names are.
    """

    common_names: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    refused_unit: str = ""

    def __bool__(self) -> bool:
        return bool(self.common_names or self.hosts or self.refused_unit)

    def allows(self, certificate: Mapping[str, Any]) -> bool:
        """Return whether a certificate, in the format of ``getpeercert``, is on the allowlist."""
        subject = [attribute for part in certificate.get("subject", ()) for attribute in part]
        if self.refused_unit and ("organizationalUnitName", self.refused_unit) in subject:
            return False
        if not self.common_names and not self.hosts:
            return True
        names = [value for key, value in subject if key == "commonName"]
        if names and names[-1] in self.common_names:  # the last one counts, as in etcd
            return True
        alternatives = certificate.get("subjectAltName", ())
        return any(_matches_host(kind, name, host) for kind, name in alternatives for host in self.hosts)


def _matches_host(kind: str, name: str, host: str) -> bool:
    """Return whether an alternative name matches ``host`` (RFC 6125 section 6.4, as in Go)."""
    if kind == "IP Address":
        try:
            return _address(name) == _address(host)
        except ValueError:
            return False
    if kind != "DNS":
        return False
    name, host = name.lower(), host.lower()
    if name.endswith("."):
        return name == host
    host = host.removesuffix(".")
    if not name.startswith("*."):
        return name == host
    label, dot, parent = host.partition(".")
    return bool(label and dot) and parent == name[2:]


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP address, which may be in brackets. An IPv4-mapped address becomes IPv4."""
    if text.startswith("[") and text.endswith("]"):
        text = text[1:-1]
    address = ipaddress.ip_address(text)
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return mapped or address


# --- certificate revocation -----------------------------------------------------------------------

_DER = 2  # _ssl.ENCODING_DER


def read_revocation_lists(path: str) -> list[der.RevocationList]:
    """Return the revocation lists in a file; raise ValueError if it has no valid one."""
    try:
        return [der.read_revocation_list(one.der) for one in pem.read_blocks(path, pem.REVOCATION_LIST)]
    except ValueError as error:
        reason = str(error)
        raise ValueError(
            reason if path in reason else f"{path} contains no usable revocation list: {reason}"
        ) from error


class RevokedSerials:
    """The revoked serial numbers in a CRL file, which is reloaded when it changes.

    As in etcd, only the serial numbers matter: a list that is past its next update, or that another
    CA issued, still rejects exactly the certificates it names. If the file becomes unreadable, its
    last content stays in force. Raises ValueError if it cannot be read initially.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._seen = stat_fingerprints((path,))
        self._serials = self._read()

    def _read(self) -> frozenset[int]:
        return frozenset[int]().union(*(one.serials for one in read_revocation_lists(self._path)))

    def is_any_revoked(self, certificates: Iterable[bytes]) -> bool:
        """Return whether any of these DER certificates is revoked in the current file."""
        current = stat_fingerprints((self._path,))
        if current != self._seen:
            self._seen = current
            try:
                self._serials = self._read()
            except ValueError as error:
                log.error(
                    "cannot reload the revocation list; still using the previous one",
                    extra={"reason": str(error)},
                )
            else:
                log.info("reloaded the revocation list", extra={"file": self._path})
        return any(der.serial_number(one) in self._serials for one in certificates)


def peer_certificate_chain(connection: ssl.SSLObject) -> list[bytes]:
    """Return the certificates that the other side sent, in DER, with the leaf first."""
    if sys.version_info >= (3, 13):
        return connection.get_unverified_chain()
    inner: Any = connection
    return [one.public_bytes(_DER) for one in inner._sslobj.get_unverified_chain() or ()]  # noqa: SLF001 - public since 3.13


# --- contexts -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of the certificate, key, CA bundle and revocation lists of a TLS client or server.

    Each path may be empty. The files may be PEM or DER.
    """

    certificate: str = ""  # this side's, followed by its intermediates
    key: str = ""  # of ``certificate``, not encrypted
    ca_bundle: str = ""  # the trusted CAs; empty means the system's
    revocation_lists: str = ""

    def paths(self) -> tuple[str, ...]:
        """Return the paths of the TLS files that are configured, leaving out empty ones."""
        every = (self.certificate, self.key, self.ca_bundle, self.revocation_lists)
        return tuple(path for path in every if path)


@dataclass(frozen=True, slots=True)
class TlsPolicy:
    """The allowed TLS versions and cipher suites.

    ``ciphers`` are OpenSSL's names for TLS 1.2; empty means OpenSSL's defaults. The cipher suites
    of TLS 1.3 cannot be configured.
    """

    min_version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_2
    max_version: ssl.TLSVersion = ssl.TLSVersion.MAXIMUM_SUPPORTED
    ciphers: tuple[str, ...] = ()

    def apply(self, context: ssl.SSLContext) -> None:
        """Set versions and ciphers; raise ssl.SSLError if OpenSSL has none of the ciphers."""
        context.minimum_version = self.min_version
        context.maximum_version = self.max_version
        if self.ciphers:
            context.set_ciphers(":".join(self.ciphers))


_NOT_HTTP_TEXT = b"Client sent an HTTP request to an HTTPS server.\n"
PLAIN_HTTP_RESPONSE = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n"
    b"content-length: %d\r\n\r\n%s" % (len(_NOT_HTTP_TEXT), _NOT_HTTP_TEXT)
)
"""The response to plain HTTP on a TLS port, worded as in Go's server and therefore etcd."""

DEFAULT_POLICY = TlsPolicy()
ALLOW_ALL_SUBJECTS = SubjectAllowlist()


class PlaintextResponder(Protocol):
    """A handler for unencrypted requests on a TLS port, recognized by their first bytes.

    Such a connection gets one response and no TLS handshake.
    """

    prefix: bytes  # every request begins with it; no TLS record does

    def respond(self, received: bytes) -> bytes | None:
        """Return the response to the bytes received so far, or None if they are incomplete.

        The implementation must limit the size of a request, because the caller keeps buffering
        while it gets None.
        """


class ReloadingTlsContext(ssl.SSLContext):
    """An SSLContext that reloads its files for the next connection whenever they have changed.

    asyncio, uvloop and http.client request one TLS object per connection from their context. This
    class first checks the files, and then delegates to a context built from their current content.
    Established connections stay open unless their CA was removed. Inconsistent files, as in the
    middle of a renewal, are logged once and leave the previous context in use.

    etcd also reads the files on each handshake. The few ``stat`` calls cost too little to justify a
    timer.
    """

    def __new__(cls, protocol: int, *_: Any) -> ReloadingTlsContext:
        """Create the ``SSLContext`` itself, which holds no certificate.

        It delegates every connection to an inner context that is built from the TLS files.
        """
        return super().__new__(cls, protocol)

    def __init__(self, protocol: int, paths: Sequence[str], build: Callable[[], _Context]) -> None:
        """Load the TLS files at ``paths`` for the first time, by calling ``build``.

        Its exceptions propagate.

        ``build`` returns the ``SSLContext`` to which this one delegates, and is called again
        whenever the files change.
        """
        del protocol
        self._paths = tuple(paths)
        self._build = build
        self._seen = stat_fingerprints(self._paths)
        self._current = build()
        self._established = self._current.established = EstablishedConnections()
        self._established.set_trust_anchors(self._current.anchors)
        # asyncio inspects these attributes of the outer context.
        self.check_hostname = self._current.check_hostname
        self.verify_mode = self._current.verify_mode

    def current_context(self) -> ssl.SSLContext:
        """Return a context for the current files, or the last good one if they are unusable."""
        # Taken before the files are read, so that a concurrent change is noticed next time.
        current_stamp = stat_fingerprints(self._paths)
        if current_stamp != self._seen:
            self._seen = current_stamp
            try:
                self._current = self._build()
            except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
                reason = error.strerror if isinstance(error, ssl.SSLError) else str(error)
                log.error("cannot reload the TLS files; still using the previous ones", extra={"reason": reason})
            else:
                self._current.established = self._established
                log.info("reloaded the TLS files", extra={"files": ",".join(self._paths)})
        return self._current

    def reload(self) -> None:
        """Rebuild the context although its files are unchanged."""
        self._seen = ()
        self.current_context()

    def close_untrusted(self) -> None:
        """Reload changed TLS files, and close the connections whose CA is no longer trusted.

        Event loop only.
        """
        self.current_context()
        self._established.set_trust_anchors(self._current.anchors)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Reload changed TLS files, and return the ``SSLObject`` for a new connection."""
        self.close_untrusted()
        return self._current.wrap_bio(*args, **kwargs)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        """Reload changed TLS files, and wrap the socket of a new connection in an ``SSLSocket``."""
        return self.current_context().wrap_socket(*args, **kwargs)


def server_context(
    files: TlsFiles,
    *,
    policy: TlsPolicy = DEFAULT_POLICY,
    verify_clients: bool,
    alpn: Sequence[str] = (),
    monitor: HandshakeLimiter | None = None,
    allowed: SubjectAllowlist = ALLOW_ALL_SUBJECTS,
    responder: PlaintextResponder | None = None,
    reissue: Callable[[bytes], bytes | None] = lambda _: None,
) -> ReloadingTlsContext:
    """Return the reloading TLS context of a server.

    With ``verify_clients``, a client must present a certificate that ``files.ca_bundle`` verifies,
    that ``files.revocation_lists`` does not name, and whose subject is ``allowed``. ``alpn`` lists
    the offered protocols in order of preference; a client that wants none of them is served without
    ALPN. ``monitor`` limits handshakes and records failures. ``responder`` serves connections that
    start with its prefix, which never reach the application. ``reissue`` receives the certificate
    as PEM whenever it is loaded, and may return another one for the same key, to present instead.
    Raises StartRefused naming an unusable file.
    """
    revocations = _revocations(files.revocation_lists) if verify_clients else None

    def build() -> _Context:
        context = _ServerContext(ssl.PROTOCOL_TLS_SERVER)
        context.monitor = monitor
        context.responder = responder
        context.allowed = allowed
        context.revocations = revocations
        policy.apply(context)
        # Disable resumption, because a resumed session would skip the check of the client's
        # certificate.
        context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
        context.num_tickets = 0
        certificate, key = load_key_pair(context, files.certificate, files.key)
        if reissued := reissue(certificate):
            with pem.in_memory_file_path(reissued + key) as path:
                context.load_cert_chain(path)
        if alpn:
            context.set_alpn_protocols(list(alpn))
        if verify_clients:
            context.verify_mode = ssl.CERT_REQUIRED
            _trust_clients_of(context, files.ca_bundle)
        return context

    return _reloading_context(ssl.PROTOCOL_TLS_SERVER, files, build)


def client_context(
    files: TlsFiles,
    *,
    policy: TlsPolicy = DEFAULT_POLICY,
    verify_server: bool = True,
    alpn: Sequence[str] = (),
    allowed: SubjectAllowlist = ALLOW_ALL_SUBJECTS,
    match_common_name: bool = False,
    accepts_any_host: Callable[[str], bool] = lambda _: False,
) -> ReloadingTlsContext:
    """Return the reloading TLS context of a client, which presents ``files.certificate`` if given.

    The server's certificate must be verified by ``files.ca_bundle`` or else the system's CAs, match
    the dialed host, and have an ``allowed`` subject. Without ``verify_server``, any certificate is
    accepted. With ``match_common_name``, a certificate that lists no DNS names may name the host in
    its common name. ``accepts_any_host`` receives the path of the CA bundle whenever that is loaded,
    and can waive the match of the host. Raises StartRefused naming an unusable file.
    """
    revocations = _revocations(files.revocation_lists) if verify_server else None

    def build() -> _Context:
        context = _verifying_client(files.ca_bundle) if verify_server else _unverifying_client()
        context.allowed = allowed if verify_server else ALLOW_ALL_SUBJECTS
        context.revocations = revocations
        policy.apply(context)
        context.hostname_checks_common_name = match_common_name
        if files.certificate:
            load_key_pair(context, files.certificate, files.key)
        if alpn:
            context.set_alpn_protocols(list(alpn))
        if verify_server and files.ca_bundle and accepts_any_host(files.ca_bundle):
            context.check_hostname = False
        return context

    return _reloading_context(ssl.PROTOCOL_TLS_CLIENT, files, build)


class _TrackedObject(ssl.SSLObject):
    """An ``SSLObject`` whose connection is closed if the other side's CA stops being trusted."""

    def register_transport(self, protocol: object, transport: asyncio.Transport) -> None:
        """Register the transport, to close it if the other side's CA stops being trusted.

        The asyncio protocol calls this after the handshake.
        """
        context = self.context
        assert isinstance(context, _Context)
        if context.anchors:
            context.established.add(protocol, transport, self)


class _ReportingObject(_TrackedObject):
    """The server's ``SSLObject`` for one connection, which makes handshake failures visible.

    A failure is logged and counted by the port's ``HandshakeLimiter``, and the TLS alert is sent to
    the client.
    """

    incoming: ssl.MemoryBIO
    outgoing: ssl.MemoryBIO
    responder: PlaintextResponder | None = None  # cleared once the first bytes do not match its prefix
    failure_reason = ""  # not the exception, whose traceback would keep this object alive

    def do_handshake(self) -> None:
        """Continue the TLS handshake, and make sure that the client gets the alert if it fails.

        Event loops discard pending output when a handshake raises an error. So while an alert is
        waiting to be sent, this raises SSLWantReadError instead, which makes the loop send the
        alert. The error is raised by the next call, unless the client disconnects or the handshake
        times out first.
        """
        context = self.context
        monitor = context.monitor if isinstance(context, _ServerContext) else None
        if self.failure_reason:
            if monitor is not None:
                monitor.on_handshake_done(self)
            raise ssl.SSLError(self.failure_reason)
        if monitor is not None and not monitor.admit(self):
            raise ssl.SSLError(TOO_MANY_HANDSHAKES_MESSAGE)
        if self.responder is not None and self._is_diverted(self.responder, monitor):
            raise ssl.SSLWantReadError
        try:
            super().do_handshake()
            self._admit()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            self.failure_reason = describe_tls_error(error)
            if monitor is not None:
                monitor.record_failure(self.failure_reason)  # event loops do not report these errors
            if error.reason == "HTTP_REQUEST":
                self.outgoing.write(PLAIN_HTTP_RESPONSE)
            if self.outgoing.pending:
                raise ssl.SSLWantReadError from error
            if monitor is not None:
                monitor.on_handshake_done(self)
            raise
        if monitor is not None:
            monitor.on_handshake_done(self)

    def _is_diverted(self, responder: PlaintextResponder, monitor: HandshakeLimiter | None) -> bool:
        """Return whether the client seems to be sending a plaintext request instead of TLS.

        The first bytes are compared with the request prefix that ``responder`` handles. Once such a
        request is complete, this method writes the response of ``responder`` to the connection.
        """
        received = self.incoming.read()
        if not responder.prefix.startswith(received[: len(responder.prefix)]):
            self.responder = None
        elif (response := responder.respond(received)) is not None:
            self.outgoing.write(response)
            self.failure_reason = "the connection was used for a request without TLS"
            if monitor is not None:
                monitor.on_handshake_done(self)
            return True
        self.incoming.write(received)
        return self.responder is not None

    def _admit(self) -> None:
        try:
            _require_admitted(self)
        except ssl.SSLError:
            # OpenSSL accepted the handshake and sends no alert, so at least send close_notify.
            with suppress(ssl.SSLError):
                self.unwrap()
            raise


def _require_admitted(connection: ssl.SSLObject) -> None:
    """Raise ssl.SSLError if the other side's certificate is revoked or not on the allowlist."""
    context = connection.context
    assert isinstance(context, _Context)
    # If no certificate was requested, there is none to check.
    if context.allowed and not context.allowed.allows(connection.getpeercert() or {}):
        raise SubjectNotAllowed
    if context.revocations is not None and context.revocations.is_any_revoked(peer_certificate_chain(connection)):
        raise CertificateRevoked


class _CheckingObject(_TrackedObject):
    """A client's ``SSLObject`` that rejects revoked or disallowed server certificates."""

    def do_handshake(self) -> None:
        """Continue the handshake; raise ssl.SSLError if the server is revoked or not allowed."""
        super().do_handshake()
        _require_admitted(self)


class _Context(ssl.SSLContext):
    """An ``SSLContext`` built from one version of the TLS files.

    ``ReloadingTlsContext`` replaces it when they change.
    """

    allowed: SubjectAllowlist = ALLOW_ALL_SUBJECTS
    revocations: RevokedSerials | None = None
    anchors: frozenset[TrustAnchor] = frozenset()  # empty unless a CA file verifies the other side
    established: EstablishedConnections

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Return the ``SSLObject`` for a new connection, without its Python wrappers around each read and write."""
        made: Any = super().wrap_bio(*args, **kwargs)
        native = made._sslobj  # noqa: SLF001 - the wrappers only pass their arguments on
        made.read, made.write, made.pending = native.read, native.write, native.pending
        return cast(ssl.SSLObject, made)


class _ClientContext(_Context):
    """A client's ``SSLContext``, built from one version of the TLS files.

    Its connections also check the server's certificate against the allowlist and the revocation
    lists.
    """

    sslobject_class = _CheckingObject


class _ServerContext(_Context):
    """A server's ``SSLContext``, built from one version of the TLS files.

    Its connections log and count failed handshakes.
    """

    sslobject_class = _ReportingObject
    monitor: HandshakeLimiter | None = None
    responder: PlaintextResponder | None = None

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Return the ``SSLObject`` for a new connection, with its memory buffers attached.

        The object uses the buffers to recognize and respond to unencrypted requests.
        """
        made = super().wrap_bio(incoming, outgoing, *args, **kwargs)
        assert isinstance(made, _ReportingObject)
        made.incoming, made.outgoing, made.responder = incoming, outgoing, self.responder
        return made


def _reloading_context(protocol: int, files: TlsFiles, build: Callable[[], _Context]) -> ReloadingTlsContext:
    # Revocation lists are reloaded separately, so that a damaged one cannot block a renewed key
    # pair.
    paths = replace(files, revocation_lists="").paths()
    try:
        return ReloadingTlsContext(protocol, paths, build)
    except ssl.SSLError as error:
        raise StartRefused(reason=f"TLS: {error.strerror}") from error
    except (OSError, ValueError) as error:
        raise StartRefused(reason=f"TLS: {error}") from error


def _revocations(path: str) -> RevokedSerials | None:
    try:
        return RevokedSerials(path) if path else None
    except ValueError as error:
        raise StartRefused(reason=f"TLS: {error}") from error


def load_key_pair(context: ssl.SSLContext, certificate: str, key: str) -> tuple[bytes, bytes]:
    """Load a certificate and its key into ``context``; return the chain and the key as clean PEM.

    The file may list intermediates before the leaf; the returned chain has the leaf first. Raises
    ValueError with a line that names the file and the problem.
    """
    given, private = (pem.strip_trust_settings(pem.read_certificates(certificate)), pem.read_private_key(key))
    try:
        return _load_chain(context, given, private)
    except ssl.SSLError as error:
        refusal = error
    with suppress(ssl.SSLError, ValueError):
        return _load_chain(context, pem.sort_leaf_first(given), private)
    # ``self_signed.replace_files`` renames the key first, and may have been interrupted there.
    with suppress(ssl.SSLError, ValueError):
        return _load_chain(context, pem.strip_trust_settings(pem.read_certificates(f"{certificate}.tmp")), private)
    raise ValueError(
        f"{certificate} and {key} are not a matching certificate and key ({describe_tls_error(refusal)})"
    ) from refusal


def _load_chain(context: ssl.SSLContext, chain: list[pem.PemBlock], key: pem.PemBlock) -> tuple[bytes, bytes]:
    certificate, private = pem.join_blocks(chain), key.to_pem()
    with pem.in_memory_file_path(certificate + private) as path:
        context.load_cert_chain(path)
    return certificate, private


def _verifying_client(ca_bundle: str) -> _Context:
    with _clean_ca_file(ca_bundle) if ca_bundle else nullcontext() as clean:
        context = verifying_context(ca_file=clean, context_class=_ClientContext)
        assert isinstance(context, _ClientContext)
        if clean:
            context.anchors = read_trust_anchors(clean)
    return context


def _unverifying_client() -> _Context:
    context = _ClientContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _trust_clients_of(context: _ServerContext, ca_bundle: str) -> None:
    context.verify_flags = VERIFY_FLAGS
    if not ca_bundle:
        context.load_default_certs(ssl.Purpose.CLIENT_AUTH)
        return
    with _clean_ca_file(ca_bundle) as clean:
        context.load_verify_locations(clean)
        context.anchors = read_trust_anchors(clean)


@contextmanager
def _clean_ca_file(path: str) -> Iterator[str]:
    """Yield the path of a copy that cannot change while it is loaded. Raises ValueError naming a damaged file."""
    with pem.in_memory_file_path(pem.join_blocks(pem.read_certificates(path))) as clean:
        try:
            yield clean
        except ssl.SSLError as error:
            raise ValueError(f"{path} contains a damaged certificate ({describe_tls_error(error)})") from error
