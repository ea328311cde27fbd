"""The usage report: the chunks of a scan, added up by prefix and by Kubernetes kind and namespace."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Final

from dqlite_py.etcd.kubernetes import parse_key
from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb.usage_pb2 import ScanUsageRequest, ScanUsageResponse
from dqlite_py.server.status.formatting import format_size

MAX_ROWS: Final = 1000  # of one table; twice as many groups are kept in memory
# A group's name ends at the first of these separators after the report's prefix and one more byte.
_LEVEL_SEPARATOR: Final = re.compile(rb"[/:]")
_WORD_SEPARATOR: Final = re.compile(rb"[-_.|]")  # only in flat keys, so that "kube-system/" stays whole


@dataclass(slots=True)
class Usage:
    """The totals of a group of keys. ``usage.proto`` defines the fields."""

    keys: int = 0
    live_bytes: int = 0
    history_versions: int = 0
    history_bytes: int = 0
    recent_writes: int = 0

    def size_bytes(self) -> int:
        """Return the size of the live data and the history together."""
        return self.live_bytes + self.history_bytes

    def add(self, other: Usage) -> None:
        """Add the totals of ``other`` to these."""
        self.keys += other.keys
        self.live_bytes += other.live_bytes
        self.history_versions += other.history_versions
        self.history_bytes += other.history_bytes
        self.recent_writes += other.recent_writes


SORT_ORDERS: Final[Mapping[str, Callable[[Usage], int]]] = {
    "size": Usage.size_bytes,
    "keys": lambda usage: usage.keys,
    "writes": lambda usage: usage.recent_writes,
}


class Ranking:
    """The largest groups of keys, in bounded memory.

    When there are too many groups, the smaller half is merged into a remainder. A merged group that
    occurs again starts from zero, so the result is then exact only if each group's keys are adjacent.
    """

    def __init__(self, order: str, *, are_groups_adjacent: bool = False) -> None:
        self._weigh = SORT_ORDERS[order]
        self._are_groups_adjacent = are_groups_adjacent
        self._groups: dict[bytes, Usage] = {}
        self._merged = Usage()
        self._cutoff = -1  # at least MAX_ROWS groups have this weight

    def add(self, name: bytes, usage: Usage) -> None:
        """Add ``usage`` to the group ``name``."""
        if name not in self._groups:
            self._make_room()
            self._groups[name] = Usage()
        self._groups[name].add(usage)

    def _make_room(self) -> None:
        groups = self._groups
        if self._are_groups_adjacent and groups and self._weigh(groups[next(reversed(groups))]) <= self._cutoff:
            self._merged.add(groups.popitem()[1])  # it is complete and too small, which saves sorting it
        elif len(groups) == 2 * MAX_ROWS:
            ranked = self._largest_first()
            self._cutoff = self._weigh(ranked[MAX_ROWS - 1][1])
            for name, _ in ranked[MAX_ROWS:]:
                self._merged.add(groups.pop(name))

    def _largest_first(self) -> list[tuple[bytes, Usage]]:
        """Return the groups that have not been merged. Equal groups are in the order of their names."""
        return sorted(self._groups.items(), key=lambda group: (-self._weigh(group[1]), group[0]))

    def as_json(self, limit: int) -> dict[str, Any]:
        """Return the ``limit`` largest groups, and the sum of all others."""
        groups, others = self._largest_first(), Usage()
        others.add(self._merged)
        for _, usage in groups[limit:]:
            others.add(usage)
        return {
            "rows": [{"name": _text(name), "name_hex": name.hex(), **asdict(usage)} for name, usage in groups[:limit]],
            "others": None if others == Usage() else asdict(others),
            "exact": self._are_groups_adjacent or self._merged == Usage(),
        }


class UsageReport:
    """Adds up one scan without performing I/O: send ``next_request`` and ``add`` its response, until it is None."""

    def __init__(self, prefix: bytes = b"", order: str = "size") -> None:
        self.next_request: ScanUsageRequest | None = ScanUsageRequest(prefix=prefix)
        self._prefix = prefix
        self._revision = self._recent_after_revision = 0
        self._is_restricted = False
        self._total = Usage()
        self._kinds, self._namespaces = Ranking(order), Ranking(order)
        self._prefixes = Ranking(order, are_groups_adjacent=True)
        # A consumer is a kind in one namespace, or a prefix outside Kubernetes. Its keys are adjacent.
        self._consumer = self._largest = (b"", Usage())
        # The current group of flat keys, such as "job-". A group such as "job-2/" can lie between its keys.
        self._flat_group: tuple[bytes, Usage] | None = None

    def add(self, chunk: ScanUsageResponse) -> None:
        """Count the response to ``next_request``."""
        self._revision, self._recent_after_revision = chunk.revision, chunk.recent_after_revision
        self._is_restricted |= chunk.is_restricted
        for row in chunk.paths:
            usage = Usage(row.keys, row.live_bytes, row.history_versions, row.history_bytes, row.recent_writes)
            self._add_path(row.path, usage)
        has_more = chunk.HasField("cursor")
        self.next_request = ScanUsageRequest(prefix=self._prefix, cursor=chunk.cursor) if has_more else None
        if not has_more:
            self._end_flat_group()

    def _add_path(self, path: bytes, usage: Usage) -> None:
        self._total.add(usage)
        level = _LEVEL_SEPARATOR.search(path, len(self._prefix) + 1)
        if not (level or b"/" in path) and (word := _WORD_SEPARATOR.search(path, len(self._prefix) + 1)):
            self._add_flat_key(path[: word.end()], usage)
            return
        consumer = path[: level.end()] if level else path
        self._prefixes.add(consumer, usage)
        # All objects of a directory have the same kind and namespace, whatever their names are.
        if key := parse_key(path + b"name" if path.endswith(b"/") else path):
            kind, namespace = key.qualified_kind.encode(), key.namespace.encode()
            self._kinds.add(kind, usage)
            self._namespaces.add(namespace, usage)
            consumer = b"%s in namespace %s" % (kind, namespace) if namespace else kind
        if consumer == self._consumer[0]:
            self._consumer[1].add(usage)
        else:
            self._consumer = (consumer, usage)
        self._note_consumer(self._consumer)

    def _add_flat_key(self, group: bytes, usage: Usage) -> None:
        if self._flat_group is None or self._flat_group[0] != group:
            self._end_flat_group()
            self._flat_group = (group, Usage())
        self._flat_group[1].add(usage)
        self._note_consumer(self._flat_group)

    def _end_flat_group(self) -> None:
        if self._flat_group is not None:
            self._prefixes.add(*self._flat_group)
            self._flat_group = None

    def _note_consumer(self, consumer: tuple[bytes, Usage]) -> None:
        if consumer[1].size_bytes() > self._largest[1].size_bytes():
            self._largest = consumer

    def describe_largest(self) -> str:
        """Return a printable sentence, without a period, that names the largest consumer. It is empty without keys."""
        name, usage = self._largest
        if not name:
            return ""
        return (
            f"The largest consumer {'that you may read ' if self._is_restricted else ''}is {printable(_text(name))}, "
            f"with {format_size(usage.live_bytes)} of live data and {format_size(usage.history_bytes)} of history"
        )

    def as_json(self, limit: int) -> dict[str, Any]:
        """Return the report with at most ``limit`` rows per table. Its names are not escaped for display."""
        return {
            "prefix": _text(self._prefix),
            "revision": self._revision,
            "recent_after_revision": self._recent_after_revision,
            "restricted": self._is_restricted,
            "total": asdict(self._total),
            "kinds": self._kinds.as_json(limit),
            "namespaces": self._namespaces.as_json(limit),
            "prefixes": self._prefixes.as_json(limit),
        }


def _text(name: bytes) -> str:
    return name.decode(errors="backslashreplace")
