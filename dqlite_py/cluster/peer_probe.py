"""Peer probes: single authenticated requests to a peer port, by a survey or a server that has no data yet.

    prober                                         host, on its peer port
      | -- magic, version, nonce, token id ------>  |
      | <- "challenge", nonce, proof -------------  |   proves that the host knows the key
      | -- "request", content, proof ------------>  |   proves the same of the prober
      | <- "answer", content, proof --------------  |   authenticates the response

Each proof is an HMAC-SHA-256 under the token's key, over its own label, both nonces and the encoded
content. With mutual TLS between peers no token is needed: the connection authenticates both sides,
and the proofs only check integrity. Either side may instead send ["rejected", reason] and close the
connection.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from random import SystemRandom
from typing import Any

import msgpack

from dqlite_py.cluster.canonical import canonical_encode
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError, PeerTooOld, StartRefused
from dqlite_py.lib.seams import Network, Stream
from dqlite_py.replica.peers.contract import PeerIdentity
from dqlite_py.replica.peers.frames import FrameError, decode_frame_body, encode_frame, read_frame_body
from dqlite_py.replica.peers.handshake import (
    INCARNATION_BYTES,
    LOOKUP_ATTEMPT,
    NONCE_BYTES,
    PEER_PROBE_MAGIC,
    ConnectionEpoch,
    Handshaker,
)
from dqlite_py.replica.peers.outbound import peer_url_to_address

PROBE_PROTOCOL_VERSION = 1
MAX_FIRST_FRAME_BYTES = 4 << 10
MAX_REQUEST_BYTES = 64 << 10
MAX_RESPONSE_BYTES = 4 << 20  # enough for all members, with up to 16 URLs each
PROOF_TIMEOUT_S = 5.0  # for the prober to authenticate
VERSION_QUERY_TIMEOUT_S = 2.0
JOINER_ID = (1 << 64) - 1  # all joiners use one member id, so a member remembers at most one of their handshakes
# The host waits this long for the prober to close first, because closing could discard the
# response.
LINGER_S = 1.0
MAX_REASON_LENGTH = 200

_LABEL_CHALLENGE = b"dqlite-py visit 1: host answers challenge"
_LABEL_REQUEST = b"dqlite-py visit 1: visitor asks"
_LABEL_RESPONSE = b"dqlite-py visit 1: host answers"


@dataclass(frozen=True, slots=True)
class ProbeKey:
    """The HMAC key that authenticates a peer probe, a request from a server that is not a member
    yet.

    It is derived from the cluster token. If mutual TLS authenticates both sides, it is a constant.
    """

    token_id: str  # empty if certificates authenticate
    secret: bytes = field(repr=False)

    def compute_proof(self, label: bytes, nonces: tuple[bytes, bytes], content: bytes = b"") -> bytes:
        """Return the HMAC of ``content``, bound to a label and to the nonces of one exchange."""
        return hmac.digest(self.secret, canonical_encode((label, *nonces, self.token_id, content)), "sha256")


CERTIFICATE_PROBE_KEY = ProbeKey("", b"certificates")
"""The key for peers that authenticate by mutual TLS. It is not a secret."""


def derive_probe_key(token: ClusterToken) -> ProbeKey:
    """Derive from ``token`` the HMAC key for peer probes, the requests of servers that are not
    members yet.
    """
    return ProbeKey(token.id, token.key)


ProbeHandler = Callable[[ProbeKey, list[Any]], Awaitable[list[Any]]]
"""Returns the response to an authenticated probe, given the key that the prober used and its
request.

Request and response are non-empty lists of values that msgpack can encode.
"""


class ProbeRejected(ConnectionError):
    """The probed server is reachable but rejected this server, or failed to authenticate.

    The message says why.
    """


async def send_probe(
    network: Network, url: str, key: ProbeKey, request: list[Any], random_bytes: Callable[[int], bytes]
) -> list[Any]:
    """Send one request to the server at a peer URL, and return its authenticated response.

    The caller must apply a timeout. Raises ProbeRejected, or OSError if the server is unreachable.
    """
    stream = await network.connect(peer_url_to_address(url))
    try:
        own = random_bytes(NONCE_BYTES)
        stream.write(encode_frame([PEER_PROBE_MAGIC, PROBE_PROTOCOL_VERSION, own, key.token_id]))
        nonces = own, await _read_challenge(stream, key, own)
        content = msgpack.packb(request)
        proof = key.compute_proof(_LABEL_REQUEST, nonces, content)
        stream.write(encode_frame(["request", content, proof]))
        match _decode_reply(await read_frame_body(stream, MAX_RESPONSE_BYTES)):
            case ["answer", bytes(answer), bytes(proof)]:
                _check(
                    key.compute_proof(_LABEL_RESPONSE, nonces, answer), proof, "the response was modified in transit"
                )
                return decode_frame_body(answer)
            case _:
                raise FrameError("unexpected response to a peer probe")
    finally:
        stream.close()


async def require_supported_release(
    network: Network, urls: Sequence[str], cluster_id: int, member_id: int, token: ClusterToken
) -> None:
    """Raise StartRefused if the member at the peer URLs ``urls`` runs a release that is too old to join.

    Call this before requesting admission, because such a cluster would add a member to which it can
    never connect. A member that is unreachable passes the check.
    """
    # A member names its release only at the end of a complete handshake.
    handshaker = Handshaker(PeerIdentity(cluster_id, JOINER_ID), token.key, SystemRandom(), MAX_FIRST_FRAME_BYTES)
    epoch = ConnectionEpoch(bytes(INCARNATION_BYTES), LOOKUP_ATTEMPT)
    for url in urls:
        address = peer_url_to_address(url)
        try:
            async with asyncio.timeout(VERSION_QUERY_TIMEOUT_S):
                with closing(await network.connect(address)) as stream:
                    await handshaker.initiate(stream, member_id, epoch, address)
        except PeerTooOld as error:
            raise StartRefused(reason=f"cannot join the cluster at {url}: {error.detail}") from None
        except (OSError, DqliteError):
            continue
        return


async def _read_challenge(stream: Stream, key: ProbeKey, own: bytes) -> bytes:
    """Read the probed server's first reply, and verify that it knows the HMAC key ``key``.

    Returns that server's nonce.
    """
    try:
        first = await read_frame_body(stream, MAX_FIRST_FRAME_BYTES)
    except ConnectionError as error:
        raise ProbeRejected("it closed the connection, so it may still be starting") from error
    match _decode_reply(first):
        case ["challenge", bytes(nonce), bytes(proof)] if len(nonce) == NONCE_BYTES:
            expected = key.compute_proof(_LABEL_CHALLENGE, (own, nonce))
            _check(expected, proof, "it has a different --token")
            return nonce
        case _:
            raise FrameError("expected a challenge in response to a peer probe")


async def serve_probe(
    stream: Stream, first: bytes, keys: Sequence[ProbeKey], random_bytes: Callable[[int], bytes], handler: ProbeHandler
) -> None:
    """Serve one peer probe whose first frame is ``first``. The caller closes the stream.

    ``handler`` is called once the prober has authenticated, and must apply its own timeout. Raises
    ConnectionError if the prober violates the protocol or is rejected.
    """
    async with asyncio.timeout(PROOF_TIMEOUT_S):
        key, nonces, request = await _authenticate(stream, first, keys, random_bytes)
    content = msgpack.packb(await handler(key, request))
    stream.write(encode_frame(["answer", content, key.compute_proof(_LABEL_RESPONSE, nonces, content)]))
    await _linger(stream)


async def _authenticate(
    stream: Stream, first: bytes, keys: Sequence[ProbeKey], random_bytes: Callable[[int], bytes]
) -> tuple[ProbeKey, tuple[bytes, bytes], list[Any]]:
    match decode_frame_body(first):
        case [str(magic), int(version), bytes(nonce), str(token_id), *_] if (
            magic == PEER_PROBE_MAGIC and len(nonce) == NONCE_BYTES
        ):
            key = next((candidate for candidate in keys if candidate.token_id == token_id), None)
        case _:
            raise FrameError("malformed peer probe")
    if version != PROBE_PROTOCOL_VERSION:
        raise await _reject(stream, f"unsupported peer probe version {version}")
    if key is None:
        raise await _reject(stream, _wrong_credential_reason(token_id, keys))
    nonces = nonce, random_bytes(NONCE_BYTES)
    own_proof = key.compute_proof(_LABEL_CHALLENGE, nonces)
    stream.write(encode_frame(["challenge", nonces[1], own_proof]))
    match decode_frame_body(await read_frame_body(stream, MAX_REQUEST_BYTES)):
        case ["request", bytes(content), bytes(proof)]:
            _check(
                key.compute_proof(_LABEL_REQUEST, nonces, content), proof, "the probing server has a different token"
            )
            return key, nonces, decode_frame_body(content)
        case _:
            raise FrameError("expected a request in a peer probe")


def _wrong_credential_reason(token_id: str, keys: Sequence[ProbeKey]) -> str:
    """Return the rejection message for a prober whose credential matches none of ``keys``."""
    if token_id and any(key.token_id for key in keys):
        return "it has a different --token"
    if token_id:
        return "it was started without --token"
    return "it requires a token in addition to certificates; set --token, which `dqlite-py token` prints on a member"


async def _reject(stream: Stream, reason: str) -> ProbeRejected:
    stream.write(encode_frame(["rejected", reason]))
    await _linger(stream)
    return ProbeRejected(f"rejected a peer probe: {reason}")


async def _linger(stream: Stream) -> None:
    """Wait briefly for the other side to close the connection."""
    with suppress(TimeoutError, ConnectionError):
        async with asyncio.timeout(LINGER_S):
            await stream.read_exactly(1)


def _decode_reply(body: bytes) -> list[Any]:
    match decode_frame_body(body):
        case ["rejected", str(reason), *_]:
            shown = "".join(char for char in reason if char.isprintable())
            raise ProbeRejected(shown[:MAX_REASON_LENGTH])
        case content:
            return content


def _check(expected: bytes, proof: bytes, detail: str) -> None:
    if not hmac.compare_digest(expected, proof):
        raise ProbeRejected(detail)
