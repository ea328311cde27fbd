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
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, Final

import click

from dqlite_py.cli.endpoints import (
    DEFAULT_PORT,
    PROBE_TIMEOUT_S,
    UNIX_HOST,
    Target,
    has_endpoints_option,
)
from dqlite_py.config.loading import LOOPBACK_HOSTS
from dqlite_py.errors import DqliteError
from dqlite_py.http.h2 import frames
from dqlite_py.records import dataclass
from dqlite_py.status.wording import NO_CONNECTION, NO_SUCH_HOST, NOBODY_LISTENS, date_of
from dqlite_py.system.escaping import printable
from dqlite_py.system.tls.authority import (
    NotTrusted,
)
from dqlite_py.system.tls.contexts import client_context, why
from dqlite_py.system.tls.der import Certificate, read_certificate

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


PAGE_MAX_BYTES: Final = 1 << 16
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
    if not has_endpoints_option():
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
