"""Diagnosis of failed calls: the cause in one line, and what the user can do about it.

If gRPC reached no server, the address is probed without gRPC. That shows what kind of port it is,
or what is wrong with a certificate.
"""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

import click

from dqlite_py.admin.remote.endpoints import (
    DEFAULT_CLIENT_PORT,
    PROBE_TIMEOUT_S,
    RUN_STATUS_ADVICE,
    CallRefused,
    ServerTarget,
    has_endpoints_option,
)
from dqlite_py.admin.remote.sockets import connect_socket, host_of, open_stream, peer_certificate
from dqlite_py.errors import DqliteError
from dqlite_py.lib.config.loading import LOOPBACK_HOSTS
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.system.local_faults import why_cannot_ask
from dqlite_py.lib.system.tls.authority import UntrustedServer
from dqlite_py.lib.system.tls.contexts import describe_tls_error
from dqlite_py.lib.system.tls.der import CertificateInfo
from dqlite_py.pb.sql_pb2 import Reason
from dqlite_py.server.status.faults import FROZEN_ADVICE
from dqlite_py.server.status.formatting import (
    CONNECTION_REFUSED_REASON,
    LATE_RESPONSE_REASON,
    LOCAL_NETWORK_ADVICE,
    NO_CONNECTION_REASON,
    NO_RESPONSE_REASON,
    NO_SUCH_HOST_REASON,
    NOT_ASKED_REASON,
    format_date,
)
from dqlite_py.server.status.problem import capitalize
from dqlite_py.sql.session.port_probe import PortProtocol, greeting_for, protocol_of_reply

# grpcio reports a failed or broken connection with one of these codes, and without a server's prefix.
CONNECTION_FAILURE_CODES: Final = frozenset({"UNAVAILABLE", "UNKNOWN", "INTERNAL"})
SERVER_ERROR_PREFIXES: Final = ("etcdserver: ", "dqlite: ")
OVER_QUOTA_TEXT: Final = "the database may have"  # SQLITE_FULL has other causes too
QUOTA_ADVICE: Final = "delete rows, or raise the quota with `.quota NAME BYTES`"
ADVICE_BY_REASON: Final = {
    Reason.PERMISSION_DENIED: "grant the permission, or connect as a user that has it (--user or --cert)",
    Reason.NO_DATABASE: "run `dqlite-py sql -c .databases` to list the databases",
    Reason.AUTH_DISABLED: "omit --user and DQLITE_PY_USER, or start the servers with --root-password-file",
    Reason.NO_LEADER: RUN_STATUS_ADVICE,
    Reason.TIMED_OUT: RUN_STATUS_ADVICE,
}
# Commands also reach etcd, which sends no reason.
REASON_BY_STATUS_TEXT: Final = {
    "etcdserver: permission denied": Reason.PERMISSION_DENIED,
    "dqlite: no such database": Reason.NO_DATABASE,
    "etcdserver: authentication is not enabled": Reason.AUTH_DISABLED,
    "etcdserver: no leader": Reason.NO_LEADER,
}
# etcd identifies its errors only by their texts, which never change. The keys are substrings.
ADVICE_BY_ETCD_TEXT: Final = {
    "user name is empty": "authentication is enabled, so log in with --user NAME:PASSWORD",
    "invalid user ID or password": "check the value of --user NAME:PASSWORD",
    "rpc not supported for learner": "connect to a voting member with --endpoints",
    "in sync with leader": "retry when it has caught up; `dqlite-py status --cluster` shows its lag",
    "can only promote a learner": "the member is already a voter",
    "bad leader transferee": "choose a voting server, not a learner or a witness",
    "Peer URLs already exists": "run `dqlite-py member list` to see which member uses them",
    "member URLs are invalid": "use --peer-urls http://HOST:PORT or https://HOST:PORT",
    "too many learner members": "promote or remove a learner first",
    "not enough started members": (
        "the change would break the quorum. Start any stopped members first; the last voter cannot be removed"
    ),
    "etcdserver: not capable": "the leader runs an older version; upgrade it, or run `dqlite-py leader move`",
    "unhealthy cluster": RUN_STATUS_ADVICE,
    "etcdserver: request timed out": RUN_STATUS_ADVICE,
}


MAX_REPLY_BYTES: Final = 1 << 16
DEFAULT_METRICS_PORT: Final = 2381  # the default of --listen-metrics-urls
CLIENT_PORT_ADVICE: Final = "use the client port (--listen-client-urls, 2379 by default)"
PEER_PORT_ADVICE: Final = f"if this is the peer port, {CLIENT_PORT_ADVICE}"
RENEW_CERTIFICATE_ADVICE: Final = "replace the server's --cert-file and --key-file"


@dataclass(frozen=True, slots=True)
class FailureDiagnosis:
    """The cause of failed calls to a server, and a remedy for the user.

    ``cause`` and ``remedy`` are empty if unknown. ``is_permanent`` is true if the user gave a wrong
    address for the server, so that retrying is pointless.
    """

    cause: str = ""
    remedy: str = ""
    is_permanent: bool = False

    def describe(self, target: ServerTarget) -> str:
        """Return one line with the server's address, the cause, and the remedy if there is one."""
        return ": ".join(filter(None, (str(target), self.cause, self.remedy)))


def diagnose_status(code: str, text: str, target: ServerTarget) -> FailureDiagnosis:
    """Return the cause of a call that grpcio has ended with the status named ``code``, with advice.

    If the server may not have been reached, this probes ``target``, which blocks for up to a few seconds.
    """
    if code == "DEADLINE_EXCEEDED":
        return FailureDiagnosis(LATE_RESPONSE_REASON, RUN_STATUS_ADVICE)
    message = printable(" ".join(text.split()))
    remedy = next((advice for words, advice in ADVICE_BY_ETCD_TEXT.items() if words in message), "")
    diagnosis = FailureDiagnosis(
        message, ADVICE_BY_REASON.get(REASON_BY_STATUS_TEXT.get(text, Reason.NO_REASON), remedy)
    )
    if code in CONNECTION_FAILURE_CODES and not text.startswith(SERVER_ERROR_PREFIXES):
        probed = diagnose_connection(target)
        diagnosis = probed if probed.cause else diagnosis
    if not has_endpoints_option():
        diagnosis = replace(diagnosis, remedy=diagnosis.remedy.replace(" with --endpoints", ""))
    return diagnosis


def explain_driver_error(error: Exception, target: ServerTarget) -> click.ClickException:
    """Convert an error of the SQL driver, or one that was raised in its place, to a command-line error with advice.

    If no server was available, this probes ``target``, which blocks for up to a few seconds.
    """
    # Imported lazily; a caller with a driver error has already loaded it.
    from dqlite_py.sql.session.exceptions import CREATE_HINT, LOGIN_HINT, STATUS_HINT, Error, OutcomeUnknown

    message = printable(" ".join(str(error).split()))
    message = message.replace(CREATE_HINT, "pass --create to create it")
    message = message.replace(LOGIN_HINT, ": pass --user NAME:PASSWORD")
    chain = [one for one in _exception_chain(error) if isinstance(one, Error)]
    # The shell and the driver wrap errors to add a file's name or an outcome. A wrapper has no codes.
    coded = (one for one in chain if one.reason_code or one.status_code or one.sqlite_errorcode)
    origin = next((one for one in chain if isinstance(one, OutcomeUnknown)), None) or next(coded, None)
    if origin is None or STATUS_HINT in message:
        return click.ClickException(message)
    remedy = ADVICE_BY_REASON.get(origin.reason_code, "")
    if isinstance(origin, OutcomeUnknown) or origin.status_code == "DEADLINE_EXCEEDED":
        remedy = RUN_STATUS_ADVICE
    elif origin.sqlite_errorname == "SQLITE_FULL" and OVER_QUOTA_TEXT in str(origin):
        remedy = QUOTA_ADVICE
    elif origin.status_code == "UNAVAILABLE" and not remedy and (probed := diagnose_connection(target)).cause:
        return click.ClickException(probed.describe(target))
    return click.ClickException(f"{message}. {capitalize(remedy)}" if remedy else message)


def _exception_chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield ``error`` and the errors that it has replaced, until a CallRefused, which already has a diagnosis."""
    while error is not None and not isinstance(error, CallRefused):
        yield error
        error = error.__context__


def diagnose_connection(target: ServerTarget) -> FailureDiagnosis:
    """Probe the server ``target`` to find out why a connection to it failed.

    The diagnosis has an empty ``cause`` if the probe finds no problem. Blocks for up to a few
    seconds.
    """
    try:
        connect_socket(target).close()
    except (ConnectionRefusedError, FileNotFoundError):
        if _is_default_local(target) and _is_witness_here():
            return FailureDiagnosis(
                "this machine runs a witness, which does not serve clients",
                f"connect to a server with --endpoints, or check the witness at "
                f"http://localhost:{DEFAULT_METRICS_PORT}/health",
            )
        return FailureDiagnosis(
            CONNECTION_REFUSED_REASON, "start the server, or specify its client address with --endpoints"
        )
    except socket.gaierror as error:
        return FailureDiagnosis(f"{NO_SUCH_HOST_REASON} ({error.strerror})")
    except OSError as error:
        if fault := why_cannot_ask("" if target.is_unix else target.address.rpartition(":")[0].strip("[]"), error):
            return FailureDiagnosis(f"{NOT_ASKED_REASON} ({fault})", LOCAL_NETWORK_ADVICE)
        return FailureDiagnosis(f"{NO_CONNECTION_REASON} ({error.strerror or 'timed out'})")
    try:
        has_tls = _speaks(replace(target, tls=None), PortProtocol.TLS)
        return _diagnose_tls(target) if has_tls else _diagnose_plaintext(target)
    except TimeoutError:
        return FailureDiagnosis(
            NO_RESPONSE_REASON, f"try another server with --endpoints. For this one, {FROZEN_ADVICE}"
        )
    except (OSError, DqliteError):
        return FailureDiagnosis()


def _is_default_local(target: ServerTarget) -> bool:
    """Return whether ``target`` is the default client address on this machine."""
    port = target.address.rpartition(":")[2]
    return host_of(target) in LOOPBACK_HOSTS and port == str(DEFAULT_CLIENT_PORT)


def _is_witness_here() -> bool:
    """Return whether this machine runs a witness: a member that votes but serves no clients.

    This probes the default metrics port on localhost.
    """
    try:
        with socket.create_connection(("localhost", DEFAULT_METRICS_PORT), PROBE_TIMEOUT_S) as stream:
            return bool((_fetch_version_page(stream) or {}).get("witness"))
    except OSError:
        return False


def _diagnose_plaintext(target: ServerTarget) -> FailureDiagnosis:
    """Find out why connecting to ``target`` failed, given that its port does not use TLS."""
    wrong = _wrong_port(replace(target, tls=None))
    if target.tls is not None and not wrong.cause:
        return FailureDiagnosis("the server does not use TLS", f"use {_url(target, 'http')}", is_permanent=True)
    return wrong


def _diagnose_tls(target: ServerTarget) -> FailureDiagnosis:
    """Find out why connecting to ``target`` failed, given that its port uses TLS."""
    if target.tls is None:
        url = _url(target, "https")
        remedy = f"use {url}, and pass its CA certificate with --cacert FILE"
        return FailureDiagnosis("the server requires TLS", remedy, is_permanent=True)
    try:
        with open_stream(target, verify=False) as stream:
            certificate = peer_certificate(stream)
            _fetch_version_page(stream)  # in TLS 1.3, a client certificate is rejected only now
    except (ssl.SSLError, UntrustedServer) as error:
        reason = describe_tls_error(error) if isinstance(error, ssl.SSLError) else str(error)
        return FailureDiagnosis(reason, "" if target.tls.cert else "pass a client certificate with --cert and --key")
    if not target.tls.insecure_skip_verify:
        try:
            with open_stream(target, verify=True):
                pass
        except UntrustedServer as error:
            return FailureDiagnosis(str(error), _remedy(str(error), certificate))
    return _wrong_port(target)


def _wrong_port(target: ServerTarget) -> FailureDiagnosis:
    """Check whether the user has given the address of a port that does not serve clients.

    The port of ``target`` may be a peer port, a metrics port or another program's port. Return a
    diagnosis that says which. The diagnosis is empty if the port speaks HTTP/2, as a client port
    does.
    """
    if _speaks(target, PortProtocol.HTTP2):
        return FailureDiagnosis()
    with open_stream(target, verify=False) as stream:
        page = _fetch_version_page(stream)
    if page is None and _is_peer_port(target):
        return FailureDiagnosis("this is the peer port", CLIENT_PORT_ADVICE, is_permanent=True)
    if page is None and target.tls is not None and not target.tls.cert:
        return FailureDiagnosis(
            "the server closed the connection",
            f"it may require a client certificate (--cert and --key); {PEER_PORT_ADVICE}",
        )
    if page is None:
        return FailureDiagnosis("the server closed the connection", PEER_PORT_ADVICE)
    if "etcdserver" in page:
        return FailureDiagnosis("this is the metrics port", CLIENT_PORT_ADVICE, is_permanent=True)
    return FailureDiagnosis("this is not a dqlite-py or etcd server", CLIENT_PORT_ADVICE)


def _is_peer_port(target: ServerTarget) -> bool:
    """Return whether ``target`` is a peer port, on which members connect to each other.

    A peer port that requires a client certificate is not detected.
    """
    with suppress(OSError, UntrustedServer):
        return _speaks(target, PortProtocol.PEER)
    return False


def _remedy(reason: str, certificate: CertificateInfo) -> str:
    """Return advice for a server certificate that failed verification."""
    if "has expired" in reason:
        return f"it was valid until {format_date(certificate.not_after_s)}; {RENEW_CERTIFICATE_ADVICE}"
    if "issuer" in reason or "self-signed" in reason:
        return "pass its CA certificate with --cacert FILE"
    return ""


def _url(target: ServerTarget, scheme: str) -> str:
    return f"{scheme.replace('http', 'unix') if target.is_unix else scheme}://{target}"


def _speaks(target: ServerTarget, protocol: PortProtocol) -> bool:
    """Probe whether the port speaks ``protocol``. Raises like ``open_stream``, or TimeoutError if it is silent."""
    with open_stream(target, verify=False, protocol="h2" if protocol is PortProtocol.HTTP2 else "http/1.1") as stream:
        try:
            stream.sendall(greeting_for(protocol, host_of(target)))
            return protocol_of_reply(stream.recv(MAX_REPLY_BYTES)) is protocol
        except TimeoutError:
            raise
        except OSError:
            return False


def _fetch_version_page(stream: socket.socket) -> dict[str, Any] | None:
    """Send ``GET /version`` on ``stream``, and return the JSON object in the response.

    Return an empty dict if the response is not a JSON object, and None if there is no HTTP
    response.
    """
    connection = http.client.HTTPConnection("localhost", timeout=PROBE_TIMEOUT_S)
    connection.sock = stream
    try:
        connection.request("GET", "/version", headers={"connection": "close"})
        page = json.loads(connection.getresponse().read(MAX_REPLY_BYTES))
    except (http.client.HTTPException, ConnectionError):
        return None
    except ValueError:
        return {}
    return page if isinstance(page, dict) else {}
