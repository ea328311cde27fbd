"""The enrollment protocol, by which a machine with the cluster token obtains certificates.

The machine has no certificate yet, so a member's TLS port would refuse its handshake. It therefore
sends an enrollment request in place of the TLS handshake. The request and the response are each one
JSON object, framed like this:

    ENROLLMENT_MAGIC, length (4 bytes), HMAC-SHA-256 (32 bytes), JSON

Both HMACs use a key derived from the token. A request has a random nonce. The response's HMAC
covers the request's HMAC, so a response cannot be replayed. Messages are authenticated but not
encrypted. The only secret is the CA's private key, which `key_transfer` encrypts separately.
"""

from __future__ import annotations

import hmac
import json
import secrets
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.lib.config import Endpoint
from dqlite_py.lib.seams import Stream
from dqlite_py.lib.system.listening import describe_socket_error

ENROLLMENT_MAGIC: Final = b"dqlite-py enrollment 1\n"
MAX_BODY_BYTES: Final = 64 << 10
ENROLLMENT_TIMEOUT_S: Final = 5.0
_LENGTH_BYTES: Final = 4
_MAC_BYTES: Final = 32
_HEADER_BYTES: Final = len(ENROLLMENT_MAGIC) + _LENGTH_BYTES + _MAC_BYTES
_REQUEST_LABEL: Final = b"dqlite-py enrollment 1: request"
_RESPONSE_LABEL: Final = b"dqlite-py enrollment 1: response"

STATUS_REQUEST, CA_KEYS_REQUEST, SIGN_WITNESS_REQUEST, AUDIT_REQUEST = ("status", "ca-keys", "sign-witness", "audit")
OFFER_REQUEST: Final = "offer"


class EnrollmentFailureReason(Enum):
    """The reason why an enrollment request failed."""

    UNREACHABLE = "unreachable"
    UNSUPPORTED = "unsupported"  # another program, no TLS, or the operator's own certificates
    WRONG_TOKEN = "wrong token"  # noqa: S105 - no secret
    REFUSED = "refused"


class EnrollmentFailed(Exception):
    """An enrollment request failed. The message names the URL and the cause."""

    def __init__(self, url: str, failure: EnrollmentFailureReason, detail: str) -> None:
        super().__init__(f"{url}: {detail}")
        self.url = url
        self.failure = failure


@dataclass(frozen=True, slots=True)
class EnrollmentFrame:
    """One enrollment message with its HMAC, which has not been verified."""

    mac: bytes
    body: bytes

    def encode(self) -> bytes:
        """Return the bytes to send."""
        return ENROLLMENT_MAGIC + len(self.body).to_bytes(_LENGTH_BYTES, "big") + self.mac + self.body

    @classmethod
    def decode(cls, received: bytes) -> EnrollmentFrame | None:
        """Parse a message; return None if it is incomplete.

        Raises ValueError if the bytes are not a message.
        """
        if not ENROLLMENT_MAGIC.startswith(received[: len(ENROLLMENT_MAGIC)]):
            raise ValueError("not an enrollment message")
        if len(received) < _HEADER_BYTES:
            return None
        length = _body_length(received)
        if length > MAX_BODY_BYTES:
            raise ValueError("the enrollment message is too long")
        body = received[_HEADER_BYTES : _HEADER_BYTES + length]
        mac = received[_HEADER_BYTES - _MAC_BYTES : _HEADER_BYTES]
        return cls(mac, body) if len(body) == length else None


REJECTION_FRAME: Final = EnrollmentFrame(bytes(_MAC_BYTES), b"")
"""The response to a request that does not prove the token."""


def request_frame(token: ClusterToken, fields: Mapping[str, Any]) -> EnrollmentFrame:
    """Return an authenticated request frame with ``fields`` and a new nonce."""
    body = json.dumps({**fields, "nonce": secrets.token_hex(32)}).encode()
    return EnrollmentFrame(_mac(token, _REQUEST_LABEL, body), body)


def is_authentic(token: ClusterToken, request: EnrollmentFrame) -> bool:
    """Return whether a request's HMAC proves that its sender knows the token."""
    return hmac.compare_digest(request.mac, _mac(token, _REQUEST_LABEL, request.body))


def response_frame(token: ClusterToken, request: EnrollmentFrame, fields: Mapping[str, Any]) -> EnrollmentFrame:
    """Return a response frame with ``fields``, whose HMAC binds it to ``request``."""
    body = json.dumps(fields).encode()
    return EnrollmentFrame(_mac(token, _RESPONSE_LABEL + request.mac, body), body)


def _mac(token: ClusterToken, label: bytes, body: bytes) -> bytes:
    return hmac.digest(token.key, label + body, "sha256")


def send_request(url: str, token: ClusterToken, kind: str, **fields: Any) -> dict[str, Any]:
    """Send a request to a client or peer URL and return the verified response. Blocks.

    Raises EnrollmentFailed.
    """
    request = request_frame(token, {"kind": kind, **fields})
    return _verified(url, token, request, _exchange(url, request))


async def exchange_on(stream: Stream, url: str, token: ClusterToken, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Send a request on a new connection without TLS, and return the verified response.

    The caller applies a timeout. Raises EnrollmentFailed.
    """
    request = request_frame(token, fields)
    stream.write(request.encode())
    try:
        header = await stream.read_exactly(_HEADER_BYTES)
        response = EnrollmentFrame.decode(header)  # this checks the length too
        response = response or EnrollmentFrame(header[-_MAC_BYTES:], await stream.read_exactly(_body_length(header)))
    except (ValueError, ConnectionError):
        raise _unsupported(url) from None
    return _verified(url, token, request, response)


def _body_length(header: bytes) -> int:
    return int.from_bytes(header[len(ENROLLMENT_MAGIC) : len(ENROLLMENT_MAGIC) + _LENGTH_BYTES], "big")


def _unsupported(url: str) -> EnrollmentFailed:
    detail = "the server is not dqlite-py, or does not use the installer's certificates"
    return EnrollmentFailed(url, EnrollmentFailureReason.UNSUPPORTED, detail)


def _verified(url: str, token: ClusterToken, request: EnrollmentFrame, response: EnrollmentFrame) -> dict[str, Any]:
    expected = _mac(token, _RESPONSE_LABEL + request.mac, response.body)
    if not hmac.compare_digest(response.mac, expected):
        raise EnrollmentFailed(url, EnrollmentFailureReason.WRONG_TOKEN, "the server does not accept this token")
    result: dict[str, Any] = json.loads(response.body)
    if "error" in result:
        raise EnrollmentFailed(url, EnrollmentFailureReason.REFUSED, result["error"])
    return result


def _exchange(url: str, request: EnrollmentFrame) -> EnrollmentFrame:
    endpoint = Endpoint.parse("server", url)
    unsupported = _unsupported(url)
    if not endpoint.uses_tls or endpoint.is_unix:
        raise unsupported
    try:
        connection = socket.create_connection((endpoint.host, endpoint.port), ENROLLMENT_TIMEOUT_S)
    except OSError as error:
        raise EnrollmentFailed(
            url, EnrollmentFailureReason.UNREACHABLE, describe_socket_error(error) or "no response"
        ) from None
    received = b""
    try:
        with connection:
            connection.sendall(request.encode())
            while (response := EnrollmentFrame.decode(received)) is None:
                chunk = connection.recv(MAX_BODY_BYTES)
                if not chunk:
                    raise unsupported
                received += chunk
    except (ValueError, ConnectionError):
        raise unsupported from None
    except OSError as error:
        raise EnrollmentFailed(
            url, EnrollmentFailureReason.UNREACHABLE, describe_socket_error(error) or "no response"
        ) from None
    return response
