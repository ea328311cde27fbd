"""How TLS settings become a server's contexts, and the CA pin in its join token."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.cli.main import main as command_line
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import ServerConfig, load
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.tls.contexts import TlsFiles, client_context
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.server.startup import open_or_join_cluster
from dqlite_py.server.tls import ServerTls, load_server_tls
from harness.pki import Authority, KeyPair
from harness.ports import free_ports
from harness.tls_servers import echo_line, echo_server, subject


@cache
def url_for(_purpose: str) -> str:
    """Choose a port on first use. One that was free at import may belong to a shared server by now."""
    return f"https://127.0.0.1:{next(free_ports())}"


@pytest.fixture
def datadir(tmp_path: Path) -> Iterator[DataDir]:
    opened = DataDir.open(OsDisk(), str(tmp_path / "data"))
    yield opened
    opened.close()


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "given")


def config(data_dir: str, **flags: object) -> ServerConfig:
    given = {name.replace("_", "-"): value for name, value in flags.items()}
    own = {"data-dir": data_dir, "listen-peer-urls": url_for("peers").replace("https", "http")}
    return load({**own, **given}, {}, {})


def secured(datadir: DataDir, **flags: object) -> ServerTls:
    return load_server_tls(config(datadir.path, **flags), datadir, OsDisk())


def given_pair(ca: Authority, prefix: str = "", name: str = "server") -> dict[str, object]:
    pair = ca.issue(name, file=prefix + name)
    return {f"{prefix}cert_file": str(pair.certificate), f"{prefix}key_file": str(pair.key)}


def test_no_tls_settings_create_no_contexts(datadir: DataDir) -> None:
    security = secured(datadir)
    assert (security.client_context, security.client_ca, security.peer_tls) == (None, None, None)
    assert not Path(datadir.pki_path).exists()


def test_clients_are_offered_both_http_versions(datadir: DataDir, ca: Authority) -> None:
    security = secured(datadir, **given_pair(ca), listen_client_urls=url_for("clients"))
    assert security.client_context is not None
    trusting = TlsFiles(ca_bundle=str(ca.path))

    async def main() -> None:
        async with echo_server(security.client_context) as port:
            for protocol in ("h2", "http/1.1"):
                spoken = await echo_line(port, client_context(trusting, alpn=[protocol]))
                assert spoken.selected_alpn_protocol() == protocol

    asyncio.run(main())


def test_clients_are_verified_and_versions_bounded_as_the_settings_say(datadir: DataDir, ca: Authority) -> None:
    known, revoked = ca.issue("known"), ca.issue("revoked")
    security = secured(
        datadir,
        **given_pair(ca),
        trusted_ca_file=str(ca.path),
        client_crl_file=str(ca.revoke(revoked)),
        tls_max_version="TLS1.2",
        cipher_suites="TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        listen_client_urls=url_for("clients"),
    )

    def showing(pair: KeyPair | None) -> ssl.SSLContext:
        shown = () if pair is None else (str(pair.certificate), str(pair.key))
        return client_context(TlsFiles(*(shown or ("", "")), str(ca.path)))

    async def main() -> None:
        assert security.client_context is not None
        async with echo_server(security.client_context) as port:
            spoken = await echo_line(port, showing(known))
            assert spoken.cipher() == ("ECDHE-ECDSA-AES256-GCM-SHA384", "TLSv1.2", 256)
            for pair in (None, revoked):
                with pytest.raises((ssl.SSLError, ConnectionError)):
                    await echo_line(port, showing(pair))

    asyncio.run(main())


def test_own_certificates_serve_clients_and_peers(datadir: DataDir) -> None:
    security = secured(
        datadir,
        auto_tls=True,
        peer_auto_tls=True,
        listen_client_urls=url_for("clients"),
        listen_peer_urls=url_for("peers"),
    )
    assert security.client_context is not None
    assert security.peer_tls is not None
    assert security.client_ca is not None
    bundle = Path(datadir.ca_bundle_path)
    assert bundle.read_bytes() == security.client_ca.pem()

    async def main() -> None:
        async with echo_server(security.client_context) as port:
            await echo_line(port, client_context(TlsFiles(ca_bundle=str(bundle))))
        async with echo_server(security.peer_tls.server_context) as port:
            # Another member's certificate is self-signed, so it is not verified.
            await echo_line(port, security.peer_tls.client_context, "127.0.0.2")

    asyncio.run(main())
    kept = {one.name: one.stat().st_mode & 0o777 for one in Path(datadir.pki_path).iterdir()}
    names = ("auto-client.crt", "auto-client.key", "auto-peer.crt", "auto-peer.key")
    assert kept == {**dict.fromkeys(names, 0o600), "authority.pem": 0o600}


def test_peers_dial_with_the_certificate_for_dialling(datadir: DataDir, ca: Authority) -> None:
    shown = ca.issue("shown")
    security = secured(
        datadir,
        **given_pair(ca, "peer_"),
        peer_trusted_ca_file=str(ca.path),
        peer_client_cert_file=str(shown.certificate),
        peer_client_key_file=str(shown.key),
        listen_peer_urls=url_for("peers"),
    )
    assert security.peer_tls is not None
    names: list[str] = []

    async def main() -> None:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            names.append(subject(writer.get_extra_info("ssl_object")))
            writer.write(await reader.readline())
            await writer.drain()
            writer.close()

        tls: Any = security.peer_tls
        async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls.server_context) as server:
            port = server.sockets[0].getsockname()[1]
            assert subject(await echo_line(port, tls.client_context)) == "server"

    asyncio.run(main())
    assert names == ["shown"]


def test_failed_handshakes_are_logged_with_their_port(datadir: DataDir, ca: Authority) -> None:
    reported_ports: list[str] = []
    settings = config(datadir.path, **given_pair(ca), listen_client_urls=url_for("clients"))
    security = load_server_tls(settings, datadir, OsDisk(), reported_ports.append)

    async def main() -> None:
        async with echo_server(security.client_context) as port:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            assert (await reader.readline()).startswith(b"HTTP/1.1 400")
            writer.transport.abort()

    asyncio.run(main())
    assert reported_ports == ["client"]


def test_settings_without_effect_are_logged(datadir: DataDir, ca: Authority, caplog) -> None:
    with caplog.at_level(logging.WARNING):
        secured(datadir, **given_pair(ca))
    reasons = [one.reason for one in caplog.records if hasattr(one, "reason")]
    assert any(reason.startswith("http://localhost:2379: ") for reason in reasons)


def test_a_missing_file_refuses_to_start_and_releases_the_directory(tmp_path: Path, ca: Authority) -> None:
    flags = {**given_pair(ca), "listen_client_urls": url_for("clients")}
    ca.path.with_name("server.key").unlink()
    settings = config(str(tmp_path / "data"), **flags)
    for _ in range(2):
        with pytest.raises(StartRefused, match=r"server\.key: No such file"):
            asyncio.run(open_or_join_cluster(settings, OsDisk()))


def test_the_printed_token_pins_the_authority(tmp_path: Path, ca: Authority, capsys) -> None:
    data = str(tmp_path / "data")
    flags = {**given_pair(ca), "trusted_ca_file": str(ca.path)}
    settings = config(data, **flags, listen_client_urls=url_for("clients"), token="open-sesame")
    asyncio.run(open_or_join_cluster(settings, OsDisk())).datadir.close()
    assert command_line(["token", "--data-dir", data]) == 0
    printed = capsys.readouterr().out.strip()
    assert printed == ClusterToken.parse("open-sesame").with_ca_pin(ca.path.read_bytes())
    # Without TLS there is nothing to pin any more.
    plain = config(data, listen_client_urls=url_for("clients").replace("https", "http"))
    asyncio.run(open_or_join_cluster(plain, OsDisk())).datadir.close()
    assert command_line(["token", "--data-dir", data]) == 0
    assert capsys.readouterr().out.strip() == "open-sesame"


def test_a_cluster_is_founded_with_its_own_pin_or_none(tmp_path: Path, ca: Authority) -> None:
    flags = {**given_pair(ca), "trusted_ca_file": str(ca.path), "listen_client_urls": url_for("clients")}
    token = ClusterToken.parse("open-sesame")
    other = config(str(tmp_path / "a"), **flags, token=token.with_ca_pin(b"other"))
    with pytest.raises(StartRefused, match="CA hash"):
        asyncio.run(open_or_join_cluster(other, OsDisk()))
    own = config(str(tmp_path / "b"), **flags, token=token.with_ca_pin(ca.path.read_bytes()))
    home = asyncio.run(open_or_join_cluster(own, OsDisk()))
    home.datadir.close()
    assert home.datadir.load_token() == "open-sesame"


def test_the_authority_follows_its_file(datadir: DataDir, ca: Authority, tmp_path: Path) -> None:
    flags = given_pair(ca)
    security = secured(datadir, **flags, trusted_ca_file=str(ca.path), listen_client_urls=url_for("clients"))
    assert security.client_ca is not None
    both = ca.path.read_bytes() + Authority(tmp_path / "other", "other").path.read_bytes()
    ca.path.write_bytes(both)
    assert security.client_ca.pem() == both
    Path(str(flags["key_file"])).unlink()
    assert security.client_ca.pem() == both
