"""The joining server's side of the join protocol, which works through any member's client URL.

The joiner verifies that it has reached the right cluster before it sends anything secret. It also
checks that the members accept its peer certificate before it joins, because afterwards only their
logs would show the cause of a failure.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
import secrets
import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from google.protobuf.message import Message

from dqlite_py.cluster import enrollment, join_protocol
from dqlite_py.cluster.ca_names import is_managed, is_managed_bundle
from dqlite_py.cluster.enrollment import EnrollmentFailed, EnrollmentFailureReason
from dqlite_py.cluster.join_protocol import JoinNonces, JoinRequest, JoinResponse
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import AuthenticationFailed, StartRefused
from dqlite_py.lib.config import Endpoint, TlsConfig
from dqlite_py.lib.endpoint import TCP_SCHEMES
from dqlite_py.lib.http.grpc.client import HUNG_UP_MESSAGE, call_unary
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.loop.executor import run_in_daemon_thread
from dqlite_py.lib.system.listening import describe_socket_error
from dqlite_py.lib.system.tls import authority
from dqlite_py.lib.system.tls.authority import UntrustedServer
from dqlite_py.lib.system.tls.contexts import PLAINTEXT_PEER_REASONS, TlsFiles
from dqlite_py.pb import join_pb2

log = logging.getLogger(__name__)
M = TypeVar("M", bound=Message)

CHALLENGE_METHOD = "/dqlite.v1.Join/Challenge"
REDEEM_METHOD = "/dqlite.v1.Join/Redeem"
CHALLENGE_TIMEOUT_S = 5.0  # any member responds immediately
REDEEM_TIMEOUT_S = 12.0  # longer than the leader may take to admit
JOIN_TIMEOUT_S = 15.0
RETRY_INTERVAL_S = 0.25
UNREACHABLE_HINT = "; start that server, check its firewall, or list more members with --server URL,URL"
CONNECTION_CLOSED_MESSAGE = (
    "the server closed the connection; check that --server names its client port (2379 by default), not its peer port"
)
WRONG_TOKEN_HINT = "; to print the cluster's token, run `dqlite-py token --data-dir DIR` on a member"  # noqa: S105
NO_TLS_FILES = TlsFiles()
PeerCheck = Callable[[join_pb2.ChallengeResponse], Awaitable[None]]
"""A check that is called with the member's ids and peer URLs before admission is requested."""
# The server has not finished starting, or has no leader yet.
TRANSIENT_CODES = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)


async def _skip_peer_check(_member: join_pb2.ChallengeResponse) -> None:
    """Do nothing. This is the default for ``check_peers``, the callback that tests the members'
    peer URLs before a join.
    """


async def join_cluster(
    urls: Sequence[str],
    token: ClusterToken,
    request: JoinRequest,
    random_bytes: Callable[[int], bytes],
    timeout_s: float = JOIN_TIMEOUT_S,
    own: TlsFiles = NO_TLS_FILES,
    check_peers: PeerCheck = _skip_peer_check,
) -> JoinResponse:
    """Join the cluster of the servers at ``urls``; return the assigned ids and member list.

    The URLs are retried in turn while no server is reachable or the cluster is not ready. The total
    time limit is ``timeout_s`` times the number of URLs.

    ``random_bytes`` must be cryptographically secure. ``own`` has the client certificate to
    present. It also has the CAs to trust, unless the token pins a CA. ``check_peers`` is called
    with the contacted member's ids and peer URLs before admission is requested, and may raise
    StartRefused to cancel the join.

    Raises StartRefused with the reason. Nothing has been stored in that case, and it is safe to
    join again.
    """
    reasons = dict.fromkeys(urls, "no response")
    logged: dict[str, str] = {}
    limit_s = timeout_s * len(urls)
    try:
        async with asyncio.timeout(limit_s):
            while True:
                for url in urls:
                    response, reason = await _attempt(url, token, request, random_bytes, own, check_peers)
                    if response is not None:
                        return response
                    reasons[url] = reason
                    if logged.get(url) != reason:
                        logged[url] = reason
                        log.warning("not joined yet", extra={"server": url, "reason": reason})
                await asyncio.sleep(RETRY_INTERVAL_S)
    except TimeoutError:
        details = "; ".join(f"{url}: {reason}" for url, reason in reasons.items())
        raise StartRefused(
            reason=f"could not join through {','.join(urls)} within {limit_s:g} s: "
            + (reasons[urls[0]] if len(urls) == 1 else details)
        ) from None


async def _attempt(
    url: str,
    token: ClusterToken,
    request: JoinRequest,
    random_bytes: Callable[[int], bytes],
    own: TlsFiles,
    check_peers: PeerCheck,
) -> tuple[JoinResponse | None, str]:
    """Make one join attempt. Return the response, or None and the reason to retry."""
    try:
        channel = await _open_channel(Endpoint.parse("server", url, TCP_SCHEMES), token, own)
        response = await run_join_protocol(
            channel, token, request, random_bytes(join_protocol.NONCE_BYTES), check_peers
        )
    except (ConnectionResetError, BrokenPipeError):
        return None, CONNECTION_CLOSED_MESSAGE
    except OSError as error:  # the server is not listening yet
        return None, f"{describe_socket_error(error) or 'no response'}{UNREACHABLE_HINT}"
    except GrpcError as refusal:
        if refusal.text == HUNG_UP_MESSAGE:
            return None, CONNECTION_CLOSED_MESSAGE
        if refusal.code in TRANSIENT_CODES:
            return None, refusal.text or refusal.code.name
        raise StartRefused(reason=_describe_refusal(url, refusal)) from None
    except AuthenticationFailed as error:
        raise StartRefused(reason=f"could not join through {url}: {error.detail}") from None
    if response.refusal and response.retry:
        return None, response.refusal
    if response.refusal:
        raise StartRefused(reason=f"the cluster at {url} rejected this server: {response.refusal}")
    return response, ""


class JoinChannel:
    """Makes unary gRPC calls to one member's client port.

    With TLS, the server has already been verified.
    """

    def __init__(self, endpoint: Endpoint, tls: ssl.SSLContext | None = None) -> None:
        self._endpoint = endpoint
        self._tls = tls

    async def call(self, method: str, request: Message, response_type: type[M], timeout_s: float) -> M:
        """Make one unary call and return its response. Raises GrpcError or OSError."""
        host, port = self._endpoint.host, self._endpoint.port
        async with asyncio.timeout(timeout_s):
            message = await call_unary(host, port, method, request.SerializeToString(), self._tls)
        return response_type.FromString(message)


async def _open_channel(endpoint: Endpoint, token: ClusterToken, own: TlsFiles) -> JoinChannel:
    if not endpoint.uses_tls:
        if token.ca_sha256:
            raise StartRefused(
                reason=f"the token contains a CA hash, so --server must use https:// instead of {endpoint}"
            )
        return JoinChannel(endpoint)
    trust = await establish_trust(endpoint, token, own)
    return JoinChannel(endpoint, trust.ssl_context())


async def run_join_protocol(
    channel: JoinChannel,
    token: ClusterToken,
    request: JoinRequest,
    client_nonce: bytes,
    check_peers: PeerCheck = _skip_peer_check,
) -> JoinResponse:
    """Run the Challenge and Redeem calls once over ``channel``, and return the verified response.

    Raises AuthenticationFailed if the server does not prove that it knows the token, GrpcError if
    it does not accept the joiner's proof, and OSError if it cannot be reached.
    """
    challenge = await _challenge(channel, token, client_nonce)
    nonces = JoinNonces(client_nonce, challenge.server_nonce)
    proofs = join_protocol.make_join_prover(token, challenge.cluster_id, challenge.member_id)
    await check_peers(challenge)
    response = await channel.call(
        REDEEM_METHOD,
        join_pb2.RedeemRequest(
            version=join_protocol.JOIN_PROTOCOL_VERSION,
            client_nonce=client_nonce,
            server_nonce=challenge.server_nonce,
            name=request.name,
            peer_urls=request.peer_urls,
            client_urls=request.client_urls,
            proof=proofs.joiner_request_proof(nonces, request),
            is_read_replica=request.is_read_replica,
        ),
        join_pb2.RedeemResponse,
        REDEEM_TIMEOUT_S,
    )
    result = JoinResponse(
        response.cluster_id,
        response.member_id,
        tuple(join_protocol.member_from_pb(member) for member in response.members),
        response.refusal,
        response.retry,
    )
    proofs.verify_member_response_proof(nonces, request, result, response.proof)
    return result


async def _challenge(channel: JoinChannel, token: ClusterToken, client_nonce: bytes) -> join_pb2.ChallengeResponse:
    """Perform the first step of a join, in which the server proves that it knows the token.

    Returns the server's response after verifying its HMAC.
    """
    challenge = await channel.call(
        CHALLENGE_METHOD,
        join_pb2.ChallengeRequest(
            version=join_protocol.JOIN_PROTOCOL_VERSION, client_nonce=client_nonce, token_id=token.id
        ),
        join_pb2.ChallengeResponse,
        CHALLENGE_TIMEOUT_S,
    )
    nonces = JoinNonces(client_nonce, challenge.server_nonce)
    proofs = join_protocol.make_join_prover(token, challenge.cluster_id, challenge.member_id)
    proofs.verify_member_challenge_proof(nonces, challenge.proof)
    return challenge


async def fetch_challenge(url: str, token: ClusterToken, own: TlsFiles) -> join_pb2.ChallengeResponse:
    """Return the identity of the server at a client URL, without joining it.

    Raises OSError, and StartRefused if the server does not share the token.
    """
    try:
        channel = await _open_channel(Endpoint.parse("server", url, TCP_SCHEMES), token, own)
        return await _challenge(channel, token, secrets.token_bytes(join_protocol.NONCE_BYTES))
    except GrpcError as refusal:
        raise StartRefused(reason=_describe_refusal(url, refusal)) from None
    except AuthenticationFailed as error:
        raise StartRefused(reason=f"could not join through {url}: {error.detail}") from None


async def fetch_enrollment_status(
    urls: Sequence[str], token: ClusterToken, wait_s: float = 0.0
) -> dict[str, Any] | None:
    """Return the CA status and member list of the first server that responds within about
    ``wait_s``.

    Returns None if that server does not share its CA. Raises StartRefused.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + wait_s
    while True:
        failures = []
        for url in urls:
            try:
                call = partial(enrollment.send_request, url, token, enrollment.STATUS_REQUEST)
                return await run_in_daemon_thread(call, "join")
            except EnrollmentFailed as error:
                if error.failure is EnrollmentFailureReason.UNSUPPORTED:
                    return None
                if error.failure is not EnrollmentFailureReason.UNREACHABLE:
                    raise StartRefused(reason=f"could not join through {error}") from None
                failures.append(str(error))
        if loop.time() >= deadline_s:
            raise StartRefused(reason=f"cannot reach the cluster ({'; '.join(failures)}){UNREACHABLE_HINT}")
        await asyncio.sleep(RETRY_INTERVAL_S)


def _describe_refusal(url: str, refusal: GrpcError) -> str:
    if refusal.code is Code.UNAUTHENTICATED:
        return f"the server at {url} does not accept this token{WRONG_TOKEN_HINT}"
    if refusal.code is Code.UNIMPLEMENTED:
        return f"the server at {url} does not support joining; check that it is a dqlite-py server"
    return f"could not join through {url}: {refusal.text}"


# --- verifying the server's certificate -----------------------------------------------------------
NO_CA_PIN_HINT = (
    "; use the full token that `dqlite-py token` prints on a member, which contains the CA hash, or pass the "
    "CA certificate with --trusted-ca-file"
)


@dataclass(frozen=True, slots=True)
class ServerTrust:
    """The CAs that verify a member's client port, and the client certificate to present there."""

    ca_bundle: bytes  # PEM
    client_files: TlsFiles = NO_TLS_FILES

    def ssl_context(self) -> ssl.SSLContext:
        """Return a TLS client context with these certificates, which negotiates only HTTP/2."""
        context = authority.client_context_for_bundle(self.ca_bundle.decode("ascii"), self.client_files)
        # The installer's CA certifies only this cluster's members as servers, under whichever name they are reached.
        context.check_hostname = not is_managed_bundle(self.ca_bundle)
        return context


async def establish_trust(endpoint: Endpoint, token: ClusterToken, own: TlsFiles) -> ServerTrust:
    """Verify the certificate of the server at ``endpoint``, and return the TLS settings.

    If the token pins a CA (k3s's K10 format), the server's CA bundle must have that hash and must
    verify the certificate. Otherwise the CAs of ``own``, or the system's, are used. There is no
    trust on first use.

    Raises StartRefused if the server's certificate is not trusted or the server rejects that of
    ``own``. Raises OSError if the server does not respond, which may be temporary.
    """
    return await run_in_daemon_thread(lambda: _establish(endpoint, token, own), "join")


def _establish(endpoint: Endpoint, token: ClusterToken, own: TlsFiles) -> ServerTrust:
    try:
        trust = ServerTrust(_trusted_cas(endpoint, token, own), TlsFiles(own.certificate, own.key))
        with authority.connect_tls(endpoint.host, endpoint.port, trust.ssl_context()) as server:
            refusal = authority.probe_client_cert_over_http2(server, endpoint.host)
    except UntrustedServer as error:
        remedy = "" if token.ca_sha256 else NO_CA_PIN_HINT
        if remedy and getattr(error.__cause__, "reason", "") in PLAINTEXT_PEER_REASONS:
            remedy = f"; if it does not use TLS, use --server http://{endpoint.address}"
        raise StartRefused(reason=f"the server at {endpoint} is not trusted: {error}{remedy}") from error
    except (ssl.SSLError, ValueError) as error:
        raise StartRefused(reason=f"the CA bundle for {endpoint} does not contain valid PEM certificates") from error
    if refusal:
        raise StartRefused(reason=_rejected_certificate_message(endpoint, own, refusal))
    return trust


def _rejected_certificate_message(endpoint: Endpoint, own: TlsFiles, refusal: str) -> str:
    shown = f"with the certificate {own.certificate}" if own.certificate else "without a certificate"
    return (
        f"the server at {endpoint} rejected a connection {shown}: {refusal}; set --client-cert-file and "
        "--client-key-file to a client certificate that it trusts"
    )


def _trusted_cas(endpoint: Endpoint, token: ClusterToken, own: TlsFiles) -> bytes:
    given = authority.read_ca_key_and_cert_pem(TlsFiles(ca_bundle=own.ca_bundle))[0] or b""
    if not token.ca_sha256:
        return given or authority.system_ca_bundle()
    if _matches_pin(given, token):
        return given
    bundle = authority.fetch_ca_bundle(endpoint.host, endpoint.port, own)
    if not _matches_pin(bundle, token):
        raise UntrustedServer(
            "token CA hash does not match the Cluster CA certificate hash: "
            f"{token.ca_sha256} != {hashlib.sha256(bundle).hexdigest()}{WRONG_TOKEN_HINT}"
        )
    return bundle


def _matches_pin(bundle: bytes, token: ClusterToken) -> bool:
    return hmac.compare_digest(hashlib.sha256(bundle).hexdigest(), token.ca_sha256)


# --- checking the peer certificates before joining ------------------------------------------------
def require_usable_peer_certificate(side: TlsConfig, peer_urls: Sequence[str]) -> None:
    """Raise StartRefused if this server's peer certificate is invalid for ``peer_urls``.

    Automatically generated certificates always pass, and those of the installer's CA need not name the host.
    """
    if not side.has_key_pair:
        return
    for endpoint in _tls_endpoints(peer_urls):
        host = None if side.trusted_ca_file and is_managed(side.trusted_ca_file) else endpoint.host
        reason = authority.certificate_problem_for_host(host, TlsFiles(side.cert_file, side.key_file))
        if reason:
            raise StartRefused(
                reason=f"the peer certificate {side.cert_file} is not valid for {endpoint}: {reason}; "
                "--peer-cert-file needs a certificate that is currently valid, allows server and client "
                f"authentication, and has {endpoint.host} in its subjectAltName"
            )


async def require_peers_accept_certificate(
    member_urls: Sequence[str], side: TlsConfig, dialling: ssl.SSLContext | None
) -> None:
    """Test a TLS handshake with each member's peer port; raise StartRefused if either side rejects
    the other's certificate.

    ``dialling`` is the TLS client context built from the peer TLS settings ``side``, or None
    without peer TLS. A member that is unreachable passes the check. Takes up to 10 s per URL.
    """
    for endpoint in _tls_endpoints(member_urls):
        if dialling is None:
            raise StartRefused(
                reason=f"the member at {endpoint} uses peer TLS, so this server also needs --peer-cert-file, "
                "--peer-key-file and --peer-trusted-ca-file"
            )
        with suppress(OSError):
            await run_in_daemon_thread(partial(_test_handshake, endpoint, side, dialling), "join")


def _tls_endpoints(urls: Sequence[str]) -> list[Endpoint]:
    endpoints = [Endpoint.parse("peer-urls", url) for url in urls]
    return [endpoint for endpoint in endpoints if endpoint.uses_tls]


def _test_handshake(endpoint: Endpoint, side: TlsConfig, dialling: ssl.SSLContext) -> None:
    """Try a blocking TLS handshake with a peer port; raise StartRefused if it is rejected."""
    try:
        with authority.connect_tls(endpoint.host, endpoint.port, dialling) as member:
            refusal = authority.probe_client_cert_by_shutdown(member)
    except UntrustedServer as error:
        raise StartRefused(
            reason=f"the member at {endpoint} is not trusted: {error}; set --peer-trusted-ca-file to the CA that "
            "signed the members' certificates"
        ) from error
    if refusal:
        shown = side.client_cert_file or side.cert_file or "(self-signed)"
        raise StartRefused(
            reason=f"the member at {endpoint} rejected this server's peer certificate {shown}: {refusal}; set "
            "--peer-cert-file to a certificate that the members' CA signed"
        )
