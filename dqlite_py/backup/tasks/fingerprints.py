"""A member's record of what its backup files contained, for files that it cannot verify by themselves.

The digest of an encrypted segment is inside the ciphertext, and verifying an object in a bucket takes a download.
"""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Iterable
from hashlib import md5
from pathlib import Path
from typing import Final, Literal

from dqlite_py.lib.system.disk import atomic_write

FINGERPRINTS_SUFFIX: Final = ".fingerprints"  # of the file in the data directory
_LINE: Final = re.compile(rb"^([0-9a-f]{16}) ([0-9a-f]{16})$", re.MULTILINE)
_RECENT_ENTRIES: Final = 64  # are always kept, because their files may be newer than a listing

Kind = Literal["content", "etag"]

log = logging.getLogger(__name__)


def content_digest(chunks: Iterable[bytes]) -> str:
    """Return the MD5 of a file, which most services also use as the ETag of a small object."""
    digest = md5(usedforsecurity=False)
    for chunk in chunks:
        digest.update(chunk)
    return digest.hexdigest()


class Fingerprints:
    """The digests and ETags of the files in one destination. Methods block, and are thread-safe.

    The record is a hint that outlasts a restart. If it is lost, the files are trusted as they are then.
    """

    def __init__(self, location: str, record: Path) -> None:
        self._location, self._record = location, record
        self._lock = threading.Lock()
        self._entries: dict[bytes, bytes] | None = None  # loaded on first use
        self._has_warned = False

    def matches(self, name: str, kind: Kind, value: str) -> bool | None:
        """Return whether ``value`` was recorded for a file, or None if nothing was."""
        with self._lock:
            recorded = self._loaded().get(self._key(name, kind))
        return None if recorded is None else recorded == _shortened(value)

    def record(self, name: str, kind: Kind, value: str) -> None:
        """Remember the value of an intact file."""
        key, short = self._key(name, kind), _shortened(value)
        with self._lock:
            self._loaded()[key] = short
            try:
                with self._record.open("ab") as file:
                    file.write(b"\n%s %s" % (key, short))  # the newline ends a line that a crash has torn
            except OSError as error:
                self._warn(error)

    def retain(self, names: Iterable[str]) -> None:
        """Forget the files other than ``names``, once they take half of the record."""
        listed = {self._key(name, kind) for name in names for kind in ("content", "etag")}
        with self._lock:
            entries = self._loaded()
            wanted = listed.union(list(entries)[-_RECENT_ENTRIES:])
            kept = {key: value for key, value in entries.items() if key in wanted}
            if 2 * len(kept) >= len(entries):
                return
            self._entries = kept
            try:
                with atomic_write(str(self._record), f"{self._record}.new") as file:
                    file.writelines(b"\n%s %s" % entry for entry in kept.items())
            except OSError as error:
                self._warn(error)

    def _key(self, name: str, kind: str) -> bytes:
        return _shortened(f"{kind} {self._location}/{name}")

    def _loaded(self) -> dict[bytes, bytes]:
        if self._entries is None:
            self._entries = {}
            try:
                self._entries.update(_LINE.findall(self._record.read_bytes()))
            except FileNotFoundError:
                return self._entries
            except OSError as error:
                self._warn(error)
        return self._entries

    def _warn(self, error: OSError) -> None:
        """A full data disk must not prevent backups, so the record then stays in memory."""
        if not self._has_warned:
            self._has_warned = True
            fields = {"path": str(self._record), "reason": error.strerror}
            log.warning("cannot use the record of the backups' checksums", extra=fields)


def _shortened(text: str) -> bytes:
    return content_digest([text.encode(errors="backslashreplace")])[:16].encode()
