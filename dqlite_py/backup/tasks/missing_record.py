"""A member's record of the backup files that it has found missing, so that a restart does not end the finding."""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Final

from dqlite_py.lib.system.disk import atomic_write

MISSING_SUFFIX: Final = ".missing"  # of the file in the data directory

log = logging.getLogger(__name__)


class MissingRecord:
    """The last log index of each missing file of one destination, by name. Methods block; not thread-safe.

    The record is a hint. If it cannot be used, the server logs a warning, and a restart forgets the files.
    """

    def __init__(self, location: str, path: Path) -> None:
        self._location, self._path = location, path
        self._stored: dict[str, int] = {}

    def load(self, cluster_id: int) -> dict[str, int]:
        """Return the files that were stored for this cluster and destination."""
        try:
            files = dict(json.loads(self._path.read_bytes())).get(self._key(cluster_id), {})
            self._stored = {name: int(index) for name, index in dict(files).items()}
        except FileNotFoundError:
            self._stored = {}
        except (OSError, ValueError, TypeError) as error:
            self._warn(error)
        return self._stored

    def store(self, cluster_id: int, files: dict[str, int]) -> None:
        """Replace the record if ``files`` differs from it, so a healthy destination causes no write."""
        if files == self._stored:
            return
        self._stored = files
        try:
            with atomic_write(str(self._path), f"{self._path}.new") as file:
                file.write(json.dumps({self._key(cluster_id): files}).encode())
        except OSError as error:
            self._warn(error)

    def _key(self, cluster_id: int) -> str:
        return f"{cluster_id:x} {self._location}"

    def _warn(self, error: Exception) -> None:
        log.warning("cannot use the record of missing backups", extra={"path": str(self._path), "reason": str(error)})
