"""Functions that find a certificate's CA bundle, and test if a server accepts a certificate."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Sequence

from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.tls import pem
from dqlite_py.lib.system.tls.contexts import TlsFiles, client_context, describe_tls_error, load_key_pair
from dqlite_py.lib.system.tls.trust import verifying_context

PROBE_TIMEOUT_S = 5.0
CA_BUNDLE_PATH = "/cacerts"
MAX_CA_BUNDLE_BYTES = 1 << 20
HTTP2_PROBE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
"""The HTTP/2 preface and SETTINGS frame (RFC 9113 section 3.4), a probe for gRPC servers."""
_FLIGHTS_MAX = 10  # more round trips than any handshake needs


class UntrustedServer(Exception):
    """The TLS handshake with a server failed or its CA is unknown; the message says why."""


def find_ca_bundle(files: TlsFiles) -> bytes:
    """Return the CA certificates, as PEM, that clients need to verify this server.

    ``files`` names the server's certificate and CA file. The result is the CA file's content if it
    verifies the certificate, or else the certificate itself if it is self-signed. Otherwise the
    result is empty, and clients must get the CA elsewhere. Private keys are never included. Raises
    ValueError naming an unusable file.
    """
    for path in (files.ca_bundle, files.certificate):
        if path and _verifies(bundle := _bundle(path), files):
            return bundle
    return b""


def read_ca_key_and_cert_pem(files: TlsFiles) -> tuple[bytes | None, bytes | None, bytes | None]:
    """Return the CA bundle, key and certificate as clean PEM, for libraries with strict parsers.

    The order matches ``grpc.ssl_channel_credentials``, and a file that was not given yields None.
    Raises StartRefused with a line that names the file and the problem.
    """
    certificate = key = None
    try:
        authorities = _bundle(files.ca_bundle) if files.ca_bundle else None
        if files.certificate:
            scratch = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            certificate, key = load_key_pair(scratch, files.certificate, files.key)
    except ValueError as error:
        raise StartRefused(reason=f"TLS: {error}") from error
    return authorities, key, certificate


def _bundle(path: str) -> bytes:
    """Return the certificates in a file as a PEM bundle; raise ValueError if there are none.

    A file that contains only certificates, in a form that OpenSSL can read, is returned byte for
    byte. This keeps its hash stable, which a joining server compares with the hash in its join
    token.
    """
    blocks, content = pem.strip_trust_settings(pem.read_certificates(path)), pem.read_file(path)
    clean = pem.join_blocks(blocks)
    if pem.parse_blocks(content) == blocks and _count(content) == _count(clean):
        return content
    return clean


def _count(bundle: bytes) -> int:
    """Return the number of certificates that OpenSSL finds in ``bundle``."""
    try:
        return verifying_context(ca_pem=bundle.decode("ascii")).cert_store_stats()["x509"]
    except (UnicodeDecodeError, ssl.SSLError):
        return 0


def _verifies(bundle: bytes, files: TlsFiles) -> bool:
    try:
        client_side = verifying_context(ca_pem=bundle.decode("ascii"), check_hostname=False)
    except ssl.SSLError:
        return False
    client_side.verify_flags &= ~ssl.VERIFY_X509_PARTIAL_CHAIN  # otherwise every certificate would be its own CA
    return not _handshake_error(files, client_side)


def certificate_problem_for_host(host: str | None, files: TlsFiles) -> str:
    """Return why clients of ``host`` would reject the server certificate in ``files``, or "".

    This checks the names, validity period and key usage, but not the issuer. Without ``host``, any
    name passes. Raises StartRefused naming an unusable file.
    """
    certificate = read_ca_key_and_cert_pem(files)[2]
    assert certificate is not None, "the TLS files include no certificate"
    client_side = verifying_context(ca_pem=certificate.decode("ascii"), check_hostname=host is not None)
    client_side.hostname_checks_common_name = False
    return _handshake_error(files, client_side, host)


def _handshake_error(files: TlsFiles, client_side: ssl.SSLContext, host: str | None = None) -> str:
    """Run an in-memory handshake; return why the client rejects the certificate, or ""."""
    server_side = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_key_pair(server_side, files.certificate, files.key)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = server_side.wrap_bio(to_server, to_client, server_side=True)
    client = client_side.wrap_bio(to_client, to_server, server_hostname=host)
    for _ in range(_FLIGHTS_MAX):
        for side in (client, server):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError as error:
                return describe_tls_error(error)
            if side is client:
                return ""
    return "the TLS handshake did not complete"


def client_context_for_bundle(bundle: str, client_files: TlsFiles) -> ssl.SSLContext:
    """Return a TLS context for a gRPC client that trusts the CAs in the PEM text ``bundle``.

    The client presents the certificate in ``client_files``, if there is one. Raises StartRefused
    for an unusable key pair, and ssl.SSLError for an invalid bundle.
    """
    context = verifying_context(ca_pem=bundle)
    context.hostname_checks_common_name = False
    context.set_alpn_protocols(["h2"])
    if client_files.certificate:
        try:
            load_key_pair(context, client_files.certificate, client_files.key)
        except ValueError as error:
            raise StartRefused(reason=f"TLS: {error}") from error
    return context


def connect_tls(host: str, port: int, context: ssl.SSLContext) -> ssl.SSLSocket:
    """Connect, complete the TLS handshake and return the socket, which the caller closes. Blocks.

    Raises UntrustedServer if the handshake fails, and OSError if the server is unreachable.
    """
    raw = socket.create_connection((host, port), PROBE_TIMEOUT_S)
    try:
        return context.wrap_socket(raw, server_hostname=host)
    except ssl.SSLError as error:
        raw.close()
        raise UntrustedServer(describe_tls_error(error)) from error
    except BaseException:
        raw.close()
        raise


def probe_client_cert_over_http2(server: ssl.SSLSocket, host: str) -> str:
    """Return the reason why an HTTP/2 server rejects this TLS client, or "" if it accepts it.

    The server may reject the client's certificate, or the lack of one. In TLS 1.3, it checks that
    only after the client has finished its handshake, so the alert arrives in place of the first
    response. This function therefore sends an HTTP/2 preface and blocks on a read.

    A disconnect without an alert also counts as a rejection, because that is how this server and
    etcd reject a revoked certificate. Other network errors yield "".
    """
    server.settimeout(PROBE_TIMEOUT_S)
    try:
        server.sendall(HTTP2_PROBE)
        response = server.recv(1)
    except ssl.SSLError as error:
        return describe_tls_error(error)
    except OSError:
        return ""
    return "" if response else f"{host} closed the connection; the certificate may be revoked, or its name not allowed"


def probe_client_cert_by_shutdown(server: ssl.SSLSocket) -> str:
    """Return why a non-HTTP server rejects this client's certificate, or "" if it does not. Blocks.

    The function half-closes the connection, and reads the TLS alert if there is one.
    """
    server.settimeout(PROBE_TIMEOUT_S)
    try:
        # SSLSocket.shutdown would drop the TLS state, and the alert could not be read.
        socket.socket.shutdown(server, socket.SHUT_WR)
        server.recv(1)
    except ssl.SSLError as error:
        return describe_tls_error(error)
    except OSError:
        return ""
    return ""


def fetch_ca_bundle(host: str, port: int, client_files: TlsFiles) -> bytes:
    """Download a server's CA bundle over HTTPS without verifying the server's certificate.

    The caller must verify the bundle before trusting it. The call blocks. Raises UntrustedServer if
    the server provides no bundle, and OSError if the server is unreachable.
    """
    import http.client  # a member needs it only while joining

    pair = TlsFiles(client_files.certificate, client_files.key)
    context = client_context(pair, verify_server=False, alpn=["http/1.1"])
    connection = http.client.HTTPSConnection(host, port, timeout=PROBE_TIMEOUT_S, context=context)
    try:
        connection.request("GET", CA_BUNDLE_PATH)
        response = connection.getresponse()
        bundle = response.read(MAX_CA_BUNDLE_BYTES)
    except ssl.SSLError as error:
        raise UntrustedServer(describe_tls_error(error)) from error
    except http.client.HTTPException as error:
        raise UntrustedServer(
            f"cannot fetch the CA certificate: GET {CA_BUNDLE_PATH} got no valid HTTP response"
        ) from error
    finally:
        connection.close()
    if response.status != http.client.OK or not bundle:
        raise UntrustedServer(
            f"cannot fetch the CA certificate: GET {CA_BUNDLE_PATH} returned none (status {response.status})"
        )
    return bundle


def system_ca_bundle() -> bytes:
    """Return the CA certificates that this machine trusts, as PEM."""
    certificates: Sequence[bytes] = verifying_context().get_ca_certs(binary_form=True)
    return "".join(map(ssl.DER_cert_to_PEM_cert, certificates)).encode()
