"""One machine's certificate directory: the trusted CAs, their keys, and its own key pairs."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from stat import S_IMODE

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from dqlite_py.cluster import signing
from dqlite_py.cluster.ca_names import CA_FILE, CA_KEY_FILES, CLIENT_PAIR, PEER_PAIR, SERVER_PAIR, is_managed
from dqlite_py.cluster.signing import CertificateAuthority, CertificateProfile, PrivateKey, is_signed_by, to_pem
from dqlite_py.cluster.tokens import CA_TOKEN_MIN_LENGTH, ClusterToken
from dqlite_py.errors import InvalidSetting, StartRefused
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.tls.self_signed import key_pem, replace_files, subject_alt_names

KEY_PAIR_NAMES = (SERVER_PAIR, PEER_PAIR, CLIENT_PAIR)
RENEW_BEFORE_EXPIRY = timedelta(days=365)

CertificateSigner = Callable[[CertificateProfile, ec.EllipticCurvePublicKey], x509.Certificate]


def require_long_token(token: ClusterToken) -> None:
    """Raise InvalidSetting if the token is too short to protect a CA's key."""
    if len(token.text) < CA_TOKEN_MIN_LENGTH:
        raise InvalidSetting(
            setting="token",
            reason=f"must have at least {CA_TOKEN_MIN_LENGTH} characters, because it protects the "
            "CA's key; create one with `dqlite-py token --generate`",
        )


def machine_certificate_profiles(hosts: Sequence[str], *, witness: bool) -> dict[str, CertificateProfile]:
    """Return the subject and purpose of each certificate that a server or a witness needs, by key
    pair name.
    """
    if witness:
        return dict.fromkeys((SERVER_PAIR, PEER_PAIR), signing.witness_profile(hosts))
    return {
        # First, so that a machine whose server and peer pairs are new has a new client pair too.
        CLIENT_PAIR: CertificateProfile(CLIENT_PAIR, (CLIENT_PAIR,)),
        SERVER_PAIR: CertificateProfile(SERVER_PAIR, tuple(hosts), allows_server_auth=True),
        PEER_PAIR: CertificateProfile(PEER_PAIR, tuple(hosts), allows_server_auth=True),
    }


class CertificateDirectory:
    """Reads and writes one machine's certificates and keys. Writes are durable and raise OSError.

    A replaced file keeps its owner and mode. New files that the server reads are given to
    ``owner_uid``, by default the owner of the peer key. A certificate with one of ``retired_hosts`` is outdated.
    """

    def __init__(self, folder: str, owner_uid: int | None = None, retired_hosts: Sequence[str] = ()) -> None:
        self.root = folder
        self._owner_uid = owner_uid
        self._retired_hosts = retired_hosts

    def path(self, name: str) -> str:
        """Return the path of a file in the directory."""
        return os.path.join(self.root, name)

    def has_file(self, name: str) -> bool:
        """Return whether the directory contains a file with this name."""
        return os.path.exists(self.path(name))

    @property
    def is_managed(self) -> bool:
        """Whether this program created the trusted CAs."""
        return is_managed(self.path(CA_FILE))

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the directory against other writers, and complete any interrupted write."""
        descriptor = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                reason = f"another command is changing the certificates in {self.root}; retry when it has finished"
                raise StartRefused(reason=reason) from None
            self._recover()
            yield
        finally:
            os.close(descriptor)

    def _recover(self) -> None:
        for name in KEY_PAIR_NAMES:
            key, staged = self._key(f"{name}.key"), self.certificate(f"{name}.crt.tmp")
            if key is not None and staged is not None and staged.public_key() == key.public_key():
                self._rename(f"{name}.crt.tmp", f"{name}.crt")
        if self.is_managed and len(self.trusted_cas()) == 1 and self.has_file(CA_KEY_FILES[1]):
            key = self._key(CA_KEY_FILES[1])
            if key is not None and key.public_key() == self.trusted_cas()[0].public_key():
                self._rename(CA_KEY_FILES[1], CA_KEY_FILES[0])

    # --- CAs ----------------------------------------------------------------------------------
    def trusted_cas(self) -> list[x509.Certificate]:
        """Return the trusted CAs, the oldest first. Raises StartRefused."""
        try:
            with open(self.path(CA_FILE), "rb") as file:
                return x509.load_pem_x509_certificates(file.read())
        except (OSError, ValueError) as error:
            cause = error.strerror if isinstance(error, OSError) else "it contains no valid PEM certificate"
            raise StartRefused(reason=f"cannot read {self.path(CA_FILE)}: {cause}") from None

    def current_issuer(self) -> x509.Certificate:
        """Return the trusted CA that signed the peer certificate, or else the oldest."""
        return next((ca for ca in self.trusted_cas() if self.is_issued_by(PEER_PAIR, ca)), self.trusted_cas()[0])

    def ca_key(self, ca: x509.Certificate) -> PrivateKey | None:
        """Return the private key of a CA, or None if it is missing or unreadable."""
        keys = filter(None, map(self._key, CA_KEY_FILES))
        return next((key for key in keys if key.public_key() == ca.public_key()), None)

    def load_ca(self, certificate: x509.Certificate) -> CertificateAuthority:
        """Return a CA with its key; raise StartRefused if the key is not here."""
        key = self.ca_key(certificate)
        if key is None:
            path = self.path(CA_KEY_FILES[self.trusted_cas()[1:] == [certificate]])
            raise StartRefused(reason=f"{path} is missing, unreadable, or not the key of {self.path(CA_FILE)}")
        return CertificateAuthority(certificate, key)

    def replace_trusted_cas(self, cas: Sequence[x509.Certificate], keys: Sequence[PrivateKey]) -> None:
        """Trust exactly ``cas``.

        ``keys`` are their private keys in the same order, or empty on a witness.
        """
        files = {name: key_pem(key) for name, key in zip(CA_KEY_FILES, keys, strict=False)}
        self._write({**files, CA_FILE: to_pem(*cas)})
        self.remove(*CA_KEY_FILES[len(keys) :])

    def add_ca(self, ca: x509.Certificate, key: PrivateKey | None) -> None:
        """Trust ``ca`` in addition to the oldest CA, and store its key if one is given."""
        files = {} if key is None else {CA_KEY_FILES[1]: key_pem(key)}
        self._write({**files, CA_FILE: to_pem(self.trusted_cas()[0], ca)})

    def drop_new_ca(self) -> None:
        """Stop trusting the CA that `add_ca` added, and delete its key."""
        self._write({CA_FILE: to_pem(self.trusted_cas()[0])})
        self.remove(CA_KEY_FILES[1])

    def drop_old_ca(self) -> None:
        """Trust only the newest CA, and delete the key of the other."""
        self._write({CA_FILE: to_pem(self.trusted_cas()[-1])})
        self._recover()

    # --- pairs --------------------------------------------------------------------------------
    def certificate(self, file_name: str) -> x509.Certificate | None:
        """Return the certificate in a file, or None if it is missing or damaged."""
        try:
            with open(self.path(file_name), "rb") as file:
                return x509.load_pem_x509_certificate(file.read())
        except (OSError, ValueError):
            return None

    def is_issued_by(self, name: str, ca: x509.Certificate) -> bool:
        """Return whether ``ca`` signed the certificate of the key pair ``name``."""
        certificate = self.certificate(f"{name}.crt")
        return certificate is not None and is_signed_by(certificate, ca)

    def certificate_hosts(self, name: str) -> tuple[str, ...]:
        """Return the host names and addresses in a key pair's certificate; empty if it has none."""
        certificate = self.certificate(f"{name}.crt")
        for extension in () if certificate is None else certificate.extensions:
            if isinstance(extension.value, x509.SubjectAlternativeName):
                return tuple(str(host.value) for host in extension.value)
        return ()

    def with_host(self, certificate: bytes, host: str) -> bytes:
        """Return a copy of a PEM certificate that is also valid for ``host``.

        Raises StartRefused unless the key of its CA is here.
        """
        original = x509.load_pem_x509_certificate(certificate)
        for ca in self.trusted_cas():
            if is_signed_by(original, ca):
                return to_pem(self.load_ca(ca).add_host(original, host))
        raise StartRefused(reason=f"the certificate was not signed by {self.path(CA_FILE)}")

    def renew_outdated_key_pairs(
        self, profiles: Mapping[str, CertificateProfile], ca: x509.Certificate, sign: CertificateSigner
    ) -> list[str]:
        """Replace the outdated key pairs, and return their names.

        A pair is outdated if ``ca`` did not sign its certificate, if the certificate lacks a
        required host, or if it expires within a year. Every new certificate has a new key.
        """
        renewed = self.outdated_key_pairs(profiles, ca)
        for name in renewed:
            key = signing.new_key()
            previous = self.certificate(f"{name}.crt")
            profile = replace(profiles[name], min_end=previous.not_valid_after_utc) if previous else profiles[name]
            certificate = sign(profile, key.public_key())
            self._write({f"{name}.key": key_pem(key), f"{name}.crt": to_pem(certificate)})
        return [name for name in KEY_PAIR_NAMES if name in renewed]

    def outdated_key_pairs(self, profiles: Mapping[str, CertificateProfile], ca: x509.Certificate) -> list[str]:
        """Return the names of the key pairs that ``renew_outdated_key_pairs`` would replace."""
        return [name for name in profiles if not self._is_current(name, profiles[name], ca)]

    def _is_current(self, name: str, profile: CertificateProfile, ca: x509.Certificate) -> bool:
        certificate, key = self.certificate(f"{name}.crt"), self._key(f"{name}.key")
        if certificate is None or key is None or key.public_key() != certificate.public_key():
            return False
        wanted, present = {*subject_alt_names(profile.hosts)}, {*subject_alt_names(self.certificate_hosts(name))}
        return (
            is_signed_by(certificate, ca)
            and wanted <= present
            and (present - wanted).isdisjoint(subject_alt_names(self._retired_hosts))
            and datetime.now(UTC) + RENEW_BEFORE_EXPIRY < certificate.not_valid_after_utc
        )

    # --- files --------------------------------------------------------------------------------
    def remove(self, *names: str) -> None:
        """Delete files if they exist."""
        for name in names:
            with suppress(FileNotFoundError):
                os.unlink(self.path(name))
        OsDisk().sync_dir(self.root)

    def _rename(self, name: str, new_name: str) -> None:
        os.rename(self.path(name), self.path(new_name))
        OsDisk().sync_dir(self.root)

    def _key(self, name: str) -> PrivateKey | None:
        try:
            with open(self.path(name), "rb") as file:
                key = serialization.load_pem_private_key(file.read(), None)
        except (OSError, ValueError, TypeError, UnsupportedAlgorithm):
            return None
        return key if isinstance(key, PrivateKey) else None

    def _write(self, contents: Mapping[str, bytes]) -> None:
        replace_files({self.path(name): data for name, data in contents.items()}, self._set_access)

    def _set_access(self, path: str, descriptor: int) -> None:
        name = os.path.basename(path)
        if os.path.exists(path):
            before = os.stat(path)
            owner, mode = (before.st_uid, before.st_gid), S_IMODE(before.st_mode)
        else:
            is_for_server = name != CA_FILE and not name.startswith(CLIENT_PAIR)
            owner = (self._server_uid() if is_for_server else -1, -1)
            mode = 0o644 if name == CA_FILE else 0o600
        if os.geteuid() == 0:
            os.fchown(descriptor, *owner)
        os.fchmod(descriptor, mode)

    def _server_uid(self) -> int:
        if self._owner_uid is not None:
            return self._owner_uid
        return os.stat(self.path(f"{PEER_PAIR}.key")).st_uid if self.has_file(f"{PEER_PAIR}.key") else -1
