"""TLS contexts made of files that may be renewed while the server runs.

And whom they let in: whose certificates are accepted, which were taken back, how many handshakes
may be under way, and what is said of those that fail.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import ssl
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from dqlite_py.errors import StartRefused
from dqlite_py.records import dataclass
from dqlite_py.system import open_files
from dqlite_py.system.tls import der, pem
from dqlite_py.system.tls.established import Anchor, EstablishedConnections, anchors_in
from dqlite_py.system.tls.pem import stamp

# --- failed handshakes, as lines that an operator can act on --------------------------------------
log = logging.getLogger(__name__)

LINE_INTERVAL_S = 1.0
HANDSHAKES_MAX = 256
GIVES_WAY_S = 1.0  # a handshake that takes longer makes room for others when there is none

# OpenSSL's reasons for what goes wrong in practice.
_REASONS = {
    "HTTP_REQUEST": "the other side spoke HTTP without TLS",
    "WRONG_VERSION_NUMBER": "the other side did not speak TLS",
    "UNEXPECTED_EOF_WHILE_READING": "the other side hung up",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the other side showed no certificate",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the two sides have no TLS version in common",
    "UNSUPPORTED_PROTOCOL": "the two sides have no TLS version in common",
    "NO_SHARED_CIPHER": "the two sides have no cipher in common",
    "TLSV1_ALERT_UNKNOWN_CA": "the other side does not trust this certificate's authority",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the other side refuses this certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the other side says that this certificate has expired",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "this certificate is not for this purpose",
    "SSLV3_ALERT_CERTIFICATE_REVOKED": "the other side says that this certificate was revoked",
    "NO_CERTIFICATE_ASSIGNED": "the key is of another kind than the certificate's",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the other side asks for a client certificate",
}

# So fails a handshake with a port that serves without TLS.
IN_THE_CLEAR = ("HTTP_REQUEST", "WRONG_VERSION_NUMBER", "UNEXPECTED_EOF_WHILE_READING")

_MISMATCHES = (62, 64)  # X509_V_ERR_HOSTNAME_MISMATCH, X509_V_ERR_IP_ADDRESS_MISMATCH
_NAMES_COUNT = " (the names in its subjectAltName count, its common name does not)"

TOO_MANY = "too many handshakes are under way"
NOT_ALLOWED = "the certificate is not accepted: its owner is none of those allowed"
REVOKED = "the certificate is not accepted: certificate revoked"


class NotAllowedOwner(ssl.SSLError):
    """The authority vouches for the certificate, but its owner is not to be let in."""

    reason = ""  # which OpenSSL's errors have

    def __init__(self) -> None:
        super().__init__(1, NOT_ALLOWED)


class Revoked(ssl.SSLError):
    """The other side's certificate is in a revocation list."""

    reason = ""

    def __init__(self) -> None:
        super().__init__(1, REVOKED)


def why(error: ssl.SSLError) -> str:
    """Return one line that says what OpenSSL found."""
    if isinstance(error, ssl.SSLCertVerificationError):
        hint = _NAMES_COUNT if error.verify_code in _MISMATCHES else ""
        return f"the certificate is not accepted: {error.verify_message}{hint}"
    reason = error.reason or ""
    if reason in _REASONS:
        return _REASONS[reason]
    if isinstance(error, ssl.SSLEOFError):
        return _REASONS["UNEXPECTED_EOF_WHILE_READING"]
    return reason.lower().replace("_", " ") or str(error)


class Refusals:
    """What goes wrong at one port: counts it and logs at most one line a second.

    Args:
        port: what the port is for, as in ``client`` or ``peer``.
        counted: called for each failure, for a metric.
        now_s: monotonic seconds.
        handshakes_max: handshakes not older than GIVES_WAY_S; one more is refused.
    """

    def __init__(
        self,
        port: str,
        counted: Callable[[], None] | None = None,
        now_s: Callable[[], float] = time.monotonic,
        handshakes_max: int = HANDSHAKES_MAX,
    ) -> None:
        self._port = port
        self._counted = counted
        self._now_s = now_s
        self._handshakes_max = handshakes_max
        self._next_line_s = float("-inf")
        self._untold = 0
        # When each began. Whoever hangs up or takes too long is dropped by the event loop, silently
        # and in a cycle that the collector may not look at for hours.
        self._under_way: WeakKeyDictionary[ssl.SSLObject, float] = WeakKeyDictionary()
        self.total = 0

    def admits(self, handshake: ssl.SSLObject) -> bool:
        """Tell whether a handshake may go on; one too many may not, and is noted.

        The client port counts connections before their handshakes; the peer port has this bound
        alone, and here it is one of work besides. Slow ones are not counted
        when they are too many, so that silent strangers shut nobody out; the event loop's time
        limit ends them. Until then each has an open file, of which the replica must find some left.
        """
        under_way = self._under_way
        if handshake in under_way:
            return True
        if len(under_way) >= self._handshakes_max:
            self._make_room()
        if len(under_way) >= self._handshakes_max or open_files.are_scarce():
            self.note(TOO_MANY)
            return False
        under_way[handshake] = self._now_s()
        return True

    def over(self, handshake: ssl.SSLObject) -> None:
        """It has succeeded or failed."""
        self._under_way.pop(handshake, None)

    def _make_room(self) -> None:
        oldest_s = self._now_s() - GIVES_WAY_S
        for handshake, began_s in list(self._under_way.items()):
            if began_s < oldest_s:
                self.over(handshake)

    def note(self, reason: str) -> None:
        """Take one failure; never raises."""
        self.total += 1
        if self._counted is not None:
            self._counted()
        now_s = self._now_s()
        if now_s < self._next_line_s:
            self._untold += 1
            return
        fields = {"port": self._port, "reason": reason}
        if self._untold:
            fields["more"] = str(self._untold)
        self._untold = 0
        self._next_line_s = now_s + LINE_INTERVAL_S
        log.warning("TLS handshake refused", extra=fields)


# --- whose certificates are accepted, of all that the authority vouches for -----------------------
@dataclass(frozen=True, slots=True)
class Allowed:
    """Names of which a certificate must have one; without any every certificate does.

    ``common_names`` are compared with the subject's common name, ``hosts`` with the alternative
    names as a client would that dials that host (etcd's --peer-cert-allowed-cn and
    --*-cert-allowed-hostname). A certificate whose subject has the organizational unit
    ``refused_unit`` is refused whatever its names are.
    """

    common_names: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    refused_unit: str = ""

    def __bool__(self) -> bool:
        return bool(self.common_names or self.hosts or self.refused_unit)

    def admits(self, certificate: Mapping[str, Any]) -> bool:
        """Tell whether the owner of ``certificate``, as ``getpeercert`` has it, is one of them."""
        subject = [attribute for part in certificate.get("subject", ()) for attribute in part]
        if self.refused_unit and ("organizationalUnitName", self.refused_unit) in subject:
            return False
        if not self.common_names and not self.hosts:
            return True
        names = [value for key, value in subject if key == "commonName"]
        if names and names[-1] in self.common_names:  # of several the last counts, as for etcd
            return True
        alternatives = certificate.get("subjectAltName", ())
        return any(_names(kind, name, host) for kind, name in alternatives for host in self.hosts)


def _names(kind: str, name: str, host: str) -> bool:
    """Tell whether an alternative name is ``host``'s (RFC 6125 section 6.4, read as Go does)."""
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
    """Return an address, which may stand in brackets; one of IPv4 within IPv6 is that of IPv4."""
    if text.startswith("[") and text.endswith("]"):
        text = text[1:-1]
    address = ipaddress.ip_address(text)
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return mapped or address


# --- which certificates were taken back -----------------------------------------------------------

_DER = 2  # _ssl.ENCODING_DER


def read_lists(path: str) -> list[der.RevocationList]:
    """Return the lists in a file, one at least; raise ValueError naming it and the cause."""
    try:
        return [der.read_revocation_list(one.der) for one in pem.choose(path, pem.REVOCATION_LIST)]
    except ValueError as error:
        reason = str(error)
        raise ValueError(
            reason if path in reason else f"{path} holds no usable revocation list: {reason}"
        ) from error


class Revocations:
    """The serial numbers in a file of revocation lists, as the file is now.

    They alone count (etcd behaviour): a list that is past its next update goes on to shut out whom
    it names and nobody else, and so does one of another authority. A file that can not be read any
    more leaves in force what it held last. Raises ValueError if it can not be read at first.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._seen = stamp((path,))
        self._serials = self._read()

    def _read(self) -> frozenset[int]:
        return frozenset[int]().union(*(one.serials for one in read_lists(self._path)))

    def name(self, certificates: Iterable[bytes]) -> bool:
        """Tell whether one of these certificates (DER) was revoked."""
        found = stamp((self._path,))
        if found != self._seen:
            self._seen = found
            try:
                self._serials = self._read()
            except ValueError as error:
                log.error(
                    "the changed revocation list is not used, the one before stays in force",
                    extra={"reason": str(error)},
                )
            else:
                log.info("a changed revocation list is in force", extra={"file": self._path})
        return any(der.serial_number(one) in self._serials for one in certificates)


def shown(connection: ssl.SSLObject) -> list[bytes]:
    """Return the certificates that the other side sent, its own first, in DER."""
    if sys.version_info >= (3, 13):
        return connection.get_unverified_chain()
    inner: Any = connection
    return [one.public_bytes(_DER) for one in inner._sslobj.get_unverified_chain() or ()]  # noqa: SLF001 - public since 3.13


# --- contexts -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Paths of files, read as ``pem`` says; an empty path is a file that was not given."""

    certificate: str = ""  # this side's, followed by its intermediates
    key: str = ""  # of ``certificate``, not encrypted
    authorities: str = ""  # whose certificates are accepted; none given: the system's
    revoked: str = ""  # certificate revocation lists

    def paths(self) -> tuple[str, ...]:
        """Return the paths that were given."""
        every = (self.certificate, self.key, self.authorities, self.revoked)
        return tuple(path for path in every if path)


@dataclass(frozen=True, slots=True)
class TlsPolicy:
    """What is spoken, whatever the files.

    ``ciphers`` are OpenSSL's names for TLS 1.2, empty for OpenSSL's own choice; those of TLS 1.3
    can not be chosen.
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
NOT_HTTP = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n"
    b"content-length: %d\r\n\r\n%s" % (len(_NOT_HTTP_TEXT), _NOT_HTTP_TEXT)
)
"""The answer to HTTP without TLS; the words are those of Go's server, and so etcd's."""

DEFAULT_POLICY = TlsPolicy()
ANYBODY = Allowed()


class Responder(Protocol):
    """A protocol of one request and one response that a TLS port serves in place of a handshake."""

    prefix: bytes  # every request begins with it; no TLS record does

    def respond(self, received: bytes) -> bytes | None:
        """Return the response, or None if the request is incomplete. Must bound the request."""


class FollowingContext(ssl.SSLContext):
    """A context whose next connection uses the files as they are when it begins.

    asyncio, uvloop and http.client ask their context for one TLS object a connection; this one
    looks at the files first and asks a context made of what they hold now. Established connections
    stay open unless their CA has been removed. Files that do not fit together, as in the middle of
    a renewal, leave the earlier context in use and are logged once. etcd reads the files on each
    handshake too.

    Two calls to ``stat`` or four a handshake are not worth a timer.
    """

    def __new__(cls, protocol: int, *_: Any) -> FollowingContext:
        """Make the shell that others take for the context; it has no certificate itself."""
        return super().__new__(cls, protocol)

    def __init__(self, protocol: int, paths: Sequence[str], build: Callable[[], _Context]) -> None:
        """Build the first context; raises what ``build`` raises."""
        del protocol
        self._paths = tuple(paths)
        self._build = build
        self._seen = stamp(self._paths)
        self._newest = build()
        self._established = self._newest.established = EstablishedConnections()
        self._established.trust(self._newest.anchors)
        # Whoever inspects the shell (asyncio does) finds what is in force.
        self.check_hostname = self._newest.check_hostname
        self.verify_mode = self._newest.verify_mode

    def newest(self) -> ssl.SSLContext:
        """Return a context made of the files as they are now, or as they last were when whole."""
        # Taken before the files are read: what changes meanwhile is seen the next time.
        found = stamp(self._paths)
        if found != self._seen:
            self._seen = found
            try:
                self._newest = self._build()
            except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
                reason = error.strerror if isinstance(error, ssl.SSLError) else str(error)
                log.error("changed TLS files are not used", extra={"reason": reason})
            else:
                self._newest.established = self._established
                log.info("changed TLS files are in use", extra={"files": ",".join(self._paths)})
        return self._newest

    def close_untrusted(self) -> None:
        """Close the connections whose CA is no longer in the files. Event loop only."""
        self.newest()
        self._established.trust(self._newest.anchors)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Return the TLS object of one connection over memory buffers."""
        self.close_untrusted()
        return self._newest.wrap_bio(*args, **kwargs)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        """Return the TLS object of one connection over a socket."""
        return self.newest().wrap_socket(*args, **kwargs)


def server_context(
    files: TlsFiles,
    *,
    policy: TlsPolicy = DEFAULT_POLICY,
    verify_clients: bool,
    alpn: Sequence[str] = (),
    refusals: Refusals | None = None,
    allowed: Allowed = ANYBODY,
    responder: Responder | None = None,
) -> FollowingContext:
    """Return the context of a listening side.

    With ``verify_clients`` a client must show a certificate of ``files.authorities``, one that no
    list in ``files.revoked`` names and whose owner is ``allowed``. ``alpn`` are the protocols
    offered, best first; a client that asks for none of them is served without. ``refusals`` is told
    of handshakes that fail. ``responder`` serves connections that begin with its prefix; they never
    reach the application. Raises StartRefused naming the file that does not do.
    """
    revocations = _revocations(files.revoked) if verify_clients else None

    def build() -> _Context:
        context = _ServingContext(ssl.PROTOCOL_TLS_SERVER)
        context.refusals = refusals
        context.responder = responder
        context.allowed = allowed
        context.revocations = revocations
        policy.apply(context)
        # Nothing is resumed: a resumed session would skip the look at the client's certificate.
        context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
        context.num_tickets = 0
        load_pair(context, files.certificate, files.key)
        if alpn:
            context.set_alpn_protocols(list(alpn))
        if verify_clients:
            context.verify_mode = ssl.CERT_REQUIRED
            _load_authorities(context, files.authorities, ssl.Purpose.CLIENT_AUTH)
        return context

    return _following(ssl.PROTOCOL_TLS_SERVER, files, build)


def client_context(
    files: TlsFiles,
    *,
    policy: TlsPolicy = DEFAULT_POLICY,
    verify_server: bool = True,
    alpn: Sequence[str] = (),
    allowed: Allowed = ANYBODY,
) -> FollowingContext:
    """Return the context of a dialling side; it shows ``files.certificate`` if there is one.

    The server's certificate must be of ``files.authorities``, the system's if none are given, and
    name the host that was dialled, and be of somebody ``allowed``; without ``verify_server``
    anything is accepted. Raises StartRefused naming the file that does not do.
    """
    revocations = _revocations(files.revoked) if verify_server else None

    def build() -> _Context:
        context = _DiallingContext(ssl.PROTOCOL_TLS_CLIENT)
        context.allowed = allowed if verify_server else ANYBODY
        context.revocations = revocations
        policy.apply(context)
        context.hostname_checks_common_name = False
        if files.certificate:
            load_pair(context, files.certificate, files.key)
        if alpn:
            context.set_alpn_protocols(list(alpn))
        if not verify_server:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            return context
        _load_authorities(context, files.authorities, ssl.Purpose.SERVER_AUTH)
        return context

    return _following(ssl.PROTOCOL_TLS_CLIENT, files, build)


class _TrackedObject(ssl.SSLObject):
    """One connection's TLS, which is closed when the CA of the other side is removed."""

    def register_transport(self, protocol: object, transport: asyncio.Transport) -> None:
        """Take the connection's transport; the protocol calls this after the handshake."""
        context = self.context
        assert isinstance(context, _Context)
        if context.anchors:
            context.established.add(protocol, transport, self)


class _ReportingObject(_TrackedObject):
    """One connection's TLS; tells the port's observer, and the client, how its handshake ends."""

    incoming: ssl.MemoryBIO
    outgoing: ssl.MemoryBIO
    responder: Responder | None = None  # until the first bytes show that they are not for it
    failed = ""  # why; the error itself would keep this object alive by its traceback

    def do_handshake(self) -> None:
        """Go on with the handshake; raises as its base does, perhaps one call late.

        Event loops drop what is still to be sent when this fails. So while there is something, an
        alert that says why, it asks for more instead, upon which they send; the client then hangs
        up, or has its time for handshakes.
        """
        context = self.context
        refusals = context.refusals if isinstance(context, _ServingContext) else None
        if self.failed:
            if refusals is not None:
                refusals.over(self)
            raise ssl.SSLError(self.failed)
        if refusals is not None and not refusals.admits(self):
            raise ssl.SSLError(TOO_MANY)
        if self.responder is not None and self._is_diverted(self.responder, refusals):
            raise ssl.SSLWantReadError
        try:
            super().do_handshake()
            self._admit()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            self.failed = why(error)
            if refusals is not None:
                refusals.note(self.failed)  # event loops keep such errors to themselves
            if error.reason == "HTTP_REQUEST":
                self.outgoing.write(NOT_HTTP)
            if self.outgoing.pending:
                raise ssl.SSLWantReadError from error
            if refusals is not None:
                refusals.over(self)
            raise
        if refusals is not None:
            refusals.over(self)

    def _is_diverted(self, responder: Responder, refusals: Refusals | None) -> bool:
        """Tell whether the bytes so far are the responder's, and respond once they are complete."""
        received = self.incoming.read()
        if not responder.prefix.startswith(received[: len(responder.prefix)]):
            self.responder = None
        elif (response := responder.respond(received)) is not None:
            self.outgoing.write(response)
            self.failed = "the connection was used for a request without TLS"
            if refusals is not None:
                refusals.over(self)
            return True
        self.incoming.write(received)
        return self.responder is not None

    def _admit(self) -> None:
        try:
            _require_admitted(self)
        except ssl.SSLError:
            # OpenSSL is content, so it sends no alert; the client hears at least that it is over.
            with suppress(ssl.SSLError):
                self.unwrap()
            raise


def _require_admitted(connection: ssl.SSLObject) -> None:
    """Raise ssl.SSLError if the other side's certificate was revoked or is of nobody allowed."""
    context = connection.context
    assert isinstance(context, _Context)
    # Nobody has shown one where none was asked for, which then is not looked at either.
    if context.allowed and not context.allowed.admits(connection.getpeercert() or {}):
        raise NotAllowedOwner
    if context.revocations is not None and context.revocations.name(shown(connection)):
        raise Revoked


class _CheckingObject(_TrackedObject):
    """One connection's TLS on the side that dialled."""

    def do_handshake(self) -> None:
        """Go on with the handshake; raises as its base does, and when the server is not allowed."""
        super().do_handshake()
        _require_admitted(self)


class _Context(ssl.SSLContext):
    """The context for one version of a FollowingContext's files."""

    allowed: Allowed = ANYBODY
    revocations: Revocations | None = None
    anchors: frozenset[Anchor] = frozenset()  # empty unless a CA file verifies the other side
    established: EstablishedConnections


class _DiallingContext(_Context):
    """What a FollowingContext of a dialling side is made of."""

    sslobject_class = _CheckingObject


class _ServingContext(_Context):
    """What a FollowingContext of a listening side is made of."""

    sslobject_class = _ReportingObject
    refusals: Refusals | None = None
    responder: Responder | None = None

    def wrap_bio(
        self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *args: Any, **kwargs: Any
    ) -> ssl.SSLObject:
        """Return the TLS of one connection."""
        made = super().wrap_bio(incoming, outgoing, *args, **kwargs)
        assert isinstance(made, _ReportingObject)
        made.incoming, made.outgoing, made.responder = incoming, outgoing, self.responder
        return made


def _following(protocol: int, files: TlsFiles, build: Callable[[], _Context]) -> FollowingContext:
    # Revocation lists are followed apart: a damaged one must not keep a renewed pair from use.
    paths = replace(files, revoked="").paths()
    try:
        return FollowingContext(protocol, paths, build)
    except ssl.SSLError as error:
        raise StartRefused(reason=f"TLS: {error.strerror}") from error
    except (OSError, ValueError) as error:
        raise StartRefused(reason=f"TLS: {error}") from error


def _revocations(path: str) -> Revocations | None:
    try:
        return Revocations(path) if path else None
    except ValueError as error:
        raise StartRefused(reason=f"TLS: {error}") from error


def load_pair(context: ssl.SSLContext, certificate: str, key: str) -> tuple[bytes, bytes]:
    """Let ``context`` show a certificate; return it, its intermediates behind it, and its key.

    The intermediates may stand before it in the file. Both are PEM that any library reads. Raises
    ValueError with a line that names the file and what is wrong.
    """
    given, private = pem.bare(pem.certificates(certificate)), pem.private_key(key)
    try:
        return _load_chain(context, given, private)
    except ssl.SSLError as error:
        refusal = error
    with suppress(ssl.SSLError, ValueError):
        return _load_chain(context, pem.from_the_owner(given), private)
    # ``self_signed.replace_files`` renames the key first, and may have been interrupted there.
    with suppress(ssl.SSLError, ValueError):
        return _load_chain(context, pem.bare(pem.certificates(f"{certificate}.tmp")), private)
    raise ValueError(
        f"{certificate} and {key} are not a certificate and its key ({why(refusal)})"
    ) from refusal


def _load_chain(
    context: ssl.SSLContext, chain: list[pem.Block], key: pem.Block
) -> tuple[bytes, bytes]:
    certificate, private = pem.joined(chain), key.pem()
    with pem.as_file(certificate + private) as path:
        context.load_cert_chain(path)
    return certificate, private


def _load_authorities(context: _Context, path: str, purpose: ssl.Purpose) -> None:
    # Whoever is in the file is trusted, though another authority signed it (etcd behaviour).
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if not path:
        context.load_default_certs(purpose)
        return
    with pem.as_file(pem.joined(pem.certificates(path))) as clean:
        try:
            context.load_verify_locations(clean)
        except ssl.SSLError as error:
            raise ValueError(f"{path} holds a damaged certificate ({why(error)})") from error
        context.anchors = anchors_in(clean)
