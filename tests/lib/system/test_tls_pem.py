"""Certificates, keys and CA bundles in the formats in which users save them."""

from __future__ import annotations

import asyncio
import base64
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, pkcs12

from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.tls.authority import find_ca_bundle, read_ca_key_and_cert_pem
from dqlite_py.lib.system.tls.contexts import TlsFiles, client_context, server_context
from harness.pki import Authority, KeyPair, encrypt_key
from harness.tls_servers import echo_line, echo_server, subject

Saved = Callable[[bytes], bytes]

NOTES = "Subject: O = Müller & Söhne\r\n    Issuer: -----\r\n"


def der(content: bytes) -> bytes:
    if b"PRIVATE KEY" in content:
        key = serialization.load_pem_private_key(content, None)
        return key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    return x509.load_pem_x509_certificate(content).public_bytes(Encoding.DER)


def old_form(content: bytes) -> bytes:
    """Return the older `openssl` format: keys with parameters, certificates with trust settings."""
    if b"PRIVATE KEY" in content:
        key = serialization.load_pem_private_key(content, None)
        parameters = b"-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"
        return parameters + key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    whole = der(content) + bytes.fromhex("3016301406082b0601050507030106082b06010505070302")
    text = base64.encodebytes(whole)
    return b"-----BEGIN TRUSTED CERTIFICATE-----\n%s-----END TRUSTED CERTIFICATE-----\n" % text


SAVED: dict[str, Saved] = {
    "as written": bytes,
    "byte-order mark": lambda text: b"\xef\xbb\xbf" + text,
    "Windows' line ends": lambda text: text.replace(b"\n", b"\r\n"),
    "old Macs' line ends": lambda text: text.replace(b"\n", b"\r"),
    "UTF-16": lambda text: text.decode().encode("utf-16"),
    "big-endian UTF-16": lambda text: f"\ufeff{text.decode()}".encode("utf-16-be"),
    "Latin-1 before and after": lambda text: NOTES.encode("latin-1") + text + NOTES.encode("latin-1"),
    "UTF-8 before": lambda text: NOTES.encode() + text,
    "indented": lambda text: b"  " + text.replace(b"\n", b"\n  "),
    "one long line": lambda text: (
        b"".join(text.partition(b"-----\n")[:2])
        + text.partition(b"-----\n")[2].partition(b"-----END")[0].replace(b"\n", b"")
        + b"-----END"
        + text.partition(b"-----END")[2]
    ),
    "copied from JSON": lambda text: text.replace(b"\n", b"\\n"),
    "without last line end": bytes.strip,
    "DER": der,
    "old form": old_form,
}


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "pki")


def files(pair: KeyPair, ca: Authority) -> TlsFiles:
    return TlsFiles(str(pair.certificate), str(pair.key), str(ca.path))


def speaks(server: TlsFiles, client: TlsFiles) -> str:
    async def main() -> str:
        async with echo_server(server_context(server, verify_clients=True)) as port:
            return subject(await echo_line(port, client_context(client)))

    return asyncio.run(main())


@pytest.mark.parametrize("saved", SAVED.values(), ids=SAVED)
def test_every_form_is_read_the_same(ca: Authority, saved: Saved) -> None:
    server, client = ca.issue("server"), ca.issue("client")
    plain = read_ca_key_and_cert_pem(files(client, ca))
    bundle = ca.path.read_bytes()
    for path in (server.certificate, server.key, client.certificate, client.key, ca.path):
        path.write_bytes(saved(path.read_bytes()))
    assert speaks(files(server, ca), files(client, ca)) == "server"
    # Libraries that read only standard PEM get that, with the same certificates.
    authorities, key, certificate = read_ca_key_and_cert_pem(files(client, ca))
    assert authorities is not None
    assert certificate is not None
    for got, expected in ((authorities, bundle), (certificate, plain[2])):
        assert expected is not None
        assert x509.load_pem_x509_certificate(got) == x509.load_pem_x509_certificate(expected)
    assert key is not None
    serialization.load_pem_private_key(key, None)
    authorities.decode("ascii")


def test_a_file_with_several_blocks_is_read_in_any_order(ca: Authority) -> None:
    between = ca.delegate("between")
    server, client = between.issue("server"), ca.issue("client")
    owner, issuer, root = (path.read_bytes().strip() for path in (server.certificate, between.path, ca.path))
    for order in ((owner, issuer), (issuer, owner), (root, issuer, owner)):
        server.certificate.write_bytes(b"".join(order))
        assert speaks(files(server, ca), files(client, ca)) == "server"
    pair = server.key.read_bytes()
    server.certificate.write_bytes(pair + b"".join(order))
    both = KeyPair(server.certificate, server.certificate)
    assert speaks(files(both, ca), files(client, ca)) == "server"


def test_a_key_in_the_ca_file_is_not_published(ca: Authority, tmp_path: Path) -> None:
    server = ca.issue("server")
    bundle = ca.path.read_bytes()
    assert find_ca_bundle(files(server, ca)) == bundle
    ca.path.write_bytes(bundle + server.key.read_bytes())
    assert find_ca_bundle(files(server, ca)) == bundle


def archive(pair: KeyPair) -> bytes:
    key = serialization.load_pem_private_key(pair.key.read_bytes(), None)
    certificate = x509.load_pem_x509_certificate(pair.certificate.read_bytes())
    return pkcs12.serialize_key_and_certificates(b"x", key, certificate, None, NoEncryption())


@pytest.mark.parametrize(
    ("change", "line"),
    [
        (lambda pair: pair.certificate.write_bytes(b""), "server.crt.*empty"),
        (lambda pair: pair.certificate.write_bytes(b"\xff\xfe\r\0\n\0"), "server.crt.*empty"),
        (lambda pair: pair.certificate.write_text(pair.certificate.read_text(), "utf-16-be"), "server.crt.*UTF-8"),
        (lambda pair: pair.certificate.write_bytes(pair.key.read_bytes()), "server.crt.*private key"),
        (lambda pair: pair.key.write_bytes(pair.certificate.read_bytes()), "server.key.*no private key"),
        (lambda pair: pair.key.write_bytes(pair.key.read_bytes()[:99]), "server.key.*truncated"),
        (
            lambda pair: pair.certificate.write_bytes(pair.certificate.read_bytes().replace(b"\nM", b"\n*")),
            "server.crt.* 1 .CERTIFICATE.*damaged",
        ),
        (lambda pair: pair.certificate.write_bytes(archive(pair)), "pkcs12 -nodes -in FILE"),
        (
            lambda pair: pair.certificate.write_bytes(base64.b64encode(pair.certificate.read_bytes())),
            "`base64 -d`",
        ),
        (lambda pair: encrypt_key(pair), "server.key is encrypted"),
        (lambda pair: (pair.key.unlink(), pair.key.mkdir()), "server.key: Is a directory"),
        (
            lambda pair: pair.certificate.write_bytes(
                b"-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n"
            ),
            "server.crt",
        ),
    ],
)
def test_an_unreadable_file_is_refused_with_its_name_and_cause(
    ca: Authority, change: Callable[[KeyPair], object], line: str
) -> None:
    pair = ca.issue("server")
    change(pair)
    for read in (
        lambda: server_context(files(pair, ca), verify_clients=True),
        lambda: client_context(files(pair, ca)),
        lambda: read_ca_key_and_cert_pem(files(pair, ca)),
    ):
        with pytest.raises(StartRefused, match=line) as refused:
            read()
        assert "\n" not in refused.value.reason


def test_a_key_of_another_kind_is_refused_as_such(ca: Authority) -> None:
    pair = ca.issue("server")
    other = ed25519.Ed25519PrivateKey.generate()
    pair.key.write_bytes(other.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    with pytest.raises(StartRefused, match=r"key.*certificate"):
        server_context(files(pair, ca), verify_clients=False)


def test_an_encrypted_key_of_old_form_is_refused_too(ca: Authority) -> None:
    pair = ca.issue("server")
    key = serialization.load_pem_private_key(pair.key.read_bytes(), None)
    secret = serialization.BestAvailableEncryption(b"secret")
    pair.key.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, secret))
    with pytest.raises(StartRefused, match=r"server\.key is encrypted"):
        server_context(files(pair, ca), verify_clients=False)


def test_every_certificate_in_the_ca_file_is_a_trust_anchor(ca: Authority) -> None:
    between = ca.delegate("between")
    server, client = ca.issue("server"), between.issue("client")
    assert speaks(files(server, between), files(client, ca)) == "server"
    with pytest.raises((ssl.SSLError, ConnectionError)):
        speaks(files(server, between), files(ca.issue("other"), ca))
