"""Validation of a webhook's settings. No error quotes a value, because a URL may contain a secret too."""

from __future__ import annotations

import re
import ssl
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.pb import webhook_pb2 as pb
from dqlite_py.sql.webhooks.messages import SECRET_PREFIX, signing_key
from dqlite_py.sql.webhooks.refusals import InvalidWebhook
from dqlite_py.sql.webhooks.sender import tls_context

MAX_CA_BYTES: Final = 16 << 10
KEY_BYTES: Final = range(24, 65)  # as Standard Webhooks specifies
_URL_CHARACTERS: Final = re.compile(r"[!-~]{1,2048}")


def validate_settings(request: pb.SetWebhookRequest) -> None:
    """Raise InvalidWebhook unless the URL, the secret and the CA are usable."""
    if not _is_valid_url(request.url):
        raise InvalidWebhook(
            reason="the URL must have the form http[s]://HOST[:PORT][/PATH], with up to 2048 ASCII characters "
            "and without spaces, a user name or a fragment"
        )
    if request.secret and not _is_valid_secret(request.secret):
        raise InvalidWebhook(reason=f"the secret must be {SECRET_PREFIX} followed by the base64 of 24 to 64 bytes")
    if request.ca_pem:
        if urlsplit(request.url).scheme != "https":
            raise InvalidWebhook(reason="a CA needs an https URL")
        if len(request.ca_pem) > MAX_CA_BYTES or not _is_valid_ca(request.ca_pem):
            raise InvalidWebhook(reason="the CA must consist of PEM certificates, up to 16 KiB in total")


def _is_valid_url(url: str) -> bool:
    if not _URL_CHARACTERS.fullmatch(url) or "#" in url:
        return False
    try:
        parts = urlsplit(url)
        host = (parts.hostname or "").encode("idna")  # as the name lookup does
        return parts.scheme in {"http", "https"} and bool(host) and parts.port != 0 and "@" not in parts.netloc
    except ValueError:
        return False


def _is_valid_secret(secret: str) -> bool:
    try:
        return secret.startswith(SECRET_PREFIX) and len(signing_key(secret)) in KEY_BYTES
    except ValueError:
        return False


def _is_valid_ca(pem: str) -> bool:
    if not pem.isascii() or "PRIVATE KEY" in pem:  # a key must not be replicated by mistake
        return False
    try:
        tls_context(pem)
    except (ssl.SSLError, ValueError):
        return False
    return True
