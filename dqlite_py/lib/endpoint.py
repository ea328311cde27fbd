"""Network addresses written as URLs: TCP with HTTP or HTTPS, and Unix sockets."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from urllib.parse import urlsplit

from dqlite_py.errors import InvalidSetting

TCP_SCHEMES = ("http", "https")
UNIX_SCHEMES = ("unix", "unixs")
ALL_SCHEMES = TCP_SCHEMES + UNIX_SCHEMES
WILDCARD_HOSTS = ("", "0.0.0.0", "::")  # noqa: S104 - recognised, not listened on
DNS_LABEL_LIMIT_BYTES = 64  # a label must be shorter (RFC 1035)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An address parsed from a URL. ``str()`` returns the URL.

    For a Unix socket, ``host`` is empty, ``port`` is 0, and ``path`` is everything after
    ``unix://``. That path is relative to the working directory unless it begins with a slash (etcd
    behaviour).
    """

    scheme: str
    host: str
    port: int
    path: str = ""

    @classmethod
    def parse(cls, setting: str, url: str, schemes: Sequence[str] = ALL_SCHEMES) -> Endpoint:
        """Parse ``url`` into an Endpoint.

        Raises InvalidSetting if the URL is invalid. ``setting`` is the name of the flag that the
        error mentions.
        """
        scheme, separator, rest = url.partition("://")
        if separator and scheme in UNIX_SCHEMES and scheme in schemes:
            if not rest or not rest.isprintable():
                raise InvalidSetting(setting=setting, reason=f"{url!r} has no valid socket path")
            return cls(scheme, "", 0, rest)
        try:
            parts = urlsplit(url)
            port = parts.port
            if not _is_plain(parts.hostname or ""):
                # Otherwise connecting would fail later, with an error that is no OSError.
                (parts.hostname or "").encode("idna")
        except ValueError:
            raise InvalidSetting(setting=setting, reason=f"{url!r} is not a URL") from None
        known = parts.scheme in TCP_SCHEMES and parts.scheme in schemes and url.isprintable()
        if not known or parts.hostname is None or port is None:
            forms = [f"{one}://host:port" for one in TCP_SCHEMES if one in schemes]
            forms += [f"{one}://path" for one in UNIX_SCHEMES if one in schemes]
            raise InvalidSetting(setting=setting, reason=f"{url!r} is not of the form {' or '.join(forms)}")
        if parts.path not in {"", "/"} or parts.query or parts.fragment or parts.username:
            raise InvalidSetting(setting=setting, reason=f"{url!r} must not have a path, query or user name")
        return cls(parts.scheme, parts.hostname, port)

    @property
    def uses_tls(self) -> bool:
        """Whether the scheme requires TLS."""
        return self.scheme in {"https", "unixs"}

    @property
    def is_unix(self) -> bool:
        """Whether this is a Unix socket."""
        return self.scheme in UNIX_SCHEMES

    @property
    def is_loopback(self) -> bool:
        """Whether the host is a loopback address, which only this machine can reach."""
        return self.host in {"localhost", "::1"} or self.host.startswith("127.")

    @property
    def is_wildcard(self) -> bool:
        """Whether the host means all interfaces, so that other machines cannot dial it."""
        return not self.is_unix and self.host in WILDCARD_HOSTS

    @property
    def ip(self) -> str:
        """The host in its normal form if it is an IP address, and otherwise ""."""
        try:
            return str(ip_address(self.host))
        except ValueError:
            return ""

    @property
    def address(self) -> str:
        """``host:port`` with an IPv6 host in brackets, or the path of a Unix socket."""
        if self.is_unix:
            return self.path
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.address}"


def _is_plain(host: str) -> bool:
    """Return whether a host name is plain ASCII with labels of valid length.

    Such a name needs no IDNA validation, whose tables take a megabyte of memory.
    """
    return host.isascii() and all(0 < len(label) < DNS_LABEL_LIMIT_BYTES for label in host.split("."))
