"""How two members convince each other that they know the cluster's secret.

The dialer speaks first. Frames, each one msgpack array:

    hello      ->  [magic, lowest version, highest version, cluster id, from id, to id,
                    nonce, incarnation, attempt, words]
    challenge  <-  ["challenge", version, nonce, acceptor's proof]
    proof      ->  ["proof", dialer's proof]
    welcome    <-  ["welcome", words]

The acceptor chooses the highest version that both speak, and of the secrets that it has the newest
that the dialer names among its words. Words are a map that either side may
extend: what is not known is not looked at. They are new in version 3. A dialer of version 2 takes
nothing behind the welcome; an acceptor takes any hello that begins with the fields it knows.

Either side may send ["rejected", error] instead and close. A proof is HMAC-SHA256 under the
secret over a label naming the direction and both nonces' whole frames, so that no proof fits
another connection, other parameters or the opposite direction.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from dqlite_py.errors import AuthenticationFailed, ClusterIdMismatch, DqliteError, to_wire
from dqlite_py.peers.contract import FeatureVersion, Introduction, PeerIdentity
from dqlite_py.peers.frames import (
    HEADER_BYTES,
    FrameError,
    decode_body,
    decode_error,
    encode_frame,
    read_body,
)
from dqlite_py.records import dataclass
from dqlite_py.seams import Random, Stream

MAGIC = "dqlite-py peer"
VISIT_MAGIC = "dqlite-py visit"  # the first word of a server that is no member yet
NONCE_BYTES = 32
INCARNATION_BYTES = 16

REFUSAL_LINGER_S = 1.0
"""How long the side that refuses waits for the other to hang up."""

REFUSAL_READ_BYTES = 4096
"""What it reads of the other side's words meanwhile."""

_URL_OVERHEAD_BYTES = 3  # msgpack's, of a string of up to 64 KiB
KEY_ID_BYTES = 8
_KEY_LABEL = b"dqlite-py peer key 1"
_DIALER_LABEL = b"dqlite-py peer handshake 1: dialer proves\0"
_ACCEPTOR_LABEL = b"dqlite-py peer handshake 1: acceptor proves\0"


@dataclass(frozen=True, slots=True)
class Epoch:
    """Orders the connections one process dials to one member; processes are not ordered."""

    incarnation: bytes  # random, new in each process life
    attempt: int

    def older_than(self, other: Epoch) -> bool:
        """Tell whether this connection was dialled before ``other`` by the same process."""
        return self.incarnation == other.incarnation and self.attempt < other.attempt


@dataclass(frozen=True, slots=True)
class Hello:
    """What the dialer claims; proven once ``admit`` returns it."""

    lowest_version: int
    highest_version: int
    cluster_id: int
    from_id: int
    to_id: int
    nonce: bytes
    epoch: Epoch
    introduction: Introduction
    dialled: str  # the address at which it found this member; empty from version 2
    keys: frozenset[bytes]  # names of the secrets that it knows; empty from earlier versions


@dataclass(frozen=True, slots=True)
class Greeting:
    """What the acceptor answered, once both sides are proven."""

    introduction: Introduction
    says_removed: bool  # this member is none any more


@dataclass(slots=True)
class Handshaker:
    """One member's side of every handshake.

    Args:
        identity: this member.
        secret: the cluster's secret.
        random: nonces; cryptographically strong outside a simulation.
        frame_limit_bytes: longest frame read before the other side has proven itself.
        former_secret: what the cluster's secret was, while its members change it one by one.
    """

    identity: PeerIdentity
    secret: bytes
    random: Random
    frame_limit_bytes: int
    former_secret: bytes = b""

    async def greet(self, stream: Stream, to_id: int, epoch: Epoch, address: str = "") -> Greeting:
        """Dialer's side: return what the acceptor says once both sides have proven themselves.

        ``address`` is what was dialled; the acceptor may not know that it is reached there.

        Raises AuthenticationFailed or ClusterIdMismatch (found here or told by the other side)
        and ConnectionError. The caller bounds the time and closes the stream on failure.
        """
        spoken = self.identity.versions
        sent = self._hello_frame(to_id, epoch, address)
        stream.write(sent)
        match _decode(await read_body(stream, self.frame_limit_bytes)):
            case ["challenge", int(version), bytes(nonce), bytes(proof)]:
                pass
            case other:
                raise FrameError(f"an unexpected frame in the handshake: {str(other)[:80]}")
        if not spoken.lowest <= version <= spoken.highest or len(nonce) != NONCE_BYTES:
            raise FrameError("the other side chose no valid version or nonce")
        for secret in self._secrets():
            if hmac.compare_digest(proof, _proof(secret, _ACCEPTOR_LABEL, sent, version, nonce)):
                break
        else:
            raise await refused(stream, AuthenticationFailed(detail="the cluster secrets differ"))
        stream.write(encode_frame(["proof", _proof(secret, _DIALER_LABEL, sent, version, nonce)]))
        match _decode(await read_body(stream, self.frame_limit_bytes)):
            case ["welcome", *more]:
                words = _words(more)
                return Greeting(_introduction(version, words), words.get("removed") is True)
            case _:
                raise FrameError("an unexpected frame at the end of the handshake")

    async def admit(self, stream: Stream, body: bytes) -> Hello:
        """Acceptor's side: return the dialer's proven hello, which is ``body`` as it was read.

        The version of its introduction is the agreed one. Raises as ``greet`` does; a refusal has
        been told to the dialer. The welcome is not sent yet: the caller calls ``welcome`` when it
        is ready for the dialer's frames.
        """
        # The bytes as received: a newer version's hello may hold more than is understood here.
        received = len(body).to_bytes(HEADER_BYTES, "big") + body
        hello = _parse_hello(_decode(body), self.identity.versions.highest)
        if (objection := self._objection(hello)) is not None:
            raise await refused(stream, objection)
        version = hello.introduction.version
        nonce = self.random.randbytes(NONCE_BYTES)
        secret = self._shared_with(hello)
        proof_here = _proof(secret, _ACCEPTOR_LABEL, received, version, nonce)
        stream.write(encode_frame(["challenge", version, nonce, proof_here]))
        match _decode(await read_body(stream, self.frame_limit_bytes)):
            case ["proof", bytes(proof)]:
                expected = _proof(secret, _DIALER_LABEL, received, version, nonce)
            case _:
                raise FrameError("an unexpected frame in the handshake")
        if not hmac.compare_digest(proof, expected):
            raise await refused(stream, AuthenticationFailed(detail="the cluster secrets differ"))
        return hello

    def welcome(self, stream: Stream, hello: Hello, *, is_removed: bool) -> None:
        """Acceptor: tell the dialer that it is served, or that it is no member any more."""
        frame: list[Any] = ["welcome"]
        if hello.introduction.version >= FeatureVersion.INTRODUCTIONS:
            frame.append(self._own_words() | {"removed": is_removed})
        stream.write(encode_frame(frame))

    def is_left_behind(self, hello: Hello) -> bool:
        """Tell whether a member of a cluster dials of which this one was made without it."""
        can_be_told = hello.introduction.version >= FeatureVersion.INTRODUCTIONS
        return can_be_told and hello.cluster_id in self.identity.former_clusters

    async def dismiss(self, stream: Stream, hello: Hello) -> None:
        """Acceptor: tell the dialer that it is no member any more, and wait for it to hang up."""
        self.welcome(stream, hello, is_removed=True)
        await _until_hung_up(stream)

    def _hello_frame(self, to_id: int, epoch: Epoch, address: str) -> bytes:
        own = self.identity
        fields: list[Any] = [
            MAGIC,
            own.versions.lowest,
            own.versions.highest,
            own.cluster_id,
            own.member_id,
            to_id,
            self.random.randbytes(NONCE_BYTES),
            epoch.incarnation,
            epoch.attempt,
        ]
        if own.versions.highest >= FeatureVersion.INTRODUCTIONS:
            keys = [_key_id(secret) for secret in self._secrets()]
            fields.append(self._own_words() | {"dialled": address, "keys": keys})
        return encode_frame(fields)

    def _own_words(self) -> dict[str, Any]:
        urls, room_bytes = [], self.frame_limit_bytes // 2  # the rest is for all other fields
        for url in self.identity.peer_urls:
            room_bytes -= len(url.encode()) + _URL_OVERHEAD_BYTES
            if room_bytes >= 0:
                urls.append(url)
        own = self.identity
        return {"product": own.product, "sqlite": own.sqlite, "peer_urls": urls}

    def _objection(self, hello: Hello) -> DqliteError | None:
        """Return what is wrong with the claims whatever the secret."""
        if hello.cluster_id != self.identity.cluster_id and not self.is_left_behind(hello):
            return ClusterIdMismatch()
        if hello.to_id != self.identity.member_id or hello.from_id == self.identity.member_id:
            detail = f"this is member {self.identity.member_id:x}, not {hello.to_id:x}"
            return AuthenticationFailed(detail=detail)
        spoken = self.identity.versions
        if hello.highest_version < spoken.lowest or hello.lowest_version > spoken.highest:
            detail = f"protocol versions {spoken.lowest} to {spoken.highest} are spoken here"
            return AuthenticationFailed(detail=detail)
        return None

    def _secrets(self) -> list[bytes]:
        """Return what proves a member, the newest first."""
        return [self.secret, self.former_secret] if self.former_secret else [self.secret]

    def _shared_with(self, hello: Hello) -> bytes:
        """Return the newest secret that the dialer has too, by what it says.

        One of an earlier version does not say, and was there before the secret changed.
        """
        if not hello.keys:
            return self.former_secret or self.secret
        shared = (one for one in self._secrets() if _key_id(one) in hello.keys)
        return next(shared, self.secret)


def _proof(secret: bytes, label: bytes, hello_frame: bytes, version: int, nonce: bytes) -> bytes:
    # Both frames carry their length, so no two transcripts share their bytes.
    transcript = label + hello_frame + encode_frame([version, nonce])
    return hmac.new(secret, transcript, hashlib.sha256).digest()


def _key_id(secret: bytes) -> bytes:
    """Return what names a secret in public; it helps to guess it no more than a proof does."""
    return hmac.digest(secret, _KEY_LABEL, "sha256")[:KEY_ID_BYTES]


def is_visit(body: bytes) -> bool:
    """Tell whether the first frame of a connection is a visitor's, not a member's."""
    return bool(decode_body(body)[0] == VISIT_MAGIC)


async def refused(stream: Stream, error: DqliteError) -> DqliteError:
    """Tell the other side why it is turned away and return ``error``, to be raised.

    Waits a moment for the other side to hang up, because closing first may lose the reason.
    """
    stream.write(encode_frame(["rejected", to_wire(error)]))
    await _until_hung_up(stream)
    return error


async def _until_hung_up(stream: Stream) -> None:
    with suppress(TimeoutError, ConnectionError):
        async with asyncio.timeout(REFUSAL_LINGER_S):
            await stream.read_exactly(REFUSAL_READ_BYTES)


def why(error: OSError | DqliteError) -> str:
    """Return in a few words what kept two members apart."""
    match error:
        case TimeoutError():
            return "timed out"
        case OSError():
            return error.strerror or str(error)
        case ClusterIdMismatch():
            return "it belongs to another cluster"
        case AuthenticationFailed():
            return error.detail
        case _:
            return str(error)


def _decode(body: bytes) -> list[Any]:
    content = decode_body(body)
    if content[0] == "rejected":
        raise decode_error(content[1] if len(content) > 1 else None)
    return content


def _words(more: list[Any]) -> dict[Any, Any]:
    """Return the map behind a frame's known fields; an empty one if there is none."""
    return more[0] if more and isinstance(more[0], dict) else {}


def _introduction(version: int, words: dict[Any, Any]) -> Introduction:
    match words if version >= FeatureVersion.INTRODUCTIONS else {}:
        case {"product": str(product), "peer_urls": list(urls)}:
            dialled = tuple(url for url in urls if _is_dialled(url))
            return Introduction(version, product, dialled, str(words.get("sqlite", "")))
        case _:
            return Introduction(version)


def _key_ids(said: Any) -> frozenset[bytes]:
    found = said if isinstance(said, list) else []
    return frozenset(one for one in found if isinstance(one, bytes))


def _is_dialled(url: object) -> bool:
    """Tell whether ``url`` can be given to whoever dials."""
    try:
        return isinstance(url, str) and bool(urlsplit(url).netloc)
    except ValueError:
        return False


def _parse_hello(content: list[Any], highest_here: int) -> Hello:
    match content:
        case [
            str(magic),
            int(lowest),
            int(highest),
            int(cluster_id),
            int(from_id),
            int(to_id),
            bytes(nonce),
            bytes(incarnation),
            int(attempt),
            *more,
        ] if magic == MAGIC and len(nonce) == NONCE_BYTES and len(incarnation) == INCARNATION_BYTES:
            epoch = Epoch(incarnation, attempt)
            words = _words(more)
            introduction = _introduction(min(highest, highest_here), words)
            return Hello(
                lowest,
                highest,
                cluster_id,
                from_id,
                to_id,
                nonce,
                epoch,
                introduction,
                str(words.get("dialled", "")),
                _key_ids(words.get("keys")),
            )
        case _:
            raise FrameError("the other side does not speak the peer protocol")
