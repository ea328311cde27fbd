"""A joiner connects only to a server whose certificate it can verify."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest

from dqlite_py.cluster.admission import JoinService
from dqlite_py.cluster.join_protocol import JoinRequest, JoinResponse
from dqlite_py.cluster.joiner import CHALLENGE_METHOD, REDEEM_METHOD, ServerTrust, establish_trust, join_cluster
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import Endpoint
from dqlite_py.lib.system.clock import SystemClock
from dqlite_py.lib.system.tls.authority import find_ca_bundle
from dqlite_py.lib.system.tls.contexts import TlsFiles, server_context
from dqlite_py.lib.system.tls.self_signed import ensure_key_pair, now_utc
from dqlite_py.pb import join_pb2
from harness.pki import Authority, KeyPair
from tests.cluster.member_list_replica import MemberListReplica

SHORT = ClusterToken.parse("open-sesame")
REQUEST = JoinRequest("n2", ("https://127.0.0.1:11",), ("https://127.0.0.1:12",))
NOTHING = TlsFiles()


@dataclass
class TlsFixture:
    ca: Authority
    server: KeyPair
    other: Authority

    def files(self, **given: Any) -> TlsFiles:
        return TlsFiles(**{name: str(path) for name, path in given.items()})


@pytest.fixture
def world(tmp_path: Path) -> TlsFixture:
    ca = Authority(tmp_path / "pki")
    return TlsFixture(ca, ca.issue("server"), Authority(tmp_path / "other", "other"))


@asynccontextmanager
async def serve_cacerts(files: TlsFiles, authority: bytes, *, verify_clients: bool = False) -> AsyncIterator[Endpoint]:
    """Run a TLS server that serves only /cacerts."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            found = head.startswith(b"GET /cacerts ") and authority
            status = b"200 OK" if found else b"404 Not Found"
            writer.write(b"HTTP/1.1 %s\r\ncontent-length: %d\r\n\r\n" % (status, len(authority)))
            writer.write(authority)
            await writer.drain()
        except (asyncio.IncompleteReadError, ConnectionError):
            return  # the joiner checks a certificate with a handshake and no request
        finally:
            writer.close()

    context = server_context(files, verify_clients=verify_clients)
    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
    async with server:
        port = server.sockets[0].getsockname()[1]
        yield Endpoint.parse("server", f"https://127.0.0.1:{port}")


def trusted(files: TlsFiles, served_bundle: bytes, token: ClusterToken, own: TlsFiles = NOTHING) -> ServerTrust:
    async def main() -> ServerTrust:
        async with serve_cacerts(files, served_bundle) as endpoint:
            return await establish_trust(endpoint, token, own)

    return asyncio.run(main())


def test_the_pinned_ca_is_fetched_and_trusted(world: TlsFixture) -> None:
    files = world.files(certificate=world.server.certificate, key=world.server.key)
    bundle = world.ca.path.read_bytes()
    token = ClusterToken.parse(SHORT.with_ca_pin(bundle))
    assert trusted(files, bundle, token) == ServerTrust(bundle)
    # The joiner's own trusted CAs, which are meant for its clients, do not override the pin.
    own = world.files(ca_bundle=world.other.path)
    assert trusted(files, bundle, token, own) == ServerTrust(bundle)


def test_a_ca_that_does_not_match_the_pin_is_refused(world: TlsFixture) -> None:
    files = world.files(certificate=world.server.certificate, key=world.server.key)
    token = ClusterToken.parse(SHORT.with_ca_pin(world.other.path.read_bytes()))
    with pytest.raises(StartRefused, match="CA hash"):
        trusted(files, world.ca.path.read_bytes(), token)
    with pytest.raises(StartRefused, match="/cacerts"):
        trusted(files, b"", token)


def test_serving_the_pinned_bundle_without_its_certificate_is_refused(world: TlsFixture) -> None:
    stranger = world.other.issue("server")
    files = world.files(certificate=stranger.certificate, key=stranger.key)
    bundle = world.ca.path.read_bytes()
    with pytest.raises(StartRefused, match="certificate") as refused:
        trusted(files, bundle, ClusterToken.parse(SHORT.with_ca_pin(bundle)))
    assert "\n" not in refused.value.reason


def test_without_a_pin_the_configured_or_system_cas_are_used(world: TlsFixture) -> None:
    files = world.files(certificate=world.server.certificate, key=world.server.key)
    own = world.files(ca_bundle=world.ca.path)
    assert trusted(files, b"", SHORT, own).ca_bundle == world.ca.path.read_bytes()
    # There is no trust on first use.
    with pytest.raises(StartRefused, match="dqlite-py token"):
        trusted(files, world.ca.path.read_bytes(), SHORT)


@pytest.mark.parametrize(
    ("shown", "line"),
    [
        (None, "requires a client certificate"),
        (lambda world: world.other.issue("n2"), "does not trust the CA"),
        (lambda world: world.ca.issue("n2", days=-1), "expired"),
        (lambda world: world.ca.issue("n2", for_clients=False), "key usage"),
    ],
)
def test_a_rejected_client_certificate_is_explained_in_one_line(
    world: TlsFixture, shown: Callable[[TlsFixture], KeyPair] | None, line: str
) -> None:
    files = world.files(certificate=world.server.certificate, key=world.server.key, ca_bundle=world.ca.path)
    given: dict[str, Any] = {"ca_bundle": world.ca.path}
    if shown is not None:
        pair = shown(world)
        given |= {"certificate": pair.certificate, "key": pair.key}

    async def main() -> None:
        async with serve_cacerts(files, b"", verify_clients=True) as endpoint:
            await establish_trust(endpoint, SHORT, world.files(**given))

    with pytest.raises(StartRefused, match=line) as refused:
        asyncio.run(main())
    assert "--client-cert-file" in refused.value.reason
    assert "\n" not in refused.value.reason


def test_the_ca_file_may_have_a_bom_and_leading_text(world: TlsFixture) -> None:
    files = world.files(certificate=world.server.certificate, key=world.server.key)
    own = world.files(ca_bundle=world.ca.path)
    bundle = world.ca.path.read_bytes()
    world.ca.path.write_bytes("\ufeffSubject: O = Müller\r\n".encode() + bundle)
    assert trusted(files, b"", SHORT, own).ca_bundle == bundle


def test_a_joiner_with_a_revoked_certificate_fails_immediately(world: TlsFixture) -> None:
    pair = world.ca.issue("n2")
    server = world.files(
        certificate=world.server.certificate,
        key=world.server.key,
        ca_bundle=world.ca.path,
        revocation_lists=world.ca.revoke(pair),
    )
    own = world.files(certificate=pair.certificate, key=pair.key, ca_bundle=world.ca.path)

    async def main() -> None:
        async with serve_cacerts(server, b"", verify_clients=True) as endpoint:
            await establish_trust(endpoint, SHORT, own)

    with pytest.raises(StartRefused, match=r"n2\.crt.*revoked"):
        asyncio.run(main())


def test_a_server_certificate_without_alternative_names_is_refused(world: TlsFixture) -> None:
    named = world.ca.issue("127.0.0.1", [])
    server = world.files(certificate=named.certificate, key=named.key)
    with pytest.raises(StartRefused, match="subjectAltName"):
        trusted(server, b"", SHORT, world.files(ca_bundle=world.ca.path))


def test_a_server_without_tls_is_refused_with_a_hint(world: TlsFixture) -> None:
    async def main() -> None:
        async def serve(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            await writer.drain()
            writer.close()

        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            url = Endpoint.parse("server", f"https://127.0.0.1:{port}")
            await establish_trust(url, SHORT, world.files(ca_bundle=world.ca.path))

    with pytest.raises(StartRefused, match=r"TLS.*http://"):
        asyncio.run(main())


def test_a_token_with_a_pin_is_not_used_without_tls() -> None:
    token = ClusterToken.parse(SHORT.with_ca_pin(b"PEM"))
    with pytest.raises(StartRefused, match="use https"):
        asyncio.run(join_cluster(["http://127.0.0.1:1"], token, REQUEST, secrets.token_bytes, 5.0))


def test_find_authority_returns_the_ca_that_verifies_the_certificate(world: TlsFixture, tmp_path: Path) -> None:
    pair = {"certificate": world.server.certificate, "key": world.server.key}
    assert find_ca_bundle(world.files(**pair, ca_bundle=world.ca.path)) == (world.ca.path.read_bytes())
    # This CA is for client certificates only, and the server's own CA is not configured.
    assert find_ca_bundle(world.files(**pair, ca_bundle=world.other.path)) == b""
    certificate, key = ensure_key_pair(str(tmp_path / "auto"), "client", ["127.0.0.1"], validity_years=1, now=now_utc())
    own = find_ca_bundle(TlsFiles(certificate, key))
    assert own == Path(certificate).read_bytes()
    # The self-signed certificate is enough for a joiner.
    token = ClusterToken.parse(SHORT.with_ca_pin(own))
    assert trusted(TlsFiles(certificate, key), own, token).ca_bundle == own


def _method(handler: Any, request_type: Any) -> grpc.RpcMethodHandler:
    async def answer(request: Any, _context: Any) -> Any:
        return await handler(request)

    return grpc.unary_unary_rpc_method_handler(
        answer,
        request_deserializer=request_type.FromString,
        response_serializer=lambda message: message.SerializeToString(),
    )


def _credentials(pair: TlsFiles, clients: Authority | None) -> grpc.ServerCredentials:
    return grpc.ssl_server_credentials(
        [(Path(pair.key).read_bytes(), Path(pair.certificate).read_bytes())],
        clients.path.read_bytes() if clients else None,
        require_client_auth=clients is not None,
    )


@asynccontextmanager
async def member(pair: TlsFiles, clients: Authority | None) -> AsyncIterator[str]:
    """Serve the join protocol over TLS, requiring a client certificate of ``clients`` if given."""
    service = JoinService(MemberListReplica(), SHORT, SystemClock(), secrets.token_bytes)
    handlers = {
        CHALLENGE_METHOD.rpartition("/")[2]: _method(service.challenge, join_pb2.ChallengeRequest),
        REDEEM_METHOD.rpartition("/")[2]: _method(service.redeem, join_pb2.RedeemRequest),
    }
    server = grpc.aio.server()
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("dqlite.v1.Join", handlers)])
    port = server.add_secure_port("127.0.0.1:0", _credentials(pair, clients))
    await server.start()
    try:
        yield f"https://127.0.0.1:{port}"
    finally:
        await server.stop(None)


def joined(pair: TlsFiles, clients: Authority | None, token: ClusterToken, own: TlsFiles) -> JoinResponse:
    async def main() -> JoinResponse:
        async with member(pair, clients) as url:
            return await join_cluster([url], token, REQUEST, secrets.token_bytes, 10.0, own)

    return asyncio.run(main())


def test_joining_works_under_mutual_tls(world: TlsFixture) -> None:
    server = world.files(certificate=world.server.certificate, key=world.server.key)
    client = world.ca.issue("n2")
    own = world.files(certificate=client.certificate, key=client.key, ca_bundle=world.ca.path)
    token = ClusterToken.parse(SHORT.with_ca_pin(world.ca.path.read_bytes()))
    assert joined(server, world.ca, token, own).member_id == 2
    assert joined(server, world.ca, SHORT, own).member_id == 2


def test_joining_through_a_self_signed_server_works_with_its_pin(tmp_path: Path) -> None:
    pair = TlsFiles(*ensure_key_pair(str(tmp_path), "client", ["127.0.0.1"], validity_years=1, now=now_utc()))
    token = ClusterToken.parse(SHORT.with_ca_pin(Path(pair.certificate).read_bytes()))
    own = TlsFiles(ca_bundle=pair.certificate)
    assert joined(pair, None, token, own).member_id == 2
