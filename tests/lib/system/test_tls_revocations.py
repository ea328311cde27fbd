"""Revocation lists reject exactly the certificates that they name."""

from __future__ import annotations

import asyncio
import logging
import ssl
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.tls.contexts import (
    REVOKED_MESSAGE,
    HandshakeLimiter,
    ReloadingTlsContext,
    TlsFiles,
    client_context,
    server_context,
)
from harness.pki import Authority, KeyPair
from harness.tls_servers import echo_line, echo_server


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "pki")


def serving(
    ca: Authority, revoked: Path, authorities: Path | None = None, refusals: HandshakeLimiter | None = None
) -> ReloadingTlsContext:
    pair = ca.issue("server")
    paths = (pair.certificate, pair.key, authorities or ca.path, revoked)
    return server_context(TlsFiles(*map(str, paths)), verify_clients=True, monitor=refusals)


async def admits(port: int, ca: Authority, shown: KeyPair) -> bool:
    files = TlsFiles(str(shown.certificate), str(shown.key), str(ca.path))
    try:
        await echo_line(port, client_context(files))
    except (ssl.SSLError, ConnectionError):
        return False
    return True


def admitted(server: ReloadingTlsContext, ca: Authority, *shown: KeyPair) -> list[bool]:
    async def main() -> list[bool]:
        async with echo_server(server) as port:
            return [await admits(port, ca, one) for one in shown]

    return asyncio.run(main())


@pytest.mark.parametrize("days", [10, -1], ids=["current", "past its next update"])
@pytest.mark.parametrize("encoding", [Encoding.PEM, Encoding.DER])
def test_a_listed_certificate_is_refused_whatever_the_lists_format_and_date(
    ca: Authority, days: float, encoding: Encoding
) -> None:
    good, bad = ca.issue("good"), ca.issue("bad")
    refusals = HandshakeLimiter("client")
    server = serving(ca, ca.revoke(bad, days=days, encoding=encoding), refusals=refusals)
    assert admitted(server, ca, good, bad, good) == [True, False, True]
    assert refusals.failure_count == 1


def test_clients_of_an_authority_without_a_list_are_let_in(ca: Authority, tmp_path: Path) -> None:
    other = Authority(tmp_path / "other", "other")
    both = tmp_path / "both.crt"
    both.write_bytes(ca.path.read_bytes() + other.path.read_bytes())
    bad, worse = ca.issue("bad"), other.issue("worse")
    shown = (ca.issue("good"), bad, other.issue("good"), worse)
    server = serving(ca, ca.revoke(bad), both)
    assert admitted(server, ca, *shown) == [True, False, True, True]
    lists = tmp_path / "both.crl"
    lists.write_bytes(ca.revoke(bad).read_bytes() + other.revoke(worse).read_bytes())
    assert admitted(serving(ca, lists, both), ca, *shown) == [True, False, True, False]


def test_a_revoked_intermediate_ca_rejects_its_certificates(ca: Authority) -> None:
    between = ca.delegate("between")
    client = between.issue("client")
    client.certificate.write_bytes(client.certificate.read_bytes() + between.path.read_bytes())
    assert admitted(serving(ca, ca.revoke()), ca, client) == [True]
    revoked = ca.revoke(KeyPair(between.path, between.path))
    assert admitted(serving(ca, revoked), ca, client, ca.issue("other")) == [False, True]


def test_the_list_follows_its_file_and_the_last_good_one_stays(ca: Authority, caplog) -> None:
    client, other = ca.issue("client"), ca.issue("other")
    revoked = ca.revoke()
    server = serving(ca, revoked)

    async def main() -> None:
        async with echo_server(server) as port:
            assert await admits(port, ca, client)
            ca.revoke(client)
            assert not await admits(port, ca, client)
            revoked.write_bytes(revoked.read_bytes()[:100])
            assert not await admits(port, ca, client)
            assert await admits(port, ca, other)
            revoked.unlink()
            assert not await admits(port, ca, client)
            ca.revoke(other)
            assert [await admits(port, ca, one) for one in (client, other)] == [True, False]

    with caplog.at_level(logging.ERROR):
        asyncio.run(main())
    truncated, missing = (one.reason.partition("revoked.crl")[2] for one in caplog.records)
    assert "truncated" in truncated
    assert missing == ": No such file or directory"


def test_the_reason_is_logged(ca: Authority, caplog) -> None:
    bad = ca.issue("bad")
    server = serving(ca, ca.revoke(bad), refusals=HandshakeLimiter("client"))
    assert admitted(server, ca, bad) == [False]
    assert [one.reason for one in caplog.records if hasattr(one, "reason")] == [REVOKED_MESSAGE]


def test_an_unreadable_list_refuses_the_start(ca: Authority, tmp_path: Path) -> None:
    for path, line in (
        (tmp_path / "none", "none: No such file"),
        (tmp_path, "Is a directory"),
        (ca.path, "ca.crt contains no revocation list"),
    ):
        with pytest.raises(StartRefused, match=line) as refused:
            serving(ca, path)
        assert "\n" not in refused.value.reason
