"""A minimal DER reader for X.509 certificates and revocation lists (RFC 5280, X.690).

It reads only names, times and serial numbers; OpenSSL decides what is trusted. Python's ssl module
exposes these fields only for verified certificates, and importing cryptography costs 9 MB of
memory.
"""

from __future__ import annotations

from calendar import timegm
from collections.abc import Iterator
from dataclasses import dataclass
from time import strptime
from typing import NamedTuple

INTEGER, BIT_STRING, OCTET_STRING, OID = 0x02, 0x03, 0x04, 0x06
SEQUENCE, SET = 0x30, 0x31
UTC_TIME, GENERALIZED_TIME = 0x17, 0x18
VERSION, EXTENSIONS = 0xA0, 0xA3  # context-specific tags in a certificate

_COMMON_NAME = bytes.fromhex("550403")
_ALTERNATIVE_NAMES = bytes.fromhex("551d11")
_ENCODINGS = {0x14: "latin-1", 0x1C: "utf-32-be", 0x1E: "utf-16-be"}  # others are UTF-8 or ASCII


class DerElement(NamedTuple):
    """One DER element: its tag, its content, and its complete encoding."""

    tag: int
    content: bytes
    encoded: bytes


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """The fields of a certificate. ``name`` is for display: normally the common name."""

    name: str
    subject: bytes
    issuer: bytes
    not_before_s: int  # this and the next are Unix times
    not_after_s: int
    has_alternative_names: bool


@dataclass(frozen=True, slots=True)
class RevocationList:
    """The serial numbers of the certificates that a CA has revoked."""

    issuer: str
    serials: frozenset[int]
    next_update_s: int | None  # Unix time; None if the list has no such field


def iter_elements(data: bytes) -> Iterator[DerElement]:
    """Yield the consecutive DER elements in ``data``; raise ValueError if it is malformed."""
    at = 0
    while at < len(data):
        start, end = _extent(data, at)
        yield DerElement(data[at], data[start:end], data[at:end])
        at = end


def _extent(data: bytes, at: int) -> tuple[int, int]:
    """Return the start and end offsets of the content of the DER element at offset ``at``."""
    if at + 2 > len(data):
        raise ValueError("the DER data is truncated")
    length, start = data[at + 1], at + 2
    if length & 0x80:
        width = length & 0x7F
        if not 1 <= width <= 4:
            raise ValueError("a DER element has an invalid length")
        length, start = int.from_bytes(data[start : start + width], "big"), start + width
    if start + length > len(data):
        raise ValueError("the DER data is truncated")
    return start, start + length


def first_element(data: bytes) -> DerElement:
    """Return the first DER element in ``data``; raise ValueError if there is none."""
    for element in iter_elements(data):
        return element
    raise ValueError("a DER element is empty")


def sequence_elements(data: bytes) -> list[DerElement]:
    """Return the elements of the SEQUENCE at the start of ``data``; raise ValueError otherwise."""
    sequence = first_element(data)
    if sequence.tag != SEQUENCE:
        raise ValueError("the DER data is not a sequence")
    return list(iter_elements(sequence.content))


def _signed(der: bytes) -> list[DerElement]:
    """Return the fields of the signed ("TBS") part of a certificate or revocation list."""
    return sequence_elements(first_element(first_element(der).content).encoded)


def read_certificate(der: bytes) -> CertificateInfo:
    """Parse a DER certificate; raise ValueError if it is malformed."""
    fields = _signed(der)
    if fields and fields[0].tag == VERSION:
        del fields[0]
    if len(fields) < 6:
        raise ValueError("the data is not an X.509 certificate")
    _serial, _algorithm, issuer, validity, subject, _key, *more = fields
    begin, end = iter_elements(validity.content)
    return CertificateInfo(
        name=_name(subject),
        subject=subject.encoded,
        issuer=issuer.encoded,
        not_before_s=_unix_s(begin),
        not_after_s=_unix_s(end),
        has_alternative_names=any(_has_alternative_names(one) for one in more),
    )


def read_revocation_list(der: bytes) -> RevocationList:
    """Parse a DER revocation list; raise ValueError if it is malformed."""
    fields = _signed(der)
    if fields and fields[0].tag == INTEGER:  # the version
        del fields[0]
    if len(fields) < 3 or fields[2].tag not in (UTC_TIME, GENERALIZED_TIME):
        raise ValueError("the data is not a revocation list")
    _algorithm, issuer, _this_update, *more = fields
    next_update_s = None
    if more and more[0].tag in (UTC_TIME, GENERALIZED_TIME):
        next_update_s = _unix_s(more.pop(0))
    revoked = more[0].content if more and more[0].tag == SEQUENCE else b""
    return RevocationList(_name(issuer), frozenset(_serials(revoked)), next_update_s)


def _serials(revoked: bytes) -> Iterator[int]:
    """Yield the serial numbers in the DER-encoded entries of a certificate revocation list.

    Only offsets are computed for the other fields, because a list may have hundreds of thousands of
    entries.
    """
    at = 0
    while at < len(revoked):
        entry, end = _extent(revoked, at)
        start, stop = _extent(revoked, entry)
        yield int.from_bytes(revoked[start:stop], "big", signed=True)
        at = end


def serial_number(der: bytes) -> int:
    """Return the serial number of a DER certificate; raise ValueError if it is malformed."""
    for field in _signed(der):
        if field.tag == INTEGER:
            return int.from_bytes(field.content, "big", signed=True)
    raise ValueError("the data is not an X.509 certificate")


def _name(name: DerElement) -> str:
    """Return a display name for an X.509 subject or issuer.

    That is its last common name (as in Go's library), or its last attribute of any kind if it has
    no common name.
    """
    names = {}
    for relative in iter_elements(name.content):
        for attribute in iter_elements(relative.content):
            kind, value = iter_elements(attribute.content)
            encoding = _ENCODINGS.get(value.tag, "utf-8")
            names[kind.content == _COMMON_NAME] = value.content.decode(encoding, "replace")
    return names.get(True) or names.get(False) or "(no name)"


def _unix_s(time: DerElement) -> int:
    text = time.content.decode("ascii", "replace")
    if time.tag == UTC_TIME:  # RFC 5280 4.1.2.5.1: two digits of the year, 1950 to 2049
        text = ("19" if text[:2] >= "50" else "20") + text
    return timegm(strptime(text, "%Y%m%d%H%M%SZ"))


def _has_alternative_names(field: DerElement) -> bool:
    if field.tag != EXTENSIONS:
        return False
    return any(
        first_element(extension.content).content == _ALTERNATIVE_NAMES for extension in sequence_elements(field.content)
    )
