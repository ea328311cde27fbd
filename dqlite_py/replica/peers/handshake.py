"""The peer handshake, in which two members prove to each other that they know the cluster secret.

The dialer sends first. Each frame is one msgpack array:

    hello      ->  [magic, lowest version, highest version, cluster id, from id, to id,
                    nonce, incarnation, attempt, extensions]
    challenge  <-  ["challenge", version, nonce, acceptor's proof]
    proof      ->  ["proof", dialer's proof]
    welcome    <-  ["welcome", extensions]

The acceptor chooses the highest common version, and the newest of its secrets that the dialer lists
in its extensions. Extensions are a map whose unknown keys are ignored. An acceptor accepts any hello
that starts with the fields it knows.

If the chosen version, or the release in the other side's extensions, is too old for one side, that side
rejects the other once it has verified the other's proof. Only the newer release knows the upgrade path,
so its hello offers every version of the handshake as a way to reach that point. A hello from member
id 0 only queries the version: the handshake ends after the challenge.

Either side may instead send ["rejected", error] and close. A proof is an HMAC-SHA256, keyed with
the secret, of a label for the direction, the complete hello frame, the version and the acceptor's
nonce. It is therefore invalid for another connection, other parameters or the opposite direction.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from dqlite_py.errors import AuthenticationFailed, ClusterIdMismatch, DqliteError, PeerTooOld, to_wire
from dqlite_py.lib.seams import Random, Stream
from dqlite_py.replica.peers.contract import PeerIdentity, PeerInfo
from dqlite_py.replica.peers.frames import (
    LENGTH_PREFIX_BYTES,
    FrameError,
    decode_error,
    decode_frame_body,
    encode_frame,
    read_frame_body,
)
from dqlite_py.version import PREVIOUS_RELEASE, UPGRADE_ADVICE

HANDSHAKE_MAGIC = "dqlite-py peer"
PEER_PROBE_MAGIC = "dqlite-py visit"  # starts the first frame of a non-member's probe
NONCE_BYTES = 32
INCARNATION_BYTES = 16
FIRST_HANDSHAKE_VERSION = 2  # that of the first release
VERSION_QUERY_ID = 0  # a joining server of the previous release dials with this member id
LOOKUP_ATTEMPT = 0  # the attempt number of a handshake that only exchanges URLs

REJECTION_LINGER_S = 1.0
"""How long the rejecting side waits for the other side to close the connection."""

REJECTION_READ_BYTES = 4096
"""The most input that the rejecting side reads while it waits."""

_URL_OVERHEAD_BYTES = 3  # in msgpack, for a string of up to 64 KiB
KEY_ID_BYTES = 8
_KEY_LABEL = b"dqlite-py peer key 1"
_DIALER_LABEL = b"dqlite-py peer handshake 1: dialer proves\0"
_ACCEPTOR_LABEL = b"dqlite-py peer handshake 1: acceptor proves\0"


@dataclass(frozen=True, slots=True)
class ConnectionEpoch:
    """A sequence number for a member's connection attempts, with the id of the dialing process.

    If a member opens two connections, the accepting side uses this to recognize the newer one. Only
    attempts by the same process can be compared; a restart begins a new sequence.
    """

    incarnation: bytes  # random, and different after each restart
    attempt: int

    def is_older_than(self, other: ConnectionEpoch) -> bool:
        """Return whether the same process dialed this connection before ``other``."""
        return self.incarnation == other.incarnation and self.attempt < other.attempt


@dataclass(frozen=True, slots=True)
class Hello:
    """The first frame of a peer handshake, sent by the member that opened the connection.

    Its content can be trusted only after ``Handshaker.accept`` has returned it.
    """

    lowest_version: int
    highest_version: int
    cluster_id: int
    from_id: int
    to_id: int
    nonce: bytes
    epoch: ConnectionEpoch
    peer_info: PeerInfo
    dialed_address: str
    secret_ids: frozenset[bytes]  # of the secrets that it knows


@dataclass(frozen=True, slots=True)
class HandshakeResult:
    """The result of a successful peer handshake, as seen by the connecting member.

    It holds the other member's versions and URLs, and says whether the connecting member has been
    removed from the cluster.
    """

    peer_info: PeerInfo
    is_dialer_removed: bool
    twin_urls: tuple[str, ...] | None = None  # set if the acceptor keeps another process with the dialer's id instead


@dataclass(slots=True)
class Handshaker:
    """Performs this member's side of peer handshakes, as dialer or as acceptor.

    Args:
        identity: this member.
        secret: the cluster secret.
        random: the source of nonces; must be cryptographically strong outside a simulation.
        frame_limit_bytes: the largest frame accepted before the other side is authenticated.
        former_secret: the previous cluster secret, during a rolling change of the secret.
    """

    identity: PeerIdentity
    secret: bytes
    random: Random
    frame_limit_bytes: int
    former_secret: bytes = b""

    async def initiate(self, stream: Stream, to_id: int, epoch: ConnectionEpoch, address: str = "") -> HandshakeResult:
        """Run the peer handshake on an outbound connection, and return the other member's details.

        ``address`` is the dialed address. It is sent to the other member, which may not know that
        it is reachable there. Raises ConnectionError if the connection fails. Raises
        AuthenticationFailed or ClusterIdMismatch if either side detects that problem, and PeerTooOld
        if the other member's release is too old. The caller must apply a timeout, and close the
        stream on failure.
        """
        sent = self._hello_frame(to_id, epoch, address)
        version, nonce, proof = await self._request_challenge(stream, sent)
        for secret in self._secrets():
            if hmac.compare_digest(proof, _proof(secret, _ACCEPTOR_LABEL, sent, version, nonce)):
                break
        else:
            raise await send_rejection(stream, AuthenticationFailed(detail="the cluster tokens differ"))
        await self._require_supported(stream, to_id, PeerInfo(version))
        stream.write(encode_frame(["proof", _proof(secret, _DIALER_LABEL, sent, version, nonce)]))
        match _decode(await read_frame_body(stream, self.frame_limit_bytes)):
            case ["welcome", *more]:
                extensions = _extensions(more)
                peer_info, twin = _peer_info(version, extensions), extensions.get("twin")
                if error := self._too_old_error(to_id, peer_info):
                    raise error  # the handshake is over, so the member learns the reason when it dials
                twin_urls = tuple(filter(_is_dialable, twin)) if isinstance(twin, list) else None
                return HandshakeResult(peer_info, extensions.get("removed") is True, twin_urls)
            case _:
                raise FrameError("unexpected frame at the end of the handshake")

    async def _request_challenge(self, stream: Stream, hello: bytes) -> tuple[int, bytes, bytes]:
        """Send a hello frame, and return the version, the nonce and the proof of the challenge."""
        stream.write(hello)
        match _decode(await read_frame_body(stream, self.frame_limit_bytes)):
            case ["challenge", int(version), bytes(nonce), bytes(proof)]:
                pass
            case other:
                raise FrameError(f"unexpected frame in the handshake: {str(other)[:80]}")
        if version > self.identity.versions.highest or len(nonce) != NONCE_BYTES:
            raise FrameError("the peer sent an unsupported protocol version or an invalid nonce")
        return version, nonce, proof

    async def _require_supported(self, stream: Stream, member_id: int, peer_info: PeerInfo) -> None:
        """Reject the other member and raise PeerTooOld, if it is too old."""
        if error := self._too_old_error(member_id, peer_info):
            await send_rejection(stream, AuthenticationFailed(detail=error.detail))  # a class that every release knows
            raise error

    def _too_old_error(self, member_id: int, peer_info: PeerInfo) -> PeerTooOld | None:
        """Several releases can share a protocol version, so the release counts too. A command reports none."""
        is_old_release = () < _release_number(peer_info.product_version) < _release_number(PREVIOUS_RELEASE)
        if not is_old_release and peer_info.protocol_version >= self.identity.versions.lowest:
            return None
        return PeerTooOld(
            detail=f"member {member_id:x} runs a release before {PREVIOUS_RELEASE}, which cannot form a cluster "
            f"with a release after {PREVIOUS_RELEASE}; {UPGRADE_ADVICE}"
        )

    async def accept(self, stream: Stream, body: bytes) -> Hello | None:
        """Run the peer handshake on an inbound connection, and authenticate the connecting member.

        ``body`` is that member's first frame (the hello), which the caller has already read.
        Returns the parsed hello, whose ``peer_info`` has the negotiated protocol version. The
        caller must call ``send_welcome`` when it is ready for the member's frames. Returns None
        if the dialer only queried the version.

        Raises ConnectionError, AuthenticationFailed or ClusterIdMismatch, or PeerTooOld if the
        authenticated member's release is too old. A rejection is sent to the connecting member
        before it is raised.
        """
        # The proof covers the received bytes, because a newer hello may have fields unknown here.
        received = len(body).to_bytes(LENGTH_PREFIX_BYTES, "big") + body
        hello = _parse_hello(_decode(body), self.identity.versions.highest)
        if (rejection := self._check_hello(hello)) is not None:
            raise await send_rejection(stream, rejection)
        version = hello.peer_info.protocol_version
        nonce = self.random.randbytes(NONCE_BYTES)
        secret = self._shared_secret(hello)
        proof_here = _proof(secret, _ACCEPTOR_LABEL, received, version, nonce)
        stream.write(encode_frame(["challenge", version, nonce, proof_here]))
        response = await read_frame_body(stream, self.frame_limit_bytes)
        if hello.from_id == VERSION_QUERY_ID:
            return None
        match _decode(response):
            case ["proof", bytes(proof)]:
                expected = _proof(secret, _DIALER_LABEL, received, version, nonce)
            case _:
                raise FrameError("unexpected frame in the handshake")
        if not hmac.compare_digest(proof, expected):
            raise await send_rejection(stream, AuthenticationFailed(detail="the cluster tokens differ"))
        await self._require_supported(stream, hello.from_id, hello.peer_info)
        return hello

    def send_welcome(self, stream: Stream, *, is_removed: bool) -> None:
        """Finish the handshake of an inbound peer connection by sending its last frame.

        With ``is_removed``, the frame notifies the connecting member that it was removed from the
        cluster.
        """
        stream.write(encode_frame(["welcome", self._own_extensions() | {"removed": is_removed}]))

    def is_from_former_cluster(self, hello: Hello) -> bool:
        """Return whether a connecting server presents an earlier id of this cluster.

        A cluster reset assigns a new cluster id, so such a server is no longer a member.
        """
        return hello.cluster_id in self.identity.former_cluster_ids

    async def send_removal_notice(self, stream: Stream) -> None:
        """Notify the dialer that it is no longer a member, and wait for it to disconnect."""
        self.send_welcome(stream, is_removed=True)
        await _wait_for_close(stream)

    async def send_twin_notice(self, stream: Stream, twin: PeerInfo) -> None:
        """Notify the dialer that another process is connected with its member id, and wait for it to disconnect."""
        urls = [*twin.peer_urls[:1], *twin.lookup_urls]
        stream.write(encode_frame(["welcome", self._own_extensions() | {"twin": urls}]))
        await _wait_for_close(stream)

    def _hello_frame(self, to_id: int, epoch: ConnectionEpoch, address: str) -> bytes:
        own = self.identity
        fields: list[Any] = [
            HANDSHAKE_MAGIC,
            FIRST_HANDSHAKE_VERSION,
            own.versions.highest,
            own.cluster_id,
            own.member_id,
            to_id,
            self.random.randbytes(NONCE_BYTES),
            epoch.incarnation,
            epoch.attempt,
            self._own_extensions() | {"dialled": address, "keys": [_key_id(secret) for secret in self._secrets()]},
        ]
        return encode_frame(fields)

    def _own_extensions(self) -> dict[str, Any]:
        urls, available_bytes = [], self.frame_limit_bytes // 2  # half is left for the other fields
        for url in self.identity.peer_urls:
            available_bytes -= len(url.encode()) + _URL_OVERHEAD_BYTES
            if available_bytes >= 0:
                urls.append(url)
        own = self.identity
        versions = {"product": own.product_version, "sqlite": own.sqlite_version}
        fields = {**versions, "peer_urls": urls, "priority": own.leader_priority}
        fields |= {"lookup_urls": list(own.lookup_urls)} if own.lookup_urls else {}
        fields |= {"settles_twins": True} if own.is_running else {}
        return fields | ({"sql_extensions": dict(own.sql_extensions)} if own.sql_extensions else {})

    def _check_hello(self, hello: Hello) -> DqliteError | None:
        """Validate a connecting member's first handshake frame; return the error, or None.

        This checks the cluster id and the member id, and that the member is not too new.
        """
        if hello.cluster_id != self.identity.cluster_id and not self.is_from_former_cluster(hello):
            return ClusterIdMismatch()
        if hello.to_id != self.identity.member_id or hello.from_id == self.identity.member_id:
            detail = f"the server at this address is member {self.identity.member_id:x}, not {hello.to_id:x}"
            return AuthenticationFailed(detail=detail)
        supported = self.identity.versions
        if hello.lowest_version > supported.highest:
            detail = f"the member supports only peer protocol versions {supported.lowest} to {supported.highest}"
            return AuthenticationFailed(detail=detail)
        return None

    def _secrets(self) -> list[bytes]:
        """Return the secrets that authenticate a member, newest first."""
        return [self.secret, self.former_secret] if self.former_secret else [self.secret]

    def _shared_secret(self, hello: Hello) -> bytes:
        """Choose the cluster secret for a handshake: the newest one that both sides know.

        While the secret is being changed, a member knows both the current and the former secret.
        The connecting member lists the ids of its secrets in ``hello``.
        """
        shared = (one for one in self._secrets() if _key_id(one) in hello.secret_ids)
        return next(shared, self.secret)


def _proof(secret: bytes, label: bytes, hello_frame: bytes, version: int, nonce: bytes) -> bytes:
    # Both frames are length-prefixed, so different transcripts never have the same bytes.
    transcript = label + hello_frame + encode_frame([version, nonce])
    return hmac.new(secret, transcript, hashlib.sha256).digest()


def _release_number(product_version: str) -> tuple[int, ...]:
    """Return the major and the minor number of a version of this program; empty if it has none."""
    found = re.match(r"(\d{1,9})\.(\d{1,9})", product_version)
    return tuple(map(int, found.groups())) if found else ()


def _key_id(secret: bytes) -> bytes:
    """Return a public identifier of a cluster secret, which a peer handshake can send openly.

    The identifier reveals no more about the secret than the handshake's HMACs do.
    """
    return hmac.digest(secret, _KEY_LABEL, "sha256")[:KEY_ID_BYTES]


def is_peer_probe(body: bytes) -> bool:
    """Return whether a connection's first frame is a request from a server outside the cluster.

    Such a request is called a peer probe. A member starts with a handshake frame instead.
    """
    return bool(decode_frame_body(body)[0] == PEER_PROBE_MAGIC)


async def send_rejection(stream: Stream, error: DqliteError) -> DqliteError:
    """Send ``error`` to the other side as the reason for rejecting it, and return it to be raised.

    Waits briefly for the other side to disconnect, because closing first may lose the reason.
    """
    stream.write(encode_frame(["rejected", to_wire(error)]))
    await _wait_for_close(stream)
    return error


async def _wait_for_close(stream: Stream) -> None:
    with suppress(TimeoutError, ConnectionError):
        async with asyncio.timeout(REJECTION_LINGER_S):
            await stream.read_exactly(REJECTION_READ_BYTES)


def describe_peer_error(error: OSError | DqliteError) -> str:
    """Return a short description of why a connection between two members failed."""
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
    content = decode_frame_body(body)
    if content[0] == "rejected":
        error = decode_error(content[1] if len(content) > 1 else None)
        # Callers take PeerTooOld as proof of the secret, and a rejection proves nothing.
        raise AuthenticationFailed(detail=error.detail) if isinstance(error, PeerTooOld) else error
    return content


def _extensions(more: list[Any]) -> dict[Any, Any]:
    """Return the map of optional fields at the end of a handshake frame; empty if there is none."""
    return more[0] if more and isinstance(more[0], dict) else {}


def _peer_info(version: int, extensions: dict[Any, Any]) -> PeerInfo:
    match extensions:
        case {"product": str(product), "peer_urls": list(urls)}:
            dialled = tuple(url for url in urls if _is_dialable(url))
            sql_extensions = _extensions([extensions.get("sql_extensions")])
            versions = {str(name): str(reported) for name, reported in sql_extensions.items()}
            priority = value if isinstance(value := extensions.get("priority"), int) else None
            sqlite, lookups = str(extensions.get("sqlite", "")), extensions.get("lookup_urls")
            lookup_urls = tuple(filter(_is_dialable, lookups)) if isinstance(lookups, list) else ()
            settles_twins = extensions.get("settles_twins") is True
            return PeerInfo(version, product, dialled, sqlite, versions, priority, lookup_urls, settles_twins)
        case _:
            return PeerInfo(version)


def _key_ids(value: Any) -> frozenset[bytes]:
    items = value if isinstance(value, list) else []
    return frozenset(one for one in items if isinstance(one, bytes))


def _is_dialable(url: object) -> bool:
    """Return whether ``url`` is a well-formed URL with a host."""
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
        ] if magic == HANDSHAKE_MAGIC and len(nonce) == NONCE_BYTES and len(incarnation) == INCARNATION_BYTES:
            epoch = ConnectionEpoch(incarnation, attempt)
            extensions = _extensions(more)
            peer_info = _peer_info(min(highest, highest_here), extensions)
            return Hello(
                lowest,
                highest,
                cluster_id,
                from_id,
                to_id,
                nonce,
                epoch,
                peer_info,
                str(extensions.get("dialled", "")),
                _key_ids(extensions.get("keys")),
            )
        case _:
            raise FrameError("the remote side does not use the peer protocol")
