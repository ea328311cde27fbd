"""Server addresses for the command line: the connection options, TLS, and gRPC channels."""

from __future__ import annotations

import re
import ssl
import sys
import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import wraps
from getpass import GetPassWarning
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from dqlite_py.errors import DqliteError, InvalidSetting
from dqlite_py.lib.endpoint import Endpoint
from dqlite_py.lib.system.tls.authority import (
    UntrustedServer,
    client_context_for_bundle,
    connect_tls,
    read_ca_key_and_cert_pem,
    system_ca_bundle,
)
from dqlite_py.lib.system.tls.contexts import TlsFiles, client_context

if TYPE_CHECKING:
    import grpc

    from dqlite_py.sql.session.settings import Settings
    from dqlite_py.sql.session.transport import Transport

# --- targets: plaintext, or TLS as with etcdctl's flags -------------------------------------------
DEFAULT_CLIENT_PORT: Final = 2379
URL_WITHOUT_PORT: Final = re.compile(r"https?://([^:/@\[\]]+|\[[^\]]+\])")
UNIX_TLS_HOSTNAME = "localhost"
MAX_RESPONSE_BYTES = 2**31 - 1
PROBE_TIMEOUT_S: Final = 3.0
PING_AFTER_S: Final = 30.0
PING_TIMEOUT_S: Final = 60.0  # the default of grpcio
RUN_STATUS_ADVICE: Final = "run `dqlite-py status --cluster` to find the cause"


class CallRefused(click.ClickException):
    """A server returned an error or did not respond. The command exits with code 1."""


@dataclass(frozen=True, slots=True)
class ClientTlsOptions:
    """The TLS options of a command. Files are paths of PEM files, empty if not given."""

    cacert: str = ""
    cert: str = ""
    key: str = ""
    insecure_skip_verify: bool = False

    def __post_init__(self) -> None:
        if bool(self.cert) != bool(self.key):
            raise click.UsageError("--cert and --key must be used together")

    @property
    def is_configured(self) -> bool:
        """Whether any TLS option is set, which makes TLS the default scheme (as in etcdctl)."""
        return bool(self.cacert or self.cert or self.insecure_skip_verify)

    def files(self) -> TlsFiles:
        """Return the paths of the certificate, key and CA files as a ``TlsFiles``."""
        return TlsFiles(self.cert, self.key, self.cacert)


NO_TLS = ClientTlsOptions()


@dataclass(frozen=True, slots=True)
class ServerTarget:
    """The address and TLS options of one server. ``str()`` returns the address."""

    address: str  # host:port, or the path of a Unix socket
    tls: ClientTlsOptions | None = None  # None: plaintext
    is_unix: bool = False

    def __str__(self) -> str:
        return self.address

    def open_channel(self) -> grpc.Channel:
        """Return a new grpcio channel to this server, which the caller must close.

        grpcio has no option to skip the verification of a server. For
        ``--insecure-skip-tls-verify``, the server's certificate is therefore fetched first and
        trusted as its own CA. Raises CallRefused if a TLS file is unusable, or if the server does
        not support TLS.
        """
        import grpc  # the SQL shell and the offline commands do not need it

        name = f"unix:{self.address}" if self.is_unix else self.address
        options: list[tuple[str, Any]] = [
            ("grpc.max_receive_message_length", MAX_RESPONSE_BYTES),
            ("grpc.enable_http_proxy", 0),  # ignore proxy variables, as etcdctl does
            ("grpc.use_local_subchannel_pool", 1),  # do not inherit another channel's wait before a reconnect
            ("grpc.keepalive_time_ms", int(1000 * PING_AFTER_S)),  # a stream has no other timeout
            ("grpc.min_reconnect_backoff_ms", int(1000 * PROBE_TIMEOUT_S)),  # the connect timeout
        ]
        if self.tls is None:
            return grpc.insecure_channel(name, options=options)
        files = self.tls.files()
        try:
            context = client_context(files, verify_server=not self.tls.insecure_skip_verify)
            given, key, certificate = read_ca_key_and_cert_pem(files)
            authorities = given or system_ca_bundle() or None
            if self.tls.insecure_skip_verify:
                authorities, host = self._fetch_certificate(context, files)
                options.append(("grpc.ssl_target_name_override", host))
        except DqliteError as error:
            raise CallRefused(str(error)) from None
        except (UntrustedServer, OSError) as error:
            raise CallRefused(f"{self}: {error}") from None
        if self.is_unix:
            # No certificate names a socket path, and the server is on this machine.
            options.append(("grpc.ssl_target_name_override", UNIX_TLS_HOSTNAME))
        credentials = grpc.ssl_channel_credentials(authorities, key, certificate)
        return grpc.secure_channel(name, credentials, options=options)

    def driver_transport(self) -> Transport:
        """Return a gRPC transport through which the SQL driver reaches this server.

        The transport uses the same host name verification and timeouts as the grpcio channels of
        the other commands, so that all commands reach the same servers. Raises CallRefused if a TLS
        file is unusable.
        """
        # Imported lazily: most commands do not need the driver.
        from dqlite_py.client.grpc_transport import GrpcTransport, TransportTimeouts
        from dqlite_py.client.sockets import blocking_dialer

        context = None
        if self.tls is not None:
            verify = not self.tls.insecure_skip_verify
            try:
                context = client_context(self.tls.files(), verify_server=verify, alpn=["h2"], match_common_name=True)
            except DqliteError as error:
                raise CallRefused(str(error)) from None
        dial = blocking_dialer(context, is_unix=self.is_unix)
        timeouts = TransportTimeouts(PROBE_TIMEOUT_S, PROBE_TIMEOUT_S, PING_AFTER_S, PING_TIMEOUT_S, PING_AFTER_S)
        # ``diagnosis`` explains failures in terms of flags instead of the driver's settings.
        return GrpcTransport(self.address, dial, secure=context is not None, diagnose=False, timeouts=timeouts)

    def _fetch_certificate(self, context: ssl.SSLContext, files: TlsFiles) -> tuple[bytes, str]:
        """Return the server's certificate in PEM, and a host name for which it is valid."""
        if self.is_unix:
            raise UntrustedServer("--insecure-skip-tls-verify does not work over a unix socket")
        host, _, port = self.address.rpartition(":")
        host = host.strip("[]")
        with connect_tls(host, int(port), context) as shown:
            der = shown.getpeercert(binary_form=True)
        assert der is not None, "a TLS server always presents a certificate"
        pem = ssl.DER_cert_to_PEM_cert(der)
        # getpeercert() returns the parsed fields only for a verified certificate.
        trusting = client_context_for_bundle(pem, files)
        trusting.check_hostname = False
        with connect_tls(host, int(port), trusting) as verified:
            return pem.encode(), _name_in(verified.getpeercert())


def _name_in(certificate: Any) -> str:
    """Return a host name or address for which the certificate is valid."""
    for kind, name in (certificate or {}).get("subjectAltName", ()):
        if kind in {"DNS", "IP Address"}:
            return str(name).replace("*", "any", 1)
    raise UntrustedServer("the server's certificate has no host name or IP address")


# --- options --------------------------------------------------------------------------------------
F = TypeVar("F", bound=Callable[..., Any])

DEFAULT_ENDPOINT = "http://127.0.0.1:2379"
CREDENTIALS_KEY = "dqlite_py.cli.user"  # key of (name, password) in click's context
_USER_OPTION = click.option(
    "--user",
    default="",
    metavar="NAME[:PASSWORD]",
    envvar="DQLITE_PY_USER",
    help="User to log in as, if authentication is enabled. Prompts for the password if it is omitted.",
)


def connection_and_output_options(function: F) -> F:
    """Add ``--endpoints``, the TLS options, ``--user`` and ``--output`` to a click command.

    The command receives the arguments ``endpoints``, ``tls`` and ``output``.
    """
    output: Any = click.option(
        "-o",
        "--output",
        type=click.Choice(["table", "json"]),
        default="table",
        show_default=True,
        help="Output format.",
    )
    return connection_options(output(function))  # type: ignore[no-any-return]


def connection_options(function: F) -> F:
    """Add ``--endpoints``, the TLS options and ``--user`` to a click command.

    The command receives the arguments ``endpoints`` and ``tls``. The user name and password are
    stored in click's context, where ``current_credentials`` finds them.
    """

    @wraps(function)
    def with_tls(
        *args: Any, cacert: str, cert: str, key: str, insecure_skip_tls_verify: bool, user: str, **kwargs: Any
    ) -> Any:
        tls = ClientTlsOptions(cacert, cert, key, insecure_skip_tls_verify)
        if user:
            click.get_current_context().meta[CREDENTIALS_KEY] = _name_and_password(user)
        return function(*args, tls=tls, **kwargs)

    decorated: Any = with_tls
    for flag, text in (
        ("--key", "Private key for --cert, in PEM."),
        ("--cert", "Client certificate, in PEM."),
        ("--cacert", "CA bundle that verifies the servers' certificates, in PEM."),
    ):
        variable = f"DQLITE_PY_{flag.strip('-').upper()}"
        option = click.option(flag, default="", metavar="FILE", envvar=variable, help=text)
        decorated = option(decorated)
    decorated = _USER_OPTION(decorated)
    decorated = click.option(
        "--insecure-skip-tls-verify", is_flag=True, help="Accept any server certificate. For testing only."
    )(decorated)
    return click.option(  # type: ignore[no-any-return]
        "--endpoints",
        default=DEFAULT_ENDPOINT,
        metavar="URL[,URL]",
        show_default=True,
        envvar="DQLITE_PY_ENDPOINTS",
        help="Comma-separated client URLs of the servers.",
    )(decorated)


def _name_and_password(text: str) -> tuple[str, str]:
    name, colon, password = text.partition(":")
    return name, password if colon else _prompt_for_password()


def _prompt_for_password() -> str:
    with warnings.catch_warnings():
        warnings.simplefilter("error", GetPassWarning)
        try:
            return str(click.prompt("Password", hide_input=True, err=True))
        except GetPassWarning:  # a script may have piped it in
            password = sys.stdin.readline().rstrip("\n")
    if not password:
        raise click.ClickException(
            "cannot prompt for a password without a terminal; pass NAME:PASSWORD in --user or DQLITE_PY_USER"
        )
    return password


def has_endpoints_option() -> bool:
    """Return whether the running command has an ``--endpoints`` option.

    Some commands take the server's URL as an argument instead, so their messages must not mention
    the option.
    """
    context = click.get_current_context(silent=True)
    return context is None or any(one.name == "endpoints" for one in context.command.params)


def current_credentials() -> tuple[str, str] | None:
    """Return the user name and password from the running command's ``--user``, if given."""
    context = click.get_current_context(silent=True)
    return None if context is None else context.meta.get(CREDENTIALS_KEY)


def driver_settings(addresses: Iterable[str], **settings: Any) -> Settings:
    """Return settings for the SQL driver, with the running command's ``--user``."""
    from dqlite_py.sql.session.settings import Settings

    user, password = current_credentials() or ("", "")
    return Settings(addresses=tuple(addresses), user=user, password=password, **settings)


def parse_endpoints(text: str, tls: ClientTlsOptions = NO_TLS) -> list[ServerTarget]:
    """Parse a comma-separated list of endpoints. Raises UsageError.

    ``https`` and ``unixs`` use TLS, ``http`` and ``unix`` do not. An endpoint without a scheme uses
    TLS if any TLS option was given (etcdctl behaviour). The default port is 2379.
    """
    targets = []
    for part in filter(None, (one.strip().rstrip("/") for one in text.split(","))):
        url = part if "://" in part else f"http{'s' if tls.is_configured else ''}://{part}"
        if URL_WITHOUT_PORT.fullmatch(url):
            url = f"{url}:{DEFAULT_CLIENT_PORT}"
        try:
            endpoint = Endpoint.parse("endpoints", url)
        except InvalidSetting:
            flag = "--endpoints: " if has_endpoints_option() else ""
            if "@" in text:  # a comma in the password would leave its first half in ``part``
                raise click.UsageError(f"{flag}a URL must not contain a login; pass it with --user") from None
            raise click.UsageError(f"{flag}{part!r} is not of the form http[s]://host:port") from None
        targets.append(ServerTarget(endpoint.address, tls if endpoint.uses_tls else None, endpoint.is_unix))
    if not targets:
        raise click.UsageError("--endpoints: at least one URL is required")
    return targets


def parse_member_id(text: str) -> int:
    """Parse a hexadecimal member id, as ``member list`` prints it. Raises UsageError."""
    try:
        member_id = int(text, 16)
    except ValueError:
        raise click.UsageError(f"{text!r} is not a hexadecimal member ID") from None
    if not 0 < member_id < 2**64:
        raise click.UsageError(f"{text!r} is not a valid member ID")
    return member_id
