"""Reads the backups of a destination by their documented formats, without the product's code."""

from __future__ import annotations

import io
import json
import re
import subprocess
import zipfile
from pathlib import Path

from harness.processes import eventually
from tests.scenarios.sites.backups import AGE_HEADER
from tests.scenarios.sites.operations.rules import Backup
from tests.scenarios.sites.stores import Store

_SNAPSHOT = re.compile(r".+-\d+\.zip(?:\.age)?")
_CHANGES = re.compile(r".*\+(\d+)\+(\d+)-([0-9a-f]+)-(\d+)-(\d+)-\d+\.changes(\.z)?(?:\.age)?")


class Lister:
    """Lists destinations. It reads a file again only if the time of its last write has changed."""

    def __init__(self, identity: Path) -> None:
        self._identity = identity
        self._known: dict[tuple[Store, str, float], Backup] = {}

    def backups(self, store: Store) -> set[Backup]:
        """Return the backups that a store had at one moment."""

        def attempt() -> list[set[Backup]]:
            try:
                times = store.write_times()
                names = [name for name in times if _SNAPSHOT.fullmatch(name) or _CHANGES.fullmatch(name)]
                return [{self._backup(store, name, times[name]) for name in names}]
            except FileNotFoundError:  # retention has just deleted it
                return []

        return eventually(attempt, f"a listing of {store.label}")[0]

    def _backup(self, store: Store, name: str, written_s: float) -> Backup:
        key = (store, name, written_s)
        if key not in self._known:
            content = store.read(name)
            file = _changes(name) or self._snapshot(name, content)
            self._known[key] = file._replace(is_encrypted=content.startswith(AGE_HEADER), written_s=written_s)
        return self._known[key]

    def _snapshot(self, name: str, content: bytes) -> Backup:
        if content.startswith(AGE_HEADER):
            content = subprocess.check_output(["age", "--decrypt", "--identity", self._identity], input=content)
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            fields = json.loads(archive.read("manifest.json"))
        index, unix_s = fields["index"], fields["unix_time"]
        kind = "schedule" if name.startswith("scheduled-") else fields["trigger"] or "manual"
        return Backup(name, kind, int(fields["cluster_id"], 16), index, index, unix_s, unix_s)


def _changes(name: str) -> Backup | None:
    if not (match := _CHANGES.fullmatch(name)):
        return None
    from_ms, span_ms, timeline, first, last, is_history = match.groups()
    period = int(from_ms) / 1000, (int(from_ms) + int(span_ms)) / 1000
    return Backup(name, "history" if is_history else "changes", int(timeline, 16), int(first), int(last), *period)
