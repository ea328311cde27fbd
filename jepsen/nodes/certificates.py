"""The certificates of a cluster under mutual TLS, issued and renewed by the tester.

Each member has one certificate and key, for both its client port and its peer port. A renewal
replaces the files in place, as renewal tools do, and revokes the old certificate. A server that
keeps using the old files is therefore detected at its next connection.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

LIFETIME = timedelta(days=30)
BACKDATE = timedelta(days=1)
"""How far certificates are backdated, because a nemesis may set the wall clocks back."""


class Certificates:
    """A certificate authority and the certificates that it issued, stored in ``directory``."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        self._directory = directory
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._issuer = _named("jepsen")
        uses = x509.KeyUsage(True, False, False, False, False, True, True, False, False)
        builder = self._builder(self._issuer, self._key)
        builder = builder.add_extension(x509.BasicConstraints(True, None), critical=True)
        self._ca_pem = _pem(builder.add_extension(uses, critical=True).sign(self._key, hashes.SHA256()))
        self._serials: dict[str, int] = {}
        self._hosts: dict[str, str] = {}
        self._revoked: list[int] = []
        _replace(self._authorities, self._ca_pem)
        self._revoke([])
        # The client's certificate has no common name, which a server would take for a user name.
        self._client = self._sign("", "")
        for path, text in zip(self._paths("client"), self._client, strict=True):
            _replace(path, text)

    def invalid_credentials(self) -> dict[str, grpc.ChannelCredentials | None]:
        """Return, by description, the credentials of clients that no server may serve."""
        own, (certificate, key) = self._ca_pem, self._sign("stranger", "")
        self._revoke([self._serials["stranger"]])
        with TemporaryDirectory() as folder:
            other = Certificates(Path(folder) / "other")
        signed, secret = other._client
        return {
            "a client without TLS": None,
            "a client without a certificate": grpc.ssl_channel_credentials(own),
            "the client of another authority": grpc.ssl_channel_credentials(own, secret, signed),
            "a client whose certificate is revoked": grpc.ssl_channel_credentials(own, key, certificate),
        }

    @property
    def _authorities(self) -> Path:
        return self._directory / "authority.crt"

    @property
    def _revocations(self) -> Path:
        return self._directory / "revoked.crl"

    def issue(self, name: str, host: str) -> list[str]:
        """Create a member's certificate files, and return the server flags that use them."""
        self._hosts[name] = host
        self._write(name)
        certificate, key = self._paths(name)
        flags = []
        for peer in ("", "peer-"):
            flags += [
                f"--{peer}cert-file={certificate}",
                f"--{peer}key-file={key}",
                f"--{peer}trusted-ca-file={self._authorities}",
                f"--{peer}client-cert-auth",
                f"--{peer or 'client-'}crl-file={self._revocations}",
            ]
        return flags

    def renew(self, names: Iterable[str]) -> None:
        """Replace the certificates of the given members, and revoke the old ones."""
        renewed = list(names)
        old = [self._serials[name] for name in renewed]
        for name in renewed:
            self._write(name)
        self._revoke(old)

    def credentials(self) -> grpc.ChannelCredentials:
        """Return the gRPC credentials of a valid client."""
        certificate, key = self._client
        return grpc.ssl_channel_credentials(self._ca_pem, key, certificate)

    def client_files(self) -> dict[str, str]:
        """Return the credentials of a valid client as arguments of the driver's ``connect``."""
        certificate, key = self._paths("client")
        return {"cafile": str(self._authorities), "certfile": str(certificate), "keyfile": str(key)}

    def _paths(self, name: str) -> tuple[Path, Path]:
        return self._directory / f"{name}.crt", self._directory / f"{name}.key"

    def _write(self, name: str) -> None:
        for path, text in zip(self._paths(name), self._sign(name, self._hosts[name]), strict=True):
            _replace(path, text)

    def _sign(self, name: str, host: str) -> tuple[bytes, bytes]:
        key = ec.generate_private_key(ec.SECP256R1())
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = self._builder(_named(name), key)
        builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        if host:
            names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(host))])
            builder = builder.add_extension(names, critical=False)
        certificate = builder.sign(self._key, hashes.SHA256())
        self._serials[name] = certificate.serial_number
        secret = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return _pem(certificate), secret

    def _builder(self, owner: x509.Name, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
        now = datetime.now(UTC)
        return (
            x509.CertificateBuilder()
            .subject_name(owner)
            .issuer_name(self._issuer)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - BACKDATE)
            .not_valid_after(now + LIFETIME)
        )

    def _revoke(self, serials: Iterable[int]) -> None:
        self._revoked += serials
        now = datetime.now(UTC)
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self._issuer)
            .last_update(now - BACKDATE)
            .next_update(now + LIFETIME)
        )
        for serial in self._revoked:
            revoked = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now)
            builder = builder.add_revoked_certificate(revoked.build())
        _replace(self._revocations, _pem(builder.sign(self._key, hashes.SHA256())))


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)] if name else [])


def _pem(signed: x509.Certificate | x509.CertificateRevocationList) -> bytes:
    return signed.public_bytes(serialization.Encoding.PEM)


def _replace(path: Path, text: bytes) -> None:
    fresh = path.with_suffix(f"{path.suffix}.new")
    fresh.write_bytes(text)
    fresh.replace(path)
