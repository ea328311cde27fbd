"""The checker of the histories that ``kubernetes_load`` records."""

from __future__ import annotations

from collections import defaultdict
from itertools import zip_longest
from typing import Any, Final

from bench.failures import Violation

History = dict[str, Any]
Version = list[int]  # a mod revision and the CRC-32 of the value

MISSING: Final[Version] = [0, 0]


class HistoryChecker:
    """Checks the consecutive histories of one generator against its acknowledged writes.

    ``revision`` is that of the latest write, and ``writes`` and ``reads`` count what was checked.
    """

    def __init__(self) -> None:
        self.revision = self.writes = self.reads = 0
        self.expired_leases: set[str] = set()
        self._versions: dict[str, Version] = {}

    def check(self, history: History) -> None:
        """Raise Violation unless all events, reads and listed objects match the writes."""
        expected = self._apply_writes(history.get("writes", []))
        delivered = defaultdict(list)
        for event in history.get("events", []):
            delivered[event["watch"]].append((event["key"], event["version"], event["previous"]))
        for prefix in sorted(expected.keys() | delivered.keys()):
            for wanted, seen in zip_longest(expected[prefix], delivered[prefix]):
                if wanted != seen:
                    raise Violation(f"wrong event: the watch on {prefix} delivered {seen} instead of {wanted}")
        for read in history.get("reads", []):
            if read["version"] != read["expected"]:
                raise Violation(f"stale read: {read['key']} was {read['version']} instead of {read['expected']}")
        self.writes += len(history.get("writes", []))
        self.reads += len(history.get("reads", []))
        self.expired_leases.update(history.get("expired_leases", []))

    def check_list(self, listed: dict[str, Version]) -> None:
        """Raise Violation unless ``listed`` is exactly the latest version of every object."""
        for key in sorted(listed.keys() | self._versions.keys()):
            if listed.get(key) != self._versions.get(key):
                raise Violation(f"lost write: {key} is {listed.get(key)} instead of {self._versions.get(key)}")

    def _apply_writes(self, writes: list[dict[str, Any]]) -> dict[str, list[tuple[str, Version, Version]]]:
        """Return the events that each watch must deliver: the key, its version and its previous version."""
        events = defaultdict(list)
        for write in sorted(writes, key=lambda write: write["version"]):
            key, version = write["key"], write["version"]
            if version[0] <= self.revision:
                raise Violation(f"reused revision: {key} was written at {version[0]}, after {self.revision}")
            prefix = "/".join(key.split("/")[:3]) + "/"
            events[prefix].append((key, version, self._versions.get(key, MISSING)))
            self.revision, self._versions[key] = version[0], version
        return events
