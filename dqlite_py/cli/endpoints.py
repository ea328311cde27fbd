"""Server addresses for the command line: the connection options, TLS, and gRPC channels."""

from __future__ import annotations

import http.client
import json
import re
import socket
import ssl
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import wraps
from getpass import GetPassWarning
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click
import grpc
from google.protobuf.message import Message

from dqlite_py.config.endpoint import Endpoint
from dqlite_py.errors import DqliteError, InvalidSetting
from dqlite_py.http.h2 import frames
from dqlite_py.pb import rpc_pb2
from dqlite_py.records import dataclass
from dqlite_py.status.wording import NO_CONNECTION, NO_SUCH_HOST, NOBODY_LISTENS, date_of, printable
from dqlite_py.system.tls.authority import (
    NotTrusted,
    context_trusting,
    handshake,
    read_pem,
    system_authorities,
)
from dqlite_py.system.tls.contexts import TlsFiles, client_context, why
from dqlite_py.system.tls.der import Certificate, read_certificate

if TYPE_CHECKING:
    from dqlite_py.client.wire import Wire

# --- targets: plaintext, or TLS as with etcdctl's flags -------------------------------------------
DEFAULT_PORT: Final = 2379
HOST_ALONE: Final = re.compile(r"https?://([^:/@\[\]]+|\[[^\]]+\])")
UNIX_HOST = "localhost"
MAX_RESPONSE_BYTES = 2**31 - 1


class CallRefused(click.ClickException):
    """A server returned an error or did not respond. The command exits with code 1."""


@dataclass(frozen=True, slots=True)
class ClientTls:
    """The TLS options of a command. Files are paths of PEM files, empty if not given."""

    cacert: str = ""
    cert: str = ""
    key: str = ""
    insecure_skip_verify: bool = False

    def __post_init__(self) -> None:
        if bool(self.cert) != bool(self.key):
            raise click.UsageError("--cert and --key belong together")

    @property
    def given(self) -> bool:
        """Whether any TLS option is set, which makes TLS the default scheme (as in etcdctl)."""
        return bool(self.cacert or self.cert or self.insecure_skip_verify)

    def files(self) -> TlsFiles:
        """Return the certificate, key and CA paths in the form that ``system.tls`` takes."""
        return TlsFiles(self.cert, self.key, self.cacert)


NO_TLS = ClientTls()


@dataclass(frozen=True, slots=True)
class Target:
    """The address and TLS options of one server. ``str()`` returns the address."""

    address: str  # host:port, or the path of a Unix socket
    tls: ClientTls | None = None  # None: plaintext
    is_unix: bool = False

    def __str__(self) -> str:
        return self.address

    def channel(self) -> grpc.Channel:
        """Return a new grpcio channel, which the caller must close.

        grpcio always verifies the server. To skip verification, the server's certificate is fetched
        first and trusted as its own CA. Raises CallRefused for an unusable file, or if the server
        does not support TLS.
        """
        name = f"unix:{self.address}" if self.is_unix else self.address
        options: list[tuple[str, Any]] = [
            ("grpc.max_receive_message_length", MAX_RESPONSE_BYTES),
            ("grpc.enable_http_proxy", 0),  # ignore proxy variables, as etcdctl does
            ("grpc.keepalive_time_ms", 30_000),  # the only timeout that a stream has
            ("grpc.min_reconnect_backoff_ms", int(1000 * PROBE_TIMEOUT_S)),  # the connect timeout
        ]
        if self.tls is None:
            return grpc.insecure_channel(name, options=options)
        files = self.tls.files()
        try:
            context = client_context(files, verify_server=not self.tls.insecure_skip_verify)
            given, key, certificate = read_pem(files)
            authorities = given or system_authorities() or None
            if self.tls.insecure_skip_verify:
                authorities, host = self._look(context, files)
                options.append(("grpc.ssl_target_name_override", host))
        except DqliteError as error:
            raise CallRefused(str(error)) from None
        except (NotTrusted, OSError) as error:
            raise CallRefused(f"{self}: {error}") from None
        if self.is_unix:
            # No certificate names a socket path, and the server is on this machine.
            options.append(("grpc.ssl_target_name_override", UNIX_HOST))
        credentials = grpc.ssl_channel_credentials(authorities, key, certificate)
        return grpc.secure_channel(name, credentials, options=options)

    def transport(self) -> Wire:
        """Return a transport for the SQL driver. Raises CallRefused if a TLS file is unusable."""
        from dqlite_py.client.calls import CallWire  # most commands do not need the driver
        from dqlite_py.client.lines import blocking_dial

        context = None
        if self.tls is not None:
            verify = not self.tls.insecure_skip_verify
            try:
                context = client_context(self.tls.files(), verify_server=verify, alpn=["h2"])
            except DqliteError as error:
                raise CallRefused(str(error)) from None
        dial = blocking_dial(context, is_unix=self.is_unix)
        # ``why_unreached`` diagnoses failures, and names flags instead of the driver's settings.
        return CallWire(self.address, dial, secure=context is not None, diagnose=False)

    def _look(self, context: ssl.SSLContext, files: TlsFiles) -> tuple[bytes, str]:
        """Return the server's certificate in PEM, and a host name for which it is valid."""
        if self.is_unix:
            raise NotTrusted("--insecure-skip-tls-verify does not work over a unix socket")
        host, _, port = self.address.rpartition(":")
        host = host.strip("[]")
        with handshake(host, int(port), context) as shown:
            der = shown.getpeercert(binary_form=True)
        assert der is not None, "a server without certificate does not speak TLS"
        pem = ssl.DER_cert_to_PEM_cert(der)
        # getpeercert() returns the parsed fields only for a verified certificate.
        trusting = context_trusting(pem, files)
        trusting.check_hostname = False
        trusting.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        with handshake(host, int(port), trusting) as verified:
            return pem.encode(), _name_in(verified.getpeercert())


def _name_in(certificate: Any) -> str:
    """Return a host name or address for which the certificate is valid."""
    for kind, name in (certificate or {}).get("subjectAltName", ()):
        if kind in {"DNS", "IP Address"}:
            return str(name).replace("*", "any", 1)
    raise NotTrusted("the server's certificate names no host")


# --- options --------------------------------------------------------------------------------------
Response = TypeVar("Response", bound=Message)
F = TypeVar("F", bound=Callable[..., Any])

DEFAULT_ENDPOINT = "http://127.0.0.1:2379"
TIMEOUT_S = 5.0
USER = "dqlite_py.cli.user"  # key of (name, password) in click's context
AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"
# Errors of grpcio and of the driver when a server was not reached or hung up before responding.
UNREACHED = (
    "failed to connect",
    "errors resolving",
    "Socket closed",
    "Connection reset",
    "recvmsg:",
    "Unwrap failed",
    "the server hung up",
    "the connection broke",
)
UNSURE: Final = "it is not known whether this took effect"  # the driver's wording
LOOK = "`dqlite-py status --cluster` says what is wrong"
# Advice to append to a server's error, by a substring of that error.
REMEDIES: Final = {
    "user name is empty": "say who asks with --user NAME:PASSWORD",
    "permission denied": "name a user who may with --user, as one with the role root",
    "invalid user ID or password": "--user NAME:PASSWORD has another of the two",
    "no such database": "`dqlite-py sql -c .databases` lists those there are",
    "the database may have": "delete rows, or allow more by `.quota NAME BYTES`",
    "authentication is not enabled": "leave --user out",
    "rpc not supported for learner": "name a voting member with --endpoints",
    "in sync with leader": "`dqlite-py status --cluster` says how far behind it is",
    "can only promote a learner": "it is a voter already",
    "bad leader transferee": "no learner or witness leads, so name a server that is a voter",
    "Peer URLs already exists": "`dqlite-py member list` shows whose they are",
    "member URLs are invalid": "write --peer-urls http://HOST:PORT, or https://",
    "too many learner members": "wait until one is a voter, or remove it",
    "not enough started members": "a quorum has to stay, so start or add others first",
    "unhealthy cluster": LOOK,
    "no answer in time": LOOK,
    "etcdserver: no leader": LOOK,
    "etcdserver: request timed out": LOOK,
}


_USER_OPTION = click.option(
    "--user",
    default="",
    metavar="NAME[:PASSWORD]",
    envvar="DQLITE_PY_USER",
    help="Who calls, where users are asked for; the password is asked for if not given.",
)


def endpoint_options(function: F) -> F:
    """Decorate a command with ``connection_options`` and with ``-o``, passed as ``output``."""
    output: Any = click.option(
        "-o",
        "--output",
        type=click.Choice(["table", "json"]),
        default="table",
        show_default=True,
        help="How to print.",
    )
    return connection_options(output(function))  # type: ignore[no-any-return]


def connection_options(function: F) -> F:
    """Decorate a command with ``--endpoints``, the TLS options and ``--user``.

    The command receives ``endpoints`` and ``tls`` (a ClientTls). The user is stored in click's
    context, where ``current_credentials`` finds it.
    """

    @wraps(function)
    def with_tls(
        *args: Any,
        cacert: str,
        cert: str,
        key: str,
        insecure_skip_tls_verify: bool,
        user: str,
        **kwargs: Any,
    ) -> Any:
        tls = ClientTls(cacert, cert, key, insecure_skip_tls_verify)
        if user:
            click.get_current_context().meta[USER] = _name_and_password(user)
        return function(*args, tls=tls, **kwargs)

    decorated: Any = with_tls
    for flag, text in (
        ("--key", "PEM key of --cert."),
        ("--cert", "PEM certificate shown to servers."),
        ("--cacert", "PEM authorities that servers' certificates must be of."),
    ):
        variable = f"DQLITE_PY_{flag.strip('-').upper()}"
        option = click.option(flag, default="", metavar="FILE", envvar=variable, help=text)
        decorated = option(decorated)
    decorated = _USER_OPTION(decorated)
    decorated = click.option(
        "--insecure-skip-tls-verify", is_flag=True, help="Accept any certificate; for tests."
    )(decorated)
    return click.option(  # type: ignore[no-any-return]
        "--endpoints",
        default=DEFAULT_ENDPOINT,
        show_default=True,
        envvar="DQLITE_PY_ENDPOINTS",
        help="Client URLs of servers, separated by commas.",
    )(decorated)


def _name_and_password(text: str) -> tuple[str, str]:
    name, colon, password = text.partition(":")
    return name, password if colon else _asked_password()


def _asked_password() -> str:
    with warnings.catch_warnings():
        warnings.simplefilter("error", GetPassWarning)
        try:
            return str(click.prompt("Password", hide_input=True, err=True))
        except GetPassWarning:  # a script may have piped it in
            password = sys.stdin.readline().rstrip("\n")
    if not password:
        raise click.ClickException(
            "there is no terminal to ask for the password: write --user NAME:PASSWORD, or set "
            "DQLITE_PY_USER to that"
        )
    return password


def _has_endpoints() -> bool:
    """Return whether the running command has ``--endpoints``; some take a URL argument instead."""
    context = click.get_current_context(silent=True)
    return context is None or any(one.name == "endpoints" for one in context.command.params)


def caller() -> tuple[str, str] | None:
    """Return the user name and password from the running command's ``--user``, if given."""
    context = click.get_current_context(silent=True)
    return None if context is None else context.meta.get(USER)


def parse_endpoints(text: str, tls: ClientTls = NO_TLS) -> list[Target]:
    """Parse a comma-separated list of endpoints. Raises UsageError.

    ``https`` and ``unixs`` use TLS, ``http`` and ``unix`` do not. An endpoint without a scheme uses
    TLS if any TLS option was given (etcdctl behaviour). The default port is 2379.
    """
    targets = []
    for part in filter(None, (one.strip().rstrip("/") for one in text.split(","))):
        url = part if "://" in part else f"http{'s' if tls.given else ''}://{part}"
        if HOST_ALONE.fullmatch(url):
            url = f"{url}:{DEFAULT_PORT}"
        try:
            endpoint = Endpoint.parse("endpoints", url)
        except InvalidSetting:
            flag = "--endpoints: " if _has_endpoints() else ""
            raise click.UsageError(f"{flag}{part!r} is not http[s]://host:port") from None
        targets.append(Target(endpoint.address, tls if endpoint.secure else None, endpoint.is_unix))
    if not targets:
        raise click.UsageError("--endpoints: at least one is needed")
    return targets


class Unanswered(CallRefused):
    """A call to one server failed, with the error's text and any advice for the user.

    ``is_unimplemented`` is true if the server lacks the method, as etcd or an older version may.
    """

    def __init__(
        self, target: Target, said: str, remedy: str = "", *, is_unknown: bool = False
    ) -> None:
        super().__init__(f"{target}: {said}: {remedy}" if remedy else f"{target}: {said}")
        self.target = target
        self.said = said
        self.remedy = remedy
        self.is_unknown = is_unknown


class Conversation:
    """A gRPC connection to one server, logged in as the running command's ``--user``.

    Use it as a context manager. Create it on the command's thread; any thread may then use it.
    """

    def __init__(self, target: Target) -> None:
        self.target = target
        self._user = caller()
        self._channel: grpc.Channel | None = None
        self._metadata: tuple[tuple[str, str], ...] = ()

    def __enter__(self) -> Conversation:
        self._channel = self.target.channel()
        return self

    def __exit__(self, *_: object) -> None:
        assert self._channel is not None
        self._channel.close()

    def ask(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        timeout_s: float = TIMEOUT_S,
    ) -> Response:
        """Make a unary call to ``method`` (``/package.Service/Name``), logging in first if needed.

        Raises ServerCallFailed with the server's message, or with the reason why it is unreachable.
        """
        try:
            self._log_in(timeout_s)
            return self._ask(method, request, response_type, timeout_s)
        except grpc.RpcError as error:
            raise _refusal(error, self.target) from None

    def listen(
        self, method: str, request: Message, response_type: type[Response]
    ) -> Iterator[Response]:
        """Yield the responses of a server-streaming call, without a timeout. Raises as ``call``."""
        assert self._channel is not None
        stub = self._channel.unary_stream(
            method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        try:
            self._log_in(TIMEOUT_S)
            yield from stub(request, metadata=self._metadata)
        except grpc.RpcError as error:
            raise _refusal(error, self.target) from None

    def _log_in(self, timeout_s: float) -> None:
        if self._user is not None and not self._metadata:
            login = rpc_pb2.AuthenticateRequest(name=self._user[0], password=self._user[1])
            answer = self._ask(AUTHENTICATE, login, rpc_pb2.AuthenticateResponse, timeout_s)
            self._metadata = (("token", answer.token),)

    def _ask(
        self, method: str, request: Message, response_type: type[Response], timeout_s: float
    ) -> Response:
        assert self._channel is not None
        stub = self._channel.unary_unary(
            method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        response = stub(request, timeout=timeout_s, metadata=self._metadata)
        assert isinstance(response, response_type), type(response)
        return response


def call(
    target: Target,
    method: str,
    request: Message,
    response_type: type[Response],
    timeout_s: float = TIMEOUT_S,
) -> Response:
    """Make one unary call on a new connection to ``target``. Raises ServerCallFailed."""
    with Conversation(target) as server:
        return server.ask(method, request, response_type, timeout_s)


def _refusal(error: Any, target: Target) -> Unanswered:
    """Convert a grpcio error to a ServerCallFailed with a diagnosis."""
    code = error.code()
    said = error.details() or code.name
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        said = "no answer in time"
    obstacle = explained(said, target)
    unknown = code is grpc.StatusCode.UNIMPLEMENTED
    return Unanswered(target, obstacle.cause, obstacle.remedy, is_unknown=unknown)


def explained(said: str, target: Target) -> Obstacle:
    """Return the cause of an error ``message`` from a server or from gRPC, with advice.

    If the server was not reached, this probes ``target``, which blocks for up to a few seconds.
    """
    said = printable(" ".join(said.split()))
    remedy = next((do for words, do in REMEDIES.items() if words in said), "")
    obstacle = Obstacle(said, remedy)
    if any(words in said for words in UNREACHED):
        found = why_unreached(target)
        obstacle = found if found.cause else Obstacle(said)
    if not _has_endpoints():
        obstacle = replace(obstacle, remedy=obstacle.remedy.replace(" with --endpoints", ""))
    return obstacle


def advised(said: str, target: Target) -> click.ClickException:
    """Convert an error message of the SQL driver to a command-line error, with any advice."""
    # Imported lazily; a caller with a driver error has already loaded it.
    from dqlite_py.client.exceptions import CREATING, LOOKING, NAMING

    said = said.replace(CREATING, "--create makes it")
    said = said.removesuffix(NAMING).removesuffix(LOOKING)
    obstacle = explained(said, target)
    cause = said if obstacle.cause in said else f"{target}: {obstacle.cause}"
    before, unsure, _ = said.partition(UNSURE)
    if unsure and unsure not in cause:
        cause = f"{before}{unsure}: {cause}"
    return click.ClickException(f"{cause}: {obstacle.remedy}" if obstacle.remedy else cause)


def call_any(
    targets: list[Target], method: str, request: Message, response_type: type[Response]
) -> Response:
    """Return the first answer of ``targets`` in order, as ``first_answer`` gives it."""
    return first_answer(targets, method, request, response_type)[1]


def first_answer(
    targets: list[Target], method: str, request: Message, response_type: type[Response]
) -> tuple[Target, Response]:
    """Call ``targets`` in order, and return the first that succeeds, with its response.

    Use this only for idempotent requests. If all fail, raises CallRefused, and prefers a server's
    own error to a refused connection.
    """
    refused: CallRefused | None = None
    for target in targets:
        try:
            return target, call(target, method, request, response_type)
        except CallRefused as error:
            is_down = isinstance(error, Unanswered) and error.said == NOBODY_LISTENS
            refused = error if refused is None or not is_down else refused
    assert refused is not None
    raise refused


def list_members(targets: list[Target]) -> list[rpc_pb2.Member]:
    """Return the member list, linearizable, ordered by id."""
    return told_members(targets)[1]


def told_members(targets: list[Target]) -> tuple[Target, list[rpc_pb2.Member]]:
    """Return the server that responded, and its linearizable member list sorted by id."""
    target, response = first_answer(
        targets,
        "/etcdserverpb.Cluster/MemberList",
        rpc_pb2.MemberListRequest(linearizable=True),
        rpc_pb2.MemberListResponse,
    )
    return target, sorted(response.members, key=lambda member: member.ID)


def find_member(targets: list[Target], text: str) -> tuple[Target, rpc_pb2.Member]:
    """Return the server that responded, and the member with this name or hexadecimal id.

    Raises CallRefused if there is no unique match or no server responds. In the latter case, raises
    UsageError instead if ``text`` is not a valid id.
    """
    try:
        target, members = told_members(targets)
    except CallRefused as error:
        try:
            parse_member_id(text)
        except click.UsageError:
            unknown = f"no member can be asked who {text!r} is: {error}"
            raise click.UsageError(unknown) from None
        raise
    found = [one for one in members if one.name == text]
    with suppress(click.UsageError):  # an id may have a 0x prefix or leading zeros
        member_id = parse_member_id(text)
        found += [one for one in members if member_id == one.ID and one not in found]
    if len(found) == 1:
        return target, found[0]
    listed = ", ".join(
        f"{one.ID:x} ({printable(one.name) or 'not started'})" for one in found or members
    )
    if found:
        raise CallRefused(f"{printable(text)} is the name or id of several members: {listed}")
    raise CallRefused(f"{printable(text)} is none of {listed}: etcdserver: member not found")


def parse_member_id(text: str) -> int:
    """Parse a hexadecimal member id, as ``member list`` prints it. Raises UsageError."""
    try:
        member_id = int(text, 16)
    except ValueError:
        raise click.UsageError(f"{text!r} is not a member id in hexadecimal") from None
    if not 0 < member_id < 2**64:
        raise click.UsageError(f"{text!r} is not a member id")
    return member_id


# --- probing an address without gRPC --------------------------------------------------------------
PROBE_TIMEOUT_S: Final = 3.0
PAGE_MAX_BYTES: Final = 1 << 16
LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
WITNESS_PORT: Final = 2381  # the default of --listen-metrics-urls
SILENT: Final = "it is connected to, and does not answer"
CLIENT_PORT: Final = "name the client port (--listen-client-urls, 2379 if not set)"
PEERS: Final = f"if this is the port for members, {CLIENT_PORT}"
RENEW: Final = "put a new one into the files of --cert-file and --key-file"


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why calls to a server fail, and what to do about it. The texts are empty if unknown.

    ``is_permanent`` is true if the address itself is wrong, so that waiting is pointless.
    """

    cause: str = ""
    remedy: str = ""
    stays: bool = False


def certificate_of(target: Target) -> Certificate | None:
    """Return the certificate that a server presents, or None if it has none. Blocks."""
    if target.tls is None:
        return None
    try:
        with _opened(target, verify=False) as stream:
            return _certificate(stream)
    except (OSError, NotTrusted, DqliteError):
        return None


def why_unreached(target: Target) -> Obstacle:
    """Probe ``target`` after a failed connection, and return the cause, which may be empty.

    Blocks for up to a few seconds.
    """
    try:
        _connected(target).close()
    except (ConnectionRefusedError, FileNotFoundError):
        if _is_usual(target) and _is_witness_here():
            return Obstacle(
                "a witness runs on this machine, and serves no clients",
                f"name a server with --endpoints; http://localhost:{WITNESS_PORT}/health says how "
                "the witness is",
            )
        return Obstacle(
            NOBODY_LISTENS, "start the server, or name its client port with --endpoints"
        )
    except socket.gaierror as error:
        return Obstacle(f"{NO_SUCH_HOST} ({error.strerror})")
    except OSError as error:
        return Obstacle(f"{NO_CONNECTION} ({error.strerror or 'no answer in time'})")
    try:
        return _of_tls(target) if _speaks_tls(target) else _of_clear(target)
    except TimeoutError:
        return Obstacle(
            SILENT, f"name another server with --endpoints; if it is none of these, {CLIENT_PORT}"
        )
    except (OSError, DqliteError):
        return Obstacle()


def _is_usual(target: Target) -> bool:
    """Return whether ``target`` is the default client address on this machine."""
    port = target.address.rpartition(":")[2]
    return _host(target) in LOOPBACK_HOSTS and port == str(DEFAULT_PORT)


def _is_witness_here() -> bool:
    """Return whether a witness responds on this machine's default metrics port."""
    try:
        with socket.create_connection(("localhost", WITNESS_PORT), PROBE_TIMEOUT_S) as stream:
            return bool((_page(stream) or {}).get("witness"))
    except OSError:
        return False


def _of_clear(target: Target) -> Obstacle:
    """Diagnose a port that does not use TLS."""
    wrong = _wrong_port(replace(target, tls=None))
    if target.tls is not None and not wrong.cause:
        return Obstacle("it does not speak TLS", f"write {_url(target, 'http')}", stays=True)
    return wrong


def _of_tls(target: Target) -> Obstacle:
    """Diagnose a port that uses TLS."""
    if target.tls is None:
        url = _url(target, "https")
        remedy = f"it needs {url}, and --cacert FILE with its authority"
        return Obstacle("it speaks TLS", remedy, stays=True)
    try:
        with _opened(target, verify=False) as stream:
            certificate = _certificate(stream)
            _page(stream)  # in TLS 1.3, a client certificate is rejected only now
    except (ssl.SSLError, NotTrusted) as error:
        reason = why(error) if isinstance(error, ssl.SSLError) else str(error)
        return Obstacle(reason, "" if target.tls.cert else "show one with --cert and --key")
    if not target.tls.insecure_skip_verify:
        try:
            with _opened(target, verify=True):
                pass
        except NotTrusted as error:
            return Obstacle(str(error), _remedy(str(error), certificate))
    return _wrong_port(target)


def _wrong_port(target: Target) -> Obstacle:
    """Return a diagnosis if the port is a peer port, a metrics port or another program's."""
    with _opened(target, verify=False, protocol="h2") as stream:
        if _speaks_http2(stream):
            return Obstacle()
    with _opened(target, verify=False) as stream:
        page = _page(stream)
    if page is None and _is_for_members(target):
        return Obstacle("it is the port for members, not for clients", CLIENT_PORT, stays=True)
    if page is None and target.tls is not None and not target.tls.cert:
        return Obstacle(
            "it hangs up", f"it may ask for a certificate (--cert and --key), or {PEERS}"
        )
    if page is None:
        return Obstacle("it hangs up", PEERS)
    if "etcdserver" in page:
        return Obstacle("it is a port for metrics, not for clients", CLIENT_PORT, stays=True)
    return Obstacle("it is no server of this kind", CLIENT_PORT)


def _is_for_members(target: Target) -> bool:
    """Return whether this is a peer port. One that requires certificates is not detected."""
    # Imported lazily: loads the driver.
    from dqlite_py.client.calls import MEMBERS_GREETING, REFUSAL

    with suppress(OSError, NotTrusted), _opened(target, verify=False) as stream:
        stream.sendall(MEMBERS_GREETING)
        with stream.makefile("rb") as answer:
            return answer.read(4 + len(REFUSAL)).endswith(REFUSAL)
    return False


def _remedy(reason: str, certificate: Certificate) -> str:
    """Return advice for a server certificate that failed verification."""
    if "has expired" in reason:
        return f"it ended on {date_of(certificate.ends_s)}, so {RENEW}"
    if "issuer" in reason or "self-signed" in reason:
        return "name its authority with --cacert FILE"
    return ""


def _url(target: Target, scheme: str) -> str:
    return f"{scheme.replace('http', 'unix') if target.is_unix else scheme}://{target}"


def _host(target: Target) -> str:
    return UNIX_HOST if target.is_unix else target.address.rpartition(":")[0].strip("[]")


def _connected(target: Target) -> socket.socket:
    if not target.is_unix:
        port = int(target.address.rpartition(":")[2])
        return socket.create_connection((_host(target), port), PROBE_TIMEOUT_S)
    raw = socket.socket(socket.AF_UNIX)
    try:
        raw.settimeout(PROBE_TIMEOUT_S)
        raw.connect(target.address)
    except OSError:
        raw.close()
        raise
    return raw


@contextmanager
def _opened(target: Target, *, verify: bool, protocol: str = "http/1.1") -> Iterator[socket.socket]:
    """Yield a socket that is connected to the server, with TLS if ``target`` uses it.

    Raises NotTrusted if the TLS handshake fails, and StartRefused for an unusable file.
    """
    with _connected(target) as raw:
        if target.tls is None:
            yield raw
            return
        context = client_context(target.tls.files(), verify_server=verify, alpn=[protocol])
        try:
            stream = context.wrap_socket(raw, server_hostname=_host(target))
        except ssl.SSLError as error:
            raise NotTrusted(why(error)) from error
        with stream:
            yield stream


def _speaks_http2(stream: socket.socket) -> bool:
    """Return whether the server's first frame is SETTINGS. Source: RFC 9113 section 3.4."""
    try:
        stream.sendall(frames.PREFACE + frames.frame(frames.SETTINGS, 0, 0))
        with stream.makefile("rb") as answer:
            return answer.read(frames.HEADER_BYTES)[3:4] == bytes([frames.SETTINGS])
    except TimeoutError:
        raise
    except OSError:
        return False


def _speaks_tls(target: Target) -> bool:
    """Return whether the listener responds to a TLS handshake, even if with an alert."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with _connected(target) as raw:
        try:
            context.wrap_socket(raw, server_hostname=_host(target)).close()
        except ssl.SSLError as error:
            return "ALERT" in (error.reason or "")
        except TimeoutError:
            raise
        except OSError:
            return False
    return True


def _certificate(stream: socket.socket) -> Certificate:
    assert isinstance(stream, ssl.SSLSocket)
    der = stream.getpeercert(binary_form=True)
    assert der is not None, "a server without certificate does not speak TLS"
    return read_certificate(der)


def _page(stream: socket.socket) -> dict[str, Any] | None:
    """Return the JSON object at /version: empty for any other response, None for no response."""
    connection = http.client.HTTPConnection("localhost", timeout=PROBE_TIMEOUT_S)
    connection.sock = stream
    try:
        connection.request("GET", "/version", headers={"connection": "close"})
        page = json.loads(connection.getresponse().read(PAGE_MAX_BYTES))
    except (http.client.HTTPException, ConnectionError):
        return None
    except ValueError:
        return {}
    return page if isinstance(page, dict) else {}
