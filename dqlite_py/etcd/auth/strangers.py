"""Strangers: clients on other machines that have no verified certificate.

A stranger needs a login, so it is refused while authentication is disabled. Only loopback counts as this
machine: the port forwarding of a rootless container makes every client appear to have the server's own address.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

from dqlite_py.etcd.auth.refusals import CredentialRequired

log = logging.getLogger(__name__)

PROBLEM: Final = "a client that is not on loopback needs a credential"
REMEDY: Final = (
    "enable authentication with --root-password-file and log in, or require certificates with --trusted-ca-file. "
    "To give everybody on the network full access, start the server with --allow-anonymous"
)
REFUSAL_LIFETIME_S: Final = 600.0
MAX_REFUSED_ADDRESSES: Final = 16
_MAX_CACHED_CLIENTS: Final = 1024
_LOCAL_CALLERS: Final = ("", "unix")  # this process, and a client of a Unix socket


class Strangers:
    """Recognizes strangers, and remembers the addresses of those that were refused. Event loop only.

    With ``allows_anonymous``, no client is a stranger. A certificate counts only with ``has_client_ca``:
    the system's public CAs, which verify it otherwise, give one to anybody.
    """

    def __init__(
        self,
        *,
        allows_anonymous: bool = False,
        has_client_ca: bool = False,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._allows_anonymous = allows_anonymous
        self._has_client_ca = has_client_ca
        self._now_s = now_s
        self._refused_at_s: dict[str, float] = {}  # by address
        # Every request asks, and the result never changes.
        self.is_stranger = lru_cache(_MAX_CACHED_CLIENTS)(self._is_stranger)

    def _is_stranger(self, address: str, certificate_name: str | None) -> bool:
        if self._allows_anonymous or (self._has_client_ca and certificate_name is not None):
            return False
        try:
            return not ip_address(address).is_loopback
        except ValueError:
            return address not in _LOCAL_CALLERS

    def refusal(self, address: str) -> CredentialRequired:
        """Return the error for a stranger. Its address is logged at most once in ``REFUSAL_LIFETIME_S``."""
        recent = self.recently_refused()
        if address not in recent and len(recent) < MAX_REFUSED_ADDRESSES:
            self._refused_at_s = {one: self._refused_at_s[one] for one in recent} | {address: self._now_s()}
            log.warning("refused a client without a credential", extra={"client": address, "remedy": REMEDY})
        return CredentialRequired()

    def recently_refused(self) -> list[str]:
        """Return the addresses that were logged within ``REFUSAL_LIFETIME_S``, oldest first."""
        oldest_s = self._now_s() - REFUSAL_LIFETIME_S
        return [address for address, at_s in self._refused_at_s.items() if at_s > oldest_s]
