"""TLS contexts: which peers they accept, and reloading of files while the server runs."""

from __future__ import annotations

import asyncio
import gc
import logging
import re
import ssl
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.tls.contexts import (
    SLOW_HANDSHAKE_S,
    HandshakeLimiter,
    TlsFiles,
    TlsPolicy,
    client_context,
    server_context,
)
from harness.pki import Authority, KeyPair, encrypt_key
from harness.tls_servers import echo_line, echo_server, subject
from tests.kit.requirements import require_module


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[[Coroutine[Any, Any, None]], None]:
    """Run each test on asyncio and on uvloop, which use the context differently."""
    if request.param == "asyncio":
        return asyncio.run
    return require_module("uvloop").run


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "pki")


def files(pair: KeyPair | None, ca: Authority | None, revoked: str = "") -> TlsFiles:
    return TlsFiles(
        str(pair.certificate) if pair else "", str(pair.key) if pair else "", str(ca.path) if ca else "", revoked
    )


def test_both_sides_authenticate(run, ca: Authority) -> None:
    server = server_context(files(ca.issue("server"), ca), verify_clients=True, alpn=["h2", "http/1.1"])
    client = client_context(files(ca.issue("client"), ca), alpn=["http/1.1"])

    async def main() -> None:
        async with echo_server(server) as port:
            spoken = await echo_line(port, client)
            assert subject(spoken) == "server"
            assert spoken.selected_alpn_protocol() == "http/1.1"
            assert spoken.version() == "TLSv1.3"

    run(main())


@pytest.mark.parametrize(
    ("who", "reason"),
    [
        ("nobody", "the remote side presented no certificate"),
        ("stranger", "self-signed certificate in certificate chain|unable to get local issuer"),
        ("expired", "certificate has expired"),
    ],
)
def test_a_client_without_a_good_certificate_is_refused(
    run, ca: Authority, tmp_path: Path, who: str, reason: str
) -> None:
    pairs = {
        "nobody": None,
        "stranger": Authority(tmp_path / "other", "other").issue("stranger"),
        "expired": ca.issue("expired", days=-0.5),
    }
    reasons: list[str] = []

    class RecordingLimiter(HandshakeLimiter):
        def record_failure(self, reason: str) -> None:
            reasons.append(reason)

    server = server_context(files(ca.issue("server"), ca), verify_clients=True, monitor=RecordingLimiter("client"))

    async def main() -> None:
        async with echo_server(server) as port:
            with pytest.raises((ssl.SSLError, ConnectionError)):
                await echo_line(port, client_context(files(pairs[who], ca)))
            # The client learns the reason too.
            reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=client_context(files(pairs[who], ca)))
            with pytest.raises(ssl.SSLError) as alert:
                await reader.read()
            assert alert.value.reason is not None
            assert "ALERT" in alert.value.reason
            writer.transport.abort()
            # Other clients are still served.
            await echo_line(port, client_context(files(ca.issue("good"), ca)))

    run(main())
    assert len(reasons) == 2
    assert all(re.search(reason, one) for one in reasons), reasons


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_the_dialled_host_must_be_in_the_certificate(run, ca: Authority, host: str) -> None:
    other = {"127.0.0.1": "localhost", "localhost": "127.0.0.1"}[host]
    server = server_context(files(ca.issue("server", [host]), ca), verify_clients=False)
    client = client_context(files(None, ca))

    async def main() -> None:
        async with echo_server(server) as port:
            await echo_line(port, client, host)
            with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
                await echo_line(port, client, other)
            await echo_line(port, client_context(files(None, ca), verify_server=False), other)

    run(main())


def test_a_server_of_another_authority_is_not_trusted(run, ca: Authority, tmp_path: Path) -> None:
    server = server_context(files(ca.issue("server"), ca), verify_clients=False)
    stranger = client_context(files(None, Authority(tmp_path / "other", "other")))

    async def main() -> None:
        async with echo_server(server) as port:
            with pytest.raises(ssl.SSLCertVerificationError):
                await echo_line(port, stranger)

    run(main())


def test_a_renewed_pair_is_used_by_the_next_connection(run, ca: Authority) -> None:
    pair = ca.issue("first")
    server = server_context(files(pair, ca), verify_clients=False)
    client = client_context(files(None, ca))

    async def main() -> None:
        async with echo_server(server) as port:
            assert subject(await echo_line(port, client)) == "first"
            ca.issue("second").copy_to(pair)
            assert subject(await echo_line(port, client)) == "second"

    run(main())


def test_half_a_renewal_leaves_the_old_pair_in_use_and_is_logged_once(run, ca: Authority, caplog) -> None:
    pair = ca.issue("first")
    second = ca.issue("second")
    server = server_context(files(pair, ca), verify_clients=False)
    client = client_context(files(None, ca))

    async def main() -> None:
        async with echo_server(server) as port:
            pair.certificate.write_bytes(second.certificate.read_bytes())
            assert subject(await echo_line(port, client)) == "first"
            assert subject(await echo_line(port, client)) == "first"
            pair.key.unlink()
            assert subject(await echo_line(port, client)) == "first"
            pair.key.write_bytes(second.key.read_bytes())
            assert subject(await echo_line(port, client)) == "second"

    with caplog.at_level(logging.INFO):
        run(main())
    assert [one.levelname for one in caplog.records if "TLS files" in one.msg] == ["ERROR", "ERROR", "INFO"]


def test_a_new_ca_takes_effect_at_once(run, ca: Authority, tmp_path: Path) -> None:
    server = server_context(files(ca.issue("server"), ca), verify_clients=True)
    other = Authority(tmp_path / "other", "other")
    stranger = client_context(files(other.issue("newcomer"), ca))

    async def main() -> None:
        async with echo_server(server) as port:
            with pytest.raises((ssl.SSLError, ConnectionError)):
                await echo_line(port, stranger)
            ca.path.write_bytes(ca.path.read_bytes() + other.path.read_bytes())
            await echo_line(port, stranger)

    run(main())


def test_sessions_are_not_resumed(run, ca: Authority) -> None:
    server = server_context(files(ca.issue("server"), ca), verify_clients=True)
    client = client_context(files(ca.issue("client"), ca))

    async def main() -> None:
        async with echo_server(server) as port:
            spoken = await echo_line(port, client)
            assert spoken.session is None or not spoken.session.has_ticket

    run(main())


def test_plaintext_is_rejected_with_one_log_line(run, ca: Authority, caplog) -> None:
    refusals = HandshakeLimiter("client", now_s=lambda: 0.0)
    server = server_context(files(ca.issue("server"), ca), verify_clients=False, monitor=refusals)

    async def main() -> None:
        async with echo_server(server) as port:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 400 Bad Request\r\n")
            assert await reader.readline() == b"Client sent an HTTP request to an HTTPS server.\n"
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            assert await closed(reader)
            writer.transport.abort()
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            writer.write_eof()
            assert await closed(reader)
            writer.transport.abort()

    run(main())
    assert refusals.failure_count == 2
    records = [one for one in caplog.records if one.msg == "TLS handshake refused"]
    assert [(one.port, one.reason) for one in records] == [
        ("client", "the remote side sent plain HTTP to a TLS port")
    ]  # at most one line a second
    assert not any(one.exc_info for one in caplog.records)


async def closed(reader: asyncio.StreamReader) -> bool:
    """Read until the connection ends, cleanly or not, and return True."""
    with suppress(ConnectionError):
        await reader.read()
    return True


@pytest.mark.parametrize(
    ("change", "line"),
    [
        (lambda pair, ca: pair.key.unlink(), "server.key: No such file or directory"),
        (lambda pair, ca: pair.certificate.write_text("x"), "server.crt contains no certificate"),
        (lambda pair, ca: ca.issue("b").key.rename(pair.key), "key values mismatch"),
        (lambda pair, ca: encrypt_key(pair), "server.key is encrypted"),
        (lambda pair, ca: ca.path.write_text("x"), "ca.crt contains no certificate"),
    ],
)
def test_unusable_files_refuse_to_start_in_one_line(ca: Authority, change: Any, line: str) -> None:
    pair = ca.issue("server")
    change(pair, ca)
    with pytest.raises(StartRefused, match=line) as refused:
        server_context(files(pair, ca), verify_clients=True)
    assert "\n" not in refused.value.reason


def test_a_policy_bounds_versions_and_ciphers(run, ca: Authority) -> None:
    policy = TlsPolicy(max_version=ssl.TLSVersion.TLSv1_2, ciphers=("ECDHE-ECDSA-AES128-GCM-SHA256",))
    server = server_context(files(ca.issue("server"), ca), policy=policy, verify_clients=False)
    newer = TlsPolicy(min_version=ssl.TLSVersion.TLSv1_3)

    async def main() -> None:
        async with echo_server(server) as port:
            spoken = await echo_line(port, client_context(files(None, ca)))
            assert spoken.cipher()[0] == "ECDHE-ECDSA-AES128-GCM-SHA256"
            with pytest.raises((ssl.SSLError, ConnectionError)):
                await echo_line(port, client_context(files(None, ca), policy=newer))

    run(main())


def test_concurrent_handshakes_are_limited_and_free_their_slots(run, ca: Authority) -> None:
    refusals = HandshakeLimiter("client", now_s=lambda: 0.0, handshakes_max=2)
    server = server_context(files(ca.issue("server"), ca), verify_clients=False, monitor=refusals)
    client = client_context(files(None, ca))

    async def main() -> None:
        async with echo_server(server) as port:
            for _ in range(5):
                await echo_line(port, client)  # finished handshakes do not count
            silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
            # Accepting takes time, so retry until both silent connections are counted.
            async with asyncio.timeout(10):
                while True:
                    try:
                        await echo_line(port, client)
                    except (ssl.SSLError, ConnectionError):
                        break
            for _, writer in silent:
                writer.transport.abort()
            async with asyncio.timeout(10):
                while True:
                    try:
                        await echo_line(port, client)
                    except (ssl.SSLError, ConnectionError):
                        gc.collect()  # the event loop leaves an aborted handshake in a reference cycle
                        continue
                    break

    run(main())
    assert refusals.failure_count >= 1


def test_failed_handshakes_free_their_slots_without_garbage_collection(run, ca: Authority) -> None:
    refusals = HandshakeLimiter("client", handshakes_max=2)
    server = server_context(files(ca.issue("server"), ca), verify_clients=False, monitor=refusals)

    async def main() -> None:
        async with echo_server(server) as port:
            for words in (b"GET / HTTP/1.1\r\n\r\n", b"x" * 200) * 4:
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(words)
                await reader.read(1)  # an alert, or the response to HTTP
                writer.write(words)
                assert await closed(reader)
                writer.transport.abort()
            await echo_line(port, client_context(files(None, ca)))

    gc.disable()
    try:
        run(main())
    finally:
        gc.enable()
    assert refusals.failure_count == 8


def test_slow_and_dropped_handshakes_stop_counting_against_the_limit() -> None:
    now_s = 0.0
    refusals = HandshakeLimiter("client", now_s=lambda: now_s, handshakes_max=1)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    silent, fresh = (context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True) for _ in range(2))
    assert refusals.admit(silent)
    now_s = SLOW_HANDSHAKE_S
    assert not refusals.admit(fresh), "there is no room yet"
    now_s += 0.1
    assert refusals.admit(fresh)
    assert not refusals.admit(silent), "it takes the room of another"
    refusals.on_handshake_done(fresh)
    assert refusals.admit(silent), "it may go on when there is room"
