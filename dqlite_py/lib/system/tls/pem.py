"""A tolerant reader for files with certificates, private keys and revocation lists.

Editors add byte-order marks and change line endings, ``openssl`` writes text between the blocks,
and CAs deliver DER in files named .pem. Any file with an unambiguous meaning is accepted. Anything
else is rejected with the file name and the cause.
"""

from __future__ import annotations

import binascii
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from dqlite_py.lib.system.memory_file import memory_file
from dqlite_py.lib.system.tls import der
from dqlite_py.lib.text_files import decode_bytes

MAX_FILE_BYTES = 64 << 20  # revocation lists of public CAs reach about 10 MB

CERTIFICATE, KEY, REVOCATION_LIST = "certificate", "private key", "revocation list"
_KINDS = {
    "CERTIFICATE": CERTIFICATE,
    "X509 CERTIFICATE": CERTIFICATE,
    "TRUSTED CERTIFICATE": CERTIFICATE,  # OpenSSL's format, followed by trust settings
    "PRIVATE KEY": KEY,
    "RSA PRIVATE KEY": KEY,
    "EC PRIVATE KEY": KEY,
    "ENCRYPTED PRIVATE KEY": KEY,
    "X509 CRL": REVOCATION_LIST,
}
_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_BEGIN = b"-----BEGIN "
_BEGIN_TWICE = b"LS0tLS1CRUdJTi"  # the same in base64, as in a Kubernetes secret
_HEADERS = re.compile(rb"\s*(?:[A-Za-z-]+:[^\n]*\n)+")  # RFC 1421 headers of encrypted keys
_LINE_CHARACTERS = 64


@dataclass(frozen=True, slots=True)
class PemBlock:
    """One object of a PEM or DER file. ``label`` is the text after "BEGIN" in PEM."""

    label: str
    der: bytes
    is_encrypted: bool = False

    @property
    def kind(self) -> str:
        """The block's type: CERTIFICATE, KEY, REVOCATION_LIST, or else its label in lower case."""
        return _KINDS.get(self.label, self.label.lower())

    def to_pem(self) -> bytes:
        """Return the block as PEM, formatted as OpenSSL writes it."""
        text = binascii.b2a_base64(self.der, newline=False)
        lines = (text[at : at + _LINE_CHARACTERS] for at in range(0, len(text), _LINE_CHARACTERS))
        name = self.label.encode()
        return b"-----BEGIN %s-----\n%s\n-----END %s-----\n" % (name, b"\n".join(lines), name)


def read_file(path: str) -> bytes:
    """Return the content of a file; raise ValueError with its name and the cause if that fails."""
    try:
        with open(path, "rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from error
    if len(content) > MAX_FILE_BYTES:
        raise ValueError(f"{path} is larger than {MAX_FILE_BYTES >> 20} MiB")
    return content


def parse_blocks(content: bytes) -> list[PemBlock]:
    """Return all blocks of a PEM or DER file in order; raise ValueError if one is damaged."""
    if content[:1] == b"\x30" and _BEGIN not in content:
        return [PemBlock(_label(content), content)]
    # The text between the blocks may be in any encoding. Text copied out of JSON has escaped
    # newlines, and a backslash cannot occur in base64.
    text = decode_bytes(content, "replace").encode().replace(b"\\n", b"\n")
    parsed: list[PemBlock] = []
    for match in _BLOCK.finditer(text):
        label, body = match[1].decode("ascii"), match[2]
        headers = _HEADERS.match(body)
        encrypted = label == "ENCRYPTED PRIVATE KEY"
        if headers is not None:
            encrypted = encrypted or b"ENCRYPTED" in headers[0]
            body = body[headers.end() :]
        try:
            decoded = binascii.a2b_base64(b"".join(body.split()), strict_mode=True)
            if label in _KINDS and not encrypted:
                der.first_element(decoded)
        except ValueError as error:  # from base64 or from DER
            raise ValueError(f"PEM block {len(parsed) + 1} ({label}) is damaged") from error
        parsed.append(PemBlock(label, decoded, encrypted))
    if len(parsed) != text.count(_BEGIN):
        raise ValueError("a PEM block has no END line; the file may be truncated")
    return parsed


def _label(content: bytes) -> str:
    """Return the PEM label, such as "CERTIFICATE", that fits the content of a DER file.

    Raises ValueError if the content is not DER.
    """
    whole = der.first_element(content)
    inner = list(der.iter_elements(whole.content))
    tags = [one.tag for one in inner]
    if tags == [der.SEQUENCE, der.SEQUENCE, der.BIT_STRING]:
        fields = [one.tag for one in der.iter_elements(inner[0].content)]
        is_list = der.UTC_TIME in fields or der.GENERALIZED_TIME in fields
        return "X509 CRL" if is_list else "CERTIFICATE"
    if tags == [der.SEQUENCE, der.OCTET_STRING]:
        return "ENCRYPTED PRIVATE KEY"
    if tags[:2] == [der.INTEGER, der.OCTET_STRING]:
        return "EC PRIVATE KEY"
    if tags[:3] == [der.INTEGER, der.SEQUENCE, der.OCTET_STRING]:
        return "PRIVATE KEY"
    if tags[:3] == [der.INTEGER] * 3:
        return "RSA PRIVATE KEY"
    return "PKCS7" if tags[:1] == [der.OID] else "PKCS12"


def read_blocks(path: str, kind: str) -> list[PemBlock]:
    """Return the blocks of ``kind`` in a file.

    If there is none, raises ValueError with one line that names the file and says what it contains
    instead.
    """
    content = read_file(path)
    try:
        all_blocks = parse_blocks(content)
    except ValueError as error:
        raise ValueError(f"{path} contains no usable {kind}: {error}") from error
    chosen = [block for block in all_blocks if block.kind == kind]
    if not chosen:
        raise ValueError(f"{path} contains no {kind}: {_describe_content(content, all_blocks)}")
    return chosen


def _describe_content(content: bytes, blocks: list[PemBlock]) -> str:
    if blocks:
        kinds = " and ".join(dict.fromkeys(block.kind for block in blocks))
        hint = ""
        if kinds in ("pkcs7", "pkcs12"):
            command = "pkcs7 -print_certs" if kinds == "pkcs7" else "pkcs12 -nodes"
            hint = f"; convert it with `openssl {command} -in FILE`"
        return f"found only {kinds} data{hint}"
    if not content.strip(b"\0\r\n\t \xff\xfe\xef\xbb\xbf"):
        return "the file is empty"
    if content.lstrip().startswith(_BEGIN_TWICE):
        return "the file is base64-encoded PEM; decode it with `base64 -d`"
    return "the file is neither PEM nor DER; PEM must be saved as UTF-8"


def read_certificates(path: str) -> list[PemBlock]:
    """Return the certificates in a file; raise ValueError naming the file if it has none."""
    return read_blocks(path, CERTIFICATE)


def read_private_key(path: str) -> PemBlock:
    """Return the first private key in a file; raise ValueError if missing or encrypted."""
    key = read_blocks(path, KEY)[0]
    if key.is_encrypted:
        raise ValueError(f"{path} is encrypted; remove its passphrase with `openssl pkey -in FILE -out NEW_FILE`")
    return key


def strip_trust_settings(blocks: list[PemBlock]) -> list[PemBlock]:
    """Return the certificates without the trust settings that OpenSSL may have appended."""
    return [PemBlock("CERTIFICATE", der.first_element(block.der).encoded) for block in blocks]


def sort_leaf_first(blocks: list[PemBlock]) -> list[PemBlock]:
    """Sort a certificate chain: first the leaf, which signed none of the others, then each issuer.

    Raises ValueError if a block is not a certificate.
    """
    left = [(der.read_certificate(block.der), block) for block in blocks]
    issuers = {one.issuer for one, _ in left if one.issuer != one.subject}
    leaf = next((pair for pair in left if pair[0].subject not in issuers), left[0])
    chain = []
    following: tuple[der.CertificateInfo, PemBlock] | None = leaf
    while following is not None:
        left.remove(following)
        chain.append(following[1])
        issuer = following[0].issuer
        following = next((pair for pair in left if pair[0].subject == issuer), None)
    return chain + [block for _, block in left]


def join_blocks(blocks: list[PemBlock]) -> bytes:
    """Return the blocks as the content of one PEM file."""
    return b"".join(block.to_pem() for block in blocks)


@contextmanager
def in_memory_file_path(content: bytes) -> Iterator[str]:
    """Yield a path from which OpenSSL can read ``content`` without it being written to disk."""
    with memory_file(content) as file:
        yield f"/proc/self/fd/{file.fileno()}"


# --- detecting changed files ----------------------------------------------------------------------
FileStamps = tuple[tuple[int, ...] | None, ...]


def stat_fingerprints(paths: Iterable[str]) -> FileStamps:
    """Return a fingerprint of each file's metadata, to detect changes.

    A missing file's fingerprint is None.
    """
    stamps: list[tuple[int, ...] | None] = []
    for path in paths:
        try:
            status = os.stat(path)
        except OSError:
            stamps.append(None)
        else:
            stamps.append((status.st_mtime_ns, status.st_ctime_ns, status.st_size, status.st_ino, status.st_dev))
    return tuple(stamps)
