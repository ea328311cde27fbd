"""Self-signed certificates for ``--auto-tls`` and ``--peer-auto-tls``.

As in etcd, they provide encryption but no authentication, because no CA has signed them.
"""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.disk import OsDisk

DAYS_PER_YEAR = 365
RENEW_BEFORE = timedelta(days=30)
CLOCK_SKEW = timedelta(hours=1)
CLOCK_UNSET_BEFORE = datetime(2025, 1, 1, tzinfo=UTC)
"""A machine without a clock battery starts in 1970 until it gets the time from the network."""

ORGANISATION = "dqlite-py"


def ensure_key_pair(
    directory: str, name: str, hosts: Sequence[str], *, validity_years: int, now: datetime
) -> tuple[str, str]:
    """Create a self-signed ``NAME.crt`` and its ``NAME.key`` if needed, and return both paths.

    An existing pair is kept if it matches ``hosts`` and is valid for 30 more days, so a restart
    does not change it. The dates are not checked while the system clock is unset.

    New files have mode 0600 and are synced before they are renamed, the key first; a running server
    reloads them. Raises OSError, and StartRefused for an invalid host name.
    """
    certificate_path, key_path = f"{directory}/{name}.crt", f"{directory}/{name}.key"
    if not _is_still_valid(certificate_path, key_path, hosts, now):
        os.makedirs(directory, mode=0o700, exist_ok=True)
        certificate, key = make_key_pair(hosts, validity_years=validity_years, now=now)
        replace_files({key_path: key, certificate_path: certificate})
    return certificate_path, key_path


def make_key_pair(hosts: Sequence[str], *, validity_years: int, now: datetime) -> tuple[bytes, bytes]:
    """Return a new self-signed certificate for ``hosts`` and its key, both PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, ORGANISATION)])
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(now + timedelta(days=DAYS_PER_YEAR * validity_years))
        .add_extension(x509.SubjectAlternativeName(subject_alt_names(hosts)), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM), key_pem(key)


def key_pem(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> bytes:
    """Return a key as PEM without a passphrase."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def subject_alt_names(hosts: Iterable[str]) -> list[x509.GeneralName]:
    """Return the subject alternative names for host names and IP addresses, without duplicates.

    Raises StartRefused for an invalid host name.
    """
    names: list[x509.GeneralName] = []
    for host in dict.fromkeys(hosts):
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            try:
                names.append(x509.DNSName(host.encode("idna").decode()))
            except UnicodeError:
                reason = f"cannot create a certificate for '{host}': it is not a valid host name or IP address"
                raise StartRefused(reason=reason) from None
    return names


def _is_still_valid(certificate_path: str, key_path: str, hosts: Sequence[str], now: datetime) -> bool:
    try:
        with open(certificate_path, "rb") as file:
            certificate = x509.load_pem_x509_certificate(file.read())
        with open(key_path, "rb") as file:
            key = serialization.load_pem_private_key(file.read(), None)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (OSError, ValueError, TypeError, x509.ExtensionNotFound):
        return False  # missing or damaged, so it is regenerated
    if key.public_key() != certificate.public_key() or set(names) != set(subject_alt_names(hosts)):
        return False
    if now < CLOCK_UNSET_BEFORE:
        return True  # clients may trust this pair, and its expiry cannot be checked
    begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return begins <= now and now + RENEW_BEFORE < ends


def replace_files(contents: Mapping[str, bytes], prepare: Callable[[str, int], None] | None = None) -> None:
    """Durably replace several files in one directory. By default only their owner can read them.

    All files are written before the first is renamed, which keeps the time short during which a new
    connection sees a mismatched key pair. If a write fails, as on a full disk, no file changes.
    ``prepare`` receives the path and descriptor of each new file, to change its owner or mode.
    """
    try:
        for path, content in contents.items():
            with suppress(FileNotFoundError):
                os.unlink(path + ".tmp")
            descriptor = os.open(path + ".tmp", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with os.fdopen(descriptor, "wb") as file:
                if prepare is not None:
                    prepare(path, descriptor)
                file.write(content)
                file.flush()
                os.fsync(descriptor)
    except OSError:
        for path in contents:
            with suppress(OSError):  # the first error is the one to report
                os.unlink(path + ".tmp")
        raise
    for path in contents:
        os.rename(path + ".tmp", path)
    OsDisk().sync_dir(os.path.dirname(path))


def now_utc() -> datetime:
    """Return the current time in UTC, for the ``now`` parameters of this module."""
    return datetime.now(UTC)
