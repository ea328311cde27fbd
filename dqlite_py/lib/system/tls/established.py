"""Closes established TLS connections when their CA is removed from the trusted file."""

from __future__ import annotations

import asyncio
import logging
import ssl
from typing import Any, Final
from weakref import WeakKeyDictionary

from dqlite_py.lib.system.tls import der, pem

log = logging.getLogger(__name__)

_DER: Final = 2  # _ssl.ENCODING_DER
_SUBJECT: Final = 4  # position in a certificate's signed fields, not counting the version

TrustAnchor = tuple[bytes, bytes]
"""A CA's subject and public key. A renewed certificate of the same CA has the same anchor."""


def ca_subject_and_public_key(certificate: bytes) -> TrustAnchor:
    """Return the subject and public key of a DER certificate, which identify a CA across renewals.

    Raises ValueError if the certificate is malformed.
    """
    signed = der.sequence_elements(der.sequence_elements(certificate)[0].encoded)
    fields = [field.encoded for field in signed if field.tag != der.VERSION]
    subject, key = fields[_SUBJECT : _SUBJECT + 2]
    return subject, key


def read_trust_anchors(path: str) -> frozenset[TrustAnchor]:
    """Return the (subject, public key) pair of each CA certificate in a file.

    Raises ValueError if the file has no certificate.
    """
    return frozenset(
        ca_subject_and_public_key(block.der) for block in pem.strip_trust_settings(pem.read_certificates(path))
    )


class EstablishedConnections:
    """Tracks the open connections of one TLS context, to close those whose CA stops being trusted.

    Entries are keyed weakly by the connection's asyncio protocol, so they disappear with the
    connection. Use it only on the event loop.
    """

    def __init__(self) -> None:
        self._trusted: frozenset[TrustAnchor] = frozenset()
        self._transports: WeakKeyDictionary[object, asyncio.Transport] = WeakKeyDictionary()

    def add(self, protocol: object, transport: asyncio.Transport, tls: ssl.SSLObject) -> None:
        """Track a new TLS connection, or close it if its CA was distrusted during the handshake."""
        context: Any = tls.context
        if context.anchors <= self._trusted or self._is_trusted(tls):
            self._transports[protocol] = transport
        else:
            transport.abort()

    def set_trust_anchors(self, anchors: frozenset[TrustAnchor]) -> None:
        """Set the trusted CAs, and close the connections whose chain contains none of them."""
        removed, self._trusted = self._trusted - anchors, anchors
        if not removed:
            return
        untrusted = [
            transport
            for transport in list(self._transports.values())
            if not transport.is_closing() and not self._is_trusted(transport.get_extra_info("ssl_object"))
        ]
        for transport in untrusted:
            transport.abort()
        if untrusted:
            log.info("closed connections whose CA is no longer trusted", extra={"count": len(untrusted)})

    def _is_trusted(self, tls: Any) -> bool:
        chain = tls._sslobj.get_verified_chain() or ()  # noqa: SLF001 - public since Python 3.13
        return any(ca_subject_and_public_key(link.public_bytes(_DER)) in self._trusted for link in chain)
