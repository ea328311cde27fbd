"""Peer probes: single authenticated requests to a peer port, by servers that have no data yet.

    prober                                         host, on its peer port
      | -- magic, version, nonce, token id ------>  |
      | <- "challenge", nonce, proof -------------  |   proves that the host knows the key
      | -- "request", content, proof ------------>  |   proves the same of the prober
      | <- "answer", content, proof --------------  |   authenticates the response

Each proof is an HMAC-SHA-256 under the token's key, over its own label, both nonces and the encoded
content. With mutual TLS between peers no token is needed: the connection authenticates both sides,
and the proofs only check integrity. Either side may instead send ["rejected", reason] and close the
connection.

Members of releases without peer probes close the connection without a response.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import field
from typing import Any

import msgpack

from dqlite_py.cluster.join import NONCE_BYTES, unambiguous
from dqlite_py.cluster.tokens import Token
from dqlite_py.peers.frames import FrameError, decode_body, encode_frame, read_body
from dqlite_py.peers.handshake import VISIT_MAGIC
from dqlite_py.peers.outbound import address_of
from dqlite_py.records import dataclass
from dqlite_py.seams import Network, Stream

VERSION = 1
FIRST_FRAME_BYTES = 4 << 10
REQUEST_BYTES = 64 << 10
ANSWER_BYTES = 4 << 20  # enough for all members, with up to 16 URLs each
PROOF_TIMEOUT_S = 5.0  # for the prober to authenticate
# The host waits this long for the prober to close first, because closing could discard the
# response.
LINGER_S = 1.0
REASON_LENGTH = 200

_LABEL_CHALLENGE = b"dqlite-py visit 1: host answers challenge"
_LABEL_REQUEST = b"dqlite-py visit 1: visitor asks"
_LABEL_ANSWER = b"dqlite-py visit 1: host answers"


@dataclass(frozen=True, slots=True)
class Key:
    """The HMAC key of a peer probe: from the token, or a constant if TLS authenticates."""

    token_id: str  # empty if certificates authenticate
    secret: bytes = field(repr=False)

    def proof(self, label: bytes, nonces: tuple[bytes, bytes], content: bytes = b"") -> bytes:
        """Return the HMAC of ``content``, bound to a label and to the nonces of one exchange."""
        return hmac.digest(
            self.secret, unambiguous((label, *nonces, self.token_id, content)), "sha256"
        )


CERTIFICATES = Key("", b"certificates")
"""The key for peers that authenticate by mutual TLS. It is not a secret."""


def key_of(token: Token) -> Key:
    """Return the probe key that is derived from ``token``."""
    return Key(token.id, token.key)


Answering = Callable[[Key, list[Any]], Awaitable[list[Any]]]
"""Returns the response to an authenticated probe, given the key that the prober used and its
request.

Request and response are non-empty lists of values that msgpack can encode.
"""


class VisitRefused(ConnectionError):
    """The probed server is reachable but rejected this server, or failed to authenticate.

    The message says why.
    """


async def visit(
    network: Network, url: str, key: Key, request: list[Any], random_bytes: Callable[[int], bytes]
) -> list[Any]:
    """Send one request to the server at a peer URL, and return its authenticated response.

    The caller must apply a timeout. Raises ProbeRejected, or OSError if the server is unreachable.
    """
    stream = await network.connect(address_of(url))
    try:
        own = random_bytes(NONCE_BYTES)
        stream.write(encode_frame([VISIT_MAGIC, VERSION, own, key.token_id]))
        nonces = own, await _challenged(stream, key, own)
        content = msgpack.packb(request)
        proof = key.proof(_LABEL_REQUEST, nonces, content)
        stream.write(encode_frame(["request", content, proof]))
        match _decoded(await read_body(stream, ANSWER_BYTES)):
            case ["answer", bytes(answer), bytes(proof)]:
                _check(key.proof(_LABEL_ANSWER, nonces, answer), proof, "the answer was changed")
                return decode_body(answer)
            case _:
                raise FrameError("no answer to a visit")
    finally:
        stream.close()


async def _challenged(stream: Stream, key: Key, own: bytes) -> bytes:
    """Read and verify the host's challenge, and return the host's nonce."""
    try:
        first = await read_body(stream, FIRST_FRAME_BYTES)
    except ConnectionError as error:
        raise VisitRefused(
            "it hangs up on visitors: starting, or a member of an older version, which lets in by "
            "--server URL --token TOKEN"
        ) from error
    match _decoded(first):
        case ["challenge", bytes(nonce), bytes(proof)] if len(nonce) == NONCE_BYTES:
            expected = key.proof(_LABEL_CHALLENGE, (own, nonce))
            _check(expected, proof, "it does not know this token")
            return nonce
        case _:
            raise FrameError("no challenge to a visit")


async def receive(
    stream: Stream,
    first: bytes,
    keys: Sequence[Key],
    random_bytes: Callable[[int], bytes],
    answer: Answering,
) -> None:
    """Serve one peer probe whose first frame is ``first``. The caller closes the stream.

    ``handler`` is called once the prober has authenticated, and must apply its own timeout. Raises
    ConnectionError if the prober violates the protocol or is rejected.
    """
    async with asyncio.timeout(PROOF_TIMEOUT_S):
        key, nonces, request = await _proven(stream, first, keys, random_bytes)
    content = msgpack.packb(await answer(key, request))
    stream.write(encode_frame(["answer", content, key.proof(_LABEL_ANSWER, nonces, content)]))
    await _linger(stream)


async def _proven(
    stream: Stream, first: bytes, keys: Sequence[Key], random_bytes: Callable[[int], bytes]
) -> tuple[Key, tuple[bytes, bytes], list[Any]]:
    match decode_body(first):
        case [str(magic), int(version), bytes(nonce), str(token_id), *_] if (
            magic == VISIT_MAGIC and len(nonce) == NONCE_BYTES
        ):
            key = next((one for one in keys if one.token_id == token_id), None)
        case _:
            raise FrameError("no visit")
    if version != VERSION:
        raise await _rejected(stream, f"visits of version {version} are not known there")
    if key is None:
        raise await _rejected(stream, _other_proof(token_id, keys))
    nonces = nonce, random_bytes(NONCE_BYTES)
    proof_here = key.proof(_LABEL_CHALLENGE, nonces)
    stream.write(encode_frame(["challenge", nonces[1], proof_here]))
    match decode_body(await read_body(stream, REQUEST_BYTES)):
        case ["request", bytes(content), bytes(proof)]:
            _check(
                key.proof(_LABEL_REQUEST, nonces, content), proof, "the visitor's proof is wrong"
            )
            return key, nonces, decode_body(content)
        case _:
            raise FrameError("no request in a visit")


def _other_proof(token_id: str, keys: Sequence[Key]) -> str:
    """Return the rejection message for a prober whose credential matches none of ``keys``."""
    if token_id and any(one.token_id for one in keys):
        return "its --token is another one"
    if token_id:
        return "it was started without --token"
    return "certificates alone do not let in there: give --token, `dqlite-py token` prints it"


async def _rejected(stream: Stream, reason: str) -> VisitRefused:
    stream.write(encode_frame(["rejected", reason]))
    await _linger(stream)
    return VisitRefused(f"a visitor was turned away: {reason}")


async def _linger(stream: Stream) -> None:
    """Wait briefly for the other side to close the connection."""
    with suppress(TimeoutError, ConnectionError):
        async with asyncio.timeout(LINGER_S):
            await stream.read_exactly(1)


def _decoded(body: bytes) -> list[Any]:
    match decode_body(body):
        case ["rejected", str(reason), *_]:
            shown = "".join(one for one in reason if one.isprintable())
            raise VisitRefused(shown[:REASON_LENGTH])
        case content:
            return content


def _check(expected: bytes, proof: bytes, detail: str) -> None:
    if not hmac.compare_digest(expected, proof):
        raise VisitRefused(detail)
