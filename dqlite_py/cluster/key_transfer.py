"""Transfer of CA keys and witness certificates inside enrollment messages.

Keys are sealed with X25519, HKDF-SHA-256 and ChaCha20-Poly1305. Both sides use a new key pair for
each transfer, and the token authenticates both public keys. A recorded transfer therefore stays
secret even if the token leaks later, and a replayed request yields nothing readable.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from dqlite_py.cluster import enrollment
from dqlite_py.cluster.certificates import CertificateDirectory
from dqlite_py.cluster.signing import CertificateProfile, PrivateKey, to_pem, witness_profile
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.lib.system.tls.self_signed import key_pem

_LABEL: Final = b"dqlite-py enrollment 1: CA keys"
_NONCE: Final = bytes(12)  # each cipher key seals one message


def _cipher(token: ClusterToken, own: X25519PrivateKey, other_hex: str) -> ChaCha20Poly1305:
    shared = own.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(other_hex)))
    return ChaCha20Poly1305(HKDF(hashes.SHA256(), 32, token.key, _LABEL).derive(shared))


def _public_hex(key: X25519PrivateKey) -> str:
    return key.public_key().public_bytes_raw().hex()


def fetch_ca_keys(url: str, token: ClusterToken, cas: Sequence[x509.Certificate]) -> list[PrivateKey]:
    """Fetch the private keys of the CAs ``cas`` from the member at ``url``.

    Raises EnrollmentFailed.
    """
    own = X25519PrivateKey.generate()
    response = enrollment.send_request(
        url, token, enrollment.CA_KEYS_REQUEST, public_key=_public_hex(own), cas=to_pem(*cas).decode()
    )
    cipher = _cipher(token, own, response["public_key"])
    texts = json.loads(cipher.decrypt(_NONCE, bytes.fromhex(response["sealed"]), None))
    keys = [serialization.load_pem_private_key(text.encode(), None) for text in texts]
    return [key for key in keys if isinstance(key, PrivateKey)]


def seal_ca_keys(path: str, token: ClusterToken, request: Mapping[str, Any]) -> dict[str, str]:
    """Return the private keys of the requested CAs, encrypted for the machine that called
    `fetch_ca_keys`.

    Raises StartRefused if a key is missing, and ValueError for a malformed request.
    """
    directory = CertificateDirectory(path)
    cas = x509.load_pem_x509_certificates(request["cas"].encode())
    keys = json.dumps([key_pem(directory.load_ca(ca).key).decode() for ca in cas]).encode()
    own = X25519PrivateKey.generate()
    sealed = _cipher(token, own, request["public_key"]).encrypt(_NONCE, keys, None)
    return {"public_key": _public_hex(own), "sealed": sealed.hex()}


def fetch_witness_certificate(
    url: str, token: ClusterToken, ca: x509.Certificate, profile: CertificateProfile, key: ec.EllipticCurvePublicKey
) -> x509.Certificate:
    """Have the member at ``url`` issue a certificate for a witness's public key ``key``.

    Raises EnrollmentFailed.
    """
    point = key.public_bytes(serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint)
    fields = {"public_key": point.hex(), "hosts": profile.hosts, "ca": to_pem(ca).decode()}
    response = enrollment.send_request(url, token, enrollment.SIGN_WITNESS_REQUEST, **fields)
    return x509.load_pem_x509_certificate(response["certificate"].encode())


def sign_witness_certificate(path: str, request: Mapping[str, Any]) -> dict[str, str]:
    """Sign a certificate for the witness that called `fetch_witness_certificate`, and return the
    response fields.

    Raises StartRefused if the CA's key is missing, and ValueError for a malformed request.
    """
    ca = CertificateDirectory(path).load_ca(x509.load_pem_x509_certificate(request["ca"].encode()))
    point = bytes.fromhex(request["public_key"])
    key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
    certificate = ca.sign(witness_profile(request["hosts"]), key)
    return {"certificate": to_pem(certificate).decode(), "serial": f"{certificate.serial_number:x}"}
