"""The proxy's files and its log. Each has a thread of its own, so that a stalled disk delays no connection."""

from __future__ import annotations

import json
import os
import ssl
import threading
from collections import deque
from contextlib import suppress
from typing import Final

from dqlite_py.lib.system.handoff import handoff_address
from dqlite_py.lib.system.tls.trust import verifying_context

REFRESH_INTERVAL_S: Final = 2.0
MAX_QUEUED_LINES: Final = 100
_STDERR: Final = 2


class Log:
    """Writes lines to standard error. If that blocks, the oldest lines are dropped."""

    def __init__(self) -> None:
        self._lines: deque[str] = deque(maxlen=MAX_QUEUED_LINES)
        self._has_lines = threading.Event()

    def write(self, line: str) -> None:
        """Queue a line. Never blocks."""
        self._lines.append(line)
        self._has_lines.set()

    def run(self) -> None:
        """Write the queued lines forever."""
        while self._has_lines.wait():
            self._has_lines.clear()
            while self._lines:
                with suppress(OSError):  # a broken log must not disconnect k3s
                    os.write(_STDERR, f"{self._lines.popleft()}\n".encode(errors="replace"))


class ProxyFiles:
    """A copy in memory of all that the proxy needs from the disk. A value outlasts errors of its file.

    The other voters' URLs are cached in a file, because the local member may be down after a reboot.
    """

    def __init__(self, data_directory: str, cache: str, certificates: str, log: Log) -> None:
        self._data_directory = data_directory
        self._cache = cache
        self._tls_files = [f"{certificates}/{name}" for name in ("ca.crt", "server.crt", "server.key")]
        self._tls_versions: list[tuple[int, int]] = []
        self._log = log
        self._errors: dict[str, str] = {}  # by action
        self._must_save = threading.Event()
        self.urls = self._saved_urls = _read_urls(cache)
        self.link_address = ""
        self.cluster_id = 0  # while the local member has no data
        self.tls: ssl.SSLContext | None = None

    def set_urls(self, urls: list[str]) -> None:
        """Replace the other voters' URLs. Never blocks."""
        if sorted(urls) != sorted(self.urls):
            self.urls = urls
            self._must_save.set()
            self._log.write(f"the other members are now: {', '.join(urls) or 'none'}")

    def run(self) -> None:
        """Follow the files forever. A restore replaces the data directory, and a rotation the certificates."""
        while True:
            self._must_save.wait(REFRESH_INTERVAL_S)
            self._must_save.clear()
            self.refresh()

    def refresh(self) -> None:
        """Read the files, and save the URLs if they have changed. Blocks. Each new error is logged once."""
        for action, apply in (
            ("read the data directory", self._read_identity),
            ("load the certificates for checking other members", self._load_certificates),
            ("save the member list", self._save_urls),
        ):
            try:
                apply()
                self._errors.pop(action, None)
            except (OSError, ValueError, LookupError, TypeError) as error:
                if self._errors.get(action) != str(error):
                    self._log.write(f"cannot {action}: {error}")
                self._errors[action] = str(error)

    def _read_identity(self) -> None:
        try:
            self.link_address = handoff_address(self._data_directory)
            with open(f"{self._data_directory}/identity.json", "rb") as file:
                self.cluster_id = int(json.load(file)["cluster_id"], 16)
        except FileNotFoundError:
            self.cluster_id = 0

    def _load_certificates(self) -> None:
        versions = [(status.st_ino, status.st_mtime_ns) for status in map(os.stat, self._tls_files)]
        if versions != self._tls_versions:
            authority, certificate, key = self._tls_files
            with open(authority, "rb") as file:
                # The installer's CA certifies only members as servers.
                context = verifying_context(ca_pem=file.read().decode("ascii", "ignore"), check_hostname=False)
            context.load_cert_chain(certificate, key)
            self.tls, self._tls_versions = context, versions

    def _save_urls(self) -> None:
        if (urls := self.urls) != self._saved_urls:
            with open(f"{self._cache}.new", "w") as file:
                json.dump(urls, file)
                file.flush()
                os.fsync(file)
            os.replace(file.name, self._cache)
            self._saved_urls = urls


def _read_urls(cache: str) -> list[str]:
    try:
        with open(cache, "rb") as file:
            return list(map(str, json.load(file)))
    except (OSError, TypeError, ValueError):  # the next report replaces a missing or damaged file
        return []
