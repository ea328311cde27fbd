"""Creation of CAs and signing of certificates, without file or network access."""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dqlite_py.cluster.ca_names import DERIVED_CA_NAME, PEER_PAIR, RANDOM_CA_PREFIX, USER_ORG_UNIT, WITNESS_ORG_UNIT
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.lib.system.tls.self_signed import CLOCK_UNSET_BEFORE, subject_alt_names

CA_KEY_LABEL = b"dqlite-py authority key 1"
P256_GROUP_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
# Certificates begin at a fixed date, so that a machine whose clock is behind accepts them.
VALIDITY_START = datetime(1970, 1, 1, tzinfo=UTC)
DERIVED_CA_START = datetime(2025, 1, 1, tzinfo=UTC)
DERIVED_CA_END = datetime(2065, 1, 1, tzinfo=UTC)
CA_LIFETIME = timedelta(days=30 * 365)
MACHINE_CERTIFICATE_LIFETIME = timedelta(days=3650)
CLOCK_SKEW = timedelta(hours=1)

PublicKey = ec.EllipticCurvePublicKey
PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


@dataclass(frozen=True, slots=True)
class CertificateProfile:
    """The subject and purpose of a certificate."""

    common_name: str
    hosts: tuple[str, ...] = ()
    allows_server_auth: bool = False  # valid for TLS servers as well as clients
    org_unit: str = ""
    lifetime: timedelta | None = None  # None: MACHINE_CERTIFICATE_LIFETIME, from VALIDITY_START
    min_end: datetime = VALIDITY_START  # keeps a clock that is behind from shortening a replaced certificate


def witness_profile(hosts: Sequence[str]) -> CertificateProfile:
    """Return the certificate profile for a witness.

    Peer ports accept such a certificate, and client ports refuse it.
    """
    return CertificateProfile(PEER_PAIR, tuple(hosts), allows_server_auth=True, org_unit=WITNESS_ORG_UNIT)


def user_profile(user: str, lifetime: timedelta) -> CertificateProfile:
    """Return the certificate profile for a user.

    Client ports accept such a certificate, and peer ports refuse it.
    """
    return CertificateProfile(user, org_unit=USER_ORG_UNIT, lifetime=lifetime)


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    """A CA's certificate and its private key."""

    certificate: x509.Certificate
    key: PrivateKey = field(repr=False)

    def sign(self, profile: CertificateProfile, key: ec.EllipticCurvePublicKey) -> x509.Certificate:
        """Return a certificate for ``key``; raise StartRefused for an invalid host name."""
        now = max(datetime.now(UTC), CLOCK_UNSET_BEFORE)  # the clock may not be set yet
        begin = VALIDITY_START if profile.lifetime is None else now - CLOCK_SKEW
        end = max(now + (profile.lifetime or MACHINE_CERTIFICATE_LIFETIME), profile.min_end)
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if profile.allows_server_auth:
            uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        builder = (
            _builder(_name(profile.common_name, profile.org_unit), self.certificate.subject, key)
            .not_valid_before(begin)
            .not_valid_after(min(end, self.certificate.not_valid_after_utc))
            .serial_number(x509.random_serial_number())
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(issuer, critical=False)
        )
        if profile.hosts:
            names = x509.SubjectAlternativeName(subject_alt_names(profile.hosts))
            builder = builder.add_extension(names, critical=False)
        return builder.sign(self.key, hashes.SHA256())

    def add_host(self, original: x509.Certificate, host: str) -> x509.Certificate:
        """Return a copy of a certificate of this CA with one more host.

        The copy keeps the dates, so the clock does not matter. It keeps the serial number, so that
        revoking the original revokes it too.
        """
        builder = x509.CertificateBuilder(
            original.issuer, original.subject, original.public_key(), original.serial_number
        ).not_valid_before(original.not_valid_before_utc)
        names = subject_alt_names([host])
        for extension in original.extensions:
            if isinstance(extension.value, x509.SubjectAlternativeName):
                names = list(dict.fromkeys([*extension.value, *names]))
            else:
                builder = builder.add_extension(extension.value, extension.critical)
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return builder.not_valid_after(original.not_valid_after_utc).sign(self.key, hashes.SHA256())


def new_key() -> ec.EllipticCurvePrivateKey:
    """Return a random P-256 key."""
    return ec.generate_private_key(ec.SECP256R1())


def random_ca() -> CertificateAuthority:
    """Return a new CA. Its name is unique, so that no client confuses two CAs of one bundle."""
    end = max(datetime.now(UTC), CLOCK_UNSET_BEFORE) + CA_LIFETIME
    return _self_signed(RANDOM_CA_PREFIX + secrets.token_hex(6), new_key(), VALIDITY_START, end)


def derived_ca(token: ClusterToken) -> CertificateAuthority:
    """Return the CA whose private key is derived deterministically from the cluster token.

    Earlier installers use this to get the same CA on every machine.
    """
    # Using twice as many bits as needed makes the modulo bias negligible.
    number = int.from_bytes(hmac.digest(token.key, CA_KEY_LABEL, "sha512"), "big")
    key = ec.derive_private_key(number % (P256_GROUP_ORDER - 1) + 1, ec.SECP256R1())
    return _self_signed(DERIVED_CA_NAME, key, DERIVED_CA_START, DERIVED_CA_END)


def is_signed_by(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    """Return whether ``ca`` issued ``certificate``."""
    try:
        certificate.verify_directly_issued_by(ca)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def to_pem(*certificates: x509.Certificate) -> bytes:
    """Return certificates as one PEM file."""
    return b"".join(certificate.public_bytes(serialization.Encoding.PEM) for certificate in certificates)


def _self_signed(
    common_name: str, key: ec.EllipticCurvePrivateKey, begin: datetime, end: datetime
) -> CertificateAuthority:
    name = _name(common_name)
    builder = (
        _builder(name, name, key.public_key())
        .not_valid_before(begin)
        .not_valid_after(end)
        .serial_number(1)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    try:
        return CertificateAuthority(builder.sign(key, hashes.SHA256(), ecdsa_deterministic=True), key)
    except (UnsupportedAlgorithm, TypeError):  # before OpenSSL 3.2 or cryptography 45
        # The certificate is equally valid, but its signature is not reproducible.
        return CertificateAuthority(builder.sign(key, hashes.SHA256()), key)


def _name(common_name: str, unit: str = "") -> x509.Name:
    units = [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit)] if unit else []
    return x509.Name([*units, x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _builder(subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey) -> x509.CertificateBuilder:
    return x509.CertificateBuilder().subject_name(subject).issuer_name(issuer).public_key(key)


def _key_usage(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs,
        crl_sign=signs,
        encipher_only=False,
        decipher_only=False,
    )
