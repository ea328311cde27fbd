"""Blocking connections to a server without gRPC, to probe its port or to read its certificate."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager

from dqlite_py.admin.remote.endpoints import PROBE_TIMEOUT_S, UNIX_TLS_HOSTNAME, ServerTarget
from dqlite_py.errors import DqliteError
from dqlite_py.lib.system.tls.authority import UntrustedServer
from dqlite_py.lib.system.tls.contexts import client_context, describe_tls_error
from dqlite_py.lib.system.tls.der import CertificateInfo, read_certificate


def fetch_server_certificate(target: ServerTarget) -> CertificateInfo | None:
    """Return the certificate that a server presents, or None if it has none. Blocks."""
    if target.tls is None:
        return None
    try:
        with open_stream(target, verify=False) as stream:
            return peer_certificate(stream)
    except (OSError, UntrustedServer, DqliteError):
        return None


def host_of(target: ServerTarget) -> str:
    """Return the host name or IP address for which the server's certificate must be valid."""
    return UNIX_TLS_HOSTNAME if target.is_unix else target.address.rpartition(":")[0].strip("[]")


def connect_socket(target: ServerTarget) -> socket.socket:
    """Return a socket that is connected to the server, without TLS. Raises OSError."""
    if not target.is_unix:
        port = int(target.address.rpartition(":")[2])
        return socket.create_connection((host_of(target), port), PROBE_TIMEOUT_S)
    raw = socket.socket(socket.AF_UNIX)
    try:
        raw.settimeout(PROBE_TIMEOUT_S)
        raw.connect(target.address)
    except OSError:
        raw.close()
        raise
    return raw


@contextmanager
def open_stream(target: ServerTarget, *, verify: bool, protocol: str = "http/1.1") -> Iterator[socket.socket]:
    """Yield a socket that is connected to the server, with TLS if ``target`` uses it.

    Raises UntrustedServer if the TLS handshake fails, and StartRefused if a certificate or key file
    is unusable.
    """
    with connect_socket(target) as raw:
        if target.tls is None:
            yield raw
            return
        context = client_context(target.tls.files(), verify_server=verify, alpn=[protocol])
        try:
            stream = context.wrap_socket(raw, server_hostname=host_of(target))
        except ssl.SSLError as error:
            raise UntrustedServer(describe_tls_error(error)) from error
        with stream:
            yield stream


def peer_certificate(stream: socket.socket) -> CertificateInfo:
    """Return the certificate that the server presented on a TLS connection."""
    assert isinstance(stream, ssl.SSLSocket)
    der = stream.getpeercert(binary_form=True)
    assert der is not None, "a TLS server always presents a certificate"
    return read_certificate(der)
