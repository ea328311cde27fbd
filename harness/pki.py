"""A certificate authority for tests, and the certificates that it issues."""

from __future__ import annotations

import ipaddress
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

LOOPBACK = ("127.0.0.1", "localhost")


@dataclass(frozen=True)
class KeyPair:
    """The files of one certificate and its key."""

    certificate: Path
    key: Path

    def copy_to(self, other: KeyPair) -> None:
        """Simulate a renewal: overwrite ``other`` with this pair, the key first."""
        other.key.write_bytes(self.key.read_bytes())
        other.certificate.write_bytes(self.certificate.read_bytes())


def trusting_context(cafile: Path | str | None = None, *, cadata: str | None = None) -> ssl.SSLContext:
    """Return a verifying client context that accepts the certificates of an ``Authority`` on every Python.

    Like many handmade certificates, they lack the key identifiers that Python 3.13 requires by default.
    The product's ``verifying_context`` is not used, so that test clients stay independent of the code under test.
    """
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _name(common_name: str) -> x509.Name:
    attributes = [x509.NameAttribute(NameOID.COMMON_NAME, common_name)] if common_name else []
    return x509.Name(attributes)


def _san(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


class Authority:
    """A certificate authority that writes its files to one directory.

    Clients that keep the default settings of Python 3.13 accept its certificates only ``with_key_identifiers``.
    """

    def __init__(self, folder: Path, name: str = "ca", *, with_key_identifiers: bool = False) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder, self._with_key_identifiers = folder, with_key_identifiers
        self._subject = _name(name)
        self._key = ec.generate_private_key(ec.SECP256R1())
        builder = self._builder(self._subject, self._key, 90)
        uses = x509.KeyUsage(True, False, False, False, False, True, True, False, False)
        self._certificate = (
            builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(uses, critical=True)
            .sign(self._key, hashes.SHA256())
        )
        self.path = folder / f"{name}.crt"
        self.path.write_bytes(self._certificate.public_bytes(serialization.Encoding.PEM))

    def _builder(
        self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, days: float, past_days: float = 30
    ) -> x509.CertificateBuilder:
        now = datetime.now(UTC)
        end = now + timedelta(days=days)
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(min(now, end) - timedelta(days=past_days))
            .not_valid_after(end)
        )
        if not self._with_key_identifiers:
            return builder
        own = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return builder.add_extension(own, critical=False).add_extension(issuer, critical=False)

    def issue(
        self,
        name: str,
        hosts: Sequence[str] = LOOPBACK,
        *,
        days: float = 90,
        past_days: float = 30,
        file: str = "",
        for_clients: bool = True,
    ) -> KeyPair:
        """Issue a certificate for server and client use.

        It expires in ``days``, which may be negative, and became valid ``past_days`` ago.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        uses = [ExtendedKeyUsageOID.SERVER_AUTH]
        if for_clients:
            uses.append(ExtendedKeyUsageOID.CLIENT_AUTH)
        builder = self._builder(_name(name), key, days, past_days)
        if hosts:
            names = x509.SubjectAlternativeName([_san(host) for host in hosts])
            builder = builder.add_extension(names, critical=False)
        certificate = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False).sign(
            self._key, hashes.SHA256()
        )
        pair = KeyPair(self._folder / f"{file or name}.crt", self._folder / f"{file or name}.key")
        pair.certificate.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
        pair.key.write_bytes(_pem(key))
        return pair

    def revoke(self, *pairs: KeyPair, days: float = 10, encoding: Encoding = Encoding.PEM, file: str = "") -> Path:
        """Write a revocation list, replacing the previous one.

        ``days`` until its next update may be negative, to simulate an outdated list.
        """
        now = datetime.now(UTC)
        next_update = now + timedelta(days=days)
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self._subject)
            .last_update(min(now, next_update) - timedelta(days=1))
            .next_update(next_update)
        )
        for pair in pairs:
            certificate = x509.load_pem_x509_certificate(pair.certificate.read_bytes())
            builder = builder.add_revoked_certificate(
                x509.RevokedCertificateBuilder().serial_number(certificate.serial_number).revocation_date(now).build()
            )
        path = self._folder / (file or "revoked.crl")
        signed = builder.sign(self._key, hashes.SHA256())
        path.write_bytes(signed.public_bytes(encoding))
        return path

    def delegate(self, name: str) -> Authority:
        """Create an intermediate CA, with its files in a subdirectory called ``name``."""
        lower = Authority(self._folder / name, name, with_key_identifiers=self._with_key_identifiers)
        uses = x509.KeyUsage(True, False, False, False, False, True, True, False, False)
        lower._certificate = (
            self._builder(lower._subject, lower._key, 90)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(uses, critical=True)
            .sign(self._key, hashes.SHA256())
        )
        lower.path.write_bytes(lower._certificate.public_bytes(Encoding.PEM))
        return lower


def _pem(key: ec.EllipticCurvePrivateKey, password: bytes | None = None) -> bytes:
    encryption: serialization.KeySerializationEncryption = serialization.NoEncryption()
    if password is not None:
        encryption = serialization.BestAvailableEncryption(password)
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)


def encrypt_key(pair: KeyPair, password: bytes = b"secret") -> None:
    """Put a passphrase on a pair's key."""
    key = serialization.load_pem_private_key(pair.key.read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    pair.key.write_bytes(_pem(key, password))
