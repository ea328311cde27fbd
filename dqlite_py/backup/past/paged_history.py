"""Paged reads of keys and their history, from a cluster or from a backup."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace

from dqlite_py.errors import StartRefused
from dqlite_py.lib.key_range import prefix_end
from dqlite_py.pb.kv_pb2 import KeyValue
from dqlite_py.pb.restore_pb2 import ReadHistoryRequest, ReadHistoryResponse


class RestoreRefused(StartRefused):
    """A restore of keys cannot begin or continue."""


@dataclass(frozen=True, slots=True)
class Keyspace:
    """The keys at one revision. Reads raise RestoreRefused if that revision is not available."""

    read_page: Callable[[ReadHistoryRequest], ReadHistoryResponse]
    name: str  # for messages
    revision: int = 0  # 0: each read sees the newest state

    def at(self, revision: int) -> Keyspace:
        """Return the same keyspace at another revision."""
        return replace(self, revision=revision)

    def status(self) -> ReadHistoryResponse:
        """Return a page for the sake of its revisions and limits."""
        return self._read(ReadHistoryRequest(revision=self.revision))

    def get(self, key: bytes) -> KeyValue | None:
        """Return a key, or None if it does not exist."""
        return next(self._versions(ReadHistoryRequest(key=key)), None)

    def get_adjacent(self, keys: Iterable[bytes]) -> dict[bytes, KeyValue]:
        """Return those of ``keys`` that exist, with one scan from the lowest to the highest."""
        wanted = set(keys)
        request = ReadHistoryRequest(key=min(wanted), range_end=max(wanted) + b"\0")
        return {one.key: one for one in self._versions(request) if one.key in wanted}

    def scan(self, prefix: bytes, substring: bytes = b"", *, all_versions: bool = False) -> Iterator[KeyValue]:
        """Yield the keys that start with ``prefix`` and contain ``substring``, by key and revision."""
        end = prefix_end(prefix)
        return self._versions(
            ReadHistoryRequest(key=prefix, range_end=end, substring=substring, all_versions=all_versions)
        )

    def newest(self, prefix: bytes) -> KeyValue | None:
        """Return the existing key with this prefix that was written last, if there is any."""
        candidates = self._versions(ReadHistoryRequest(key=prefix, range_end=prefix_end(prefix), newest_only=True))
        return max(candidates, key=lambda one: one.mod_revision, default=None)

    def _versions(self, request: ReadHistoryRequest) -> Iterator[KeyValue]:
        request.revision = self.revision
        while True:
            page = self._read(request)
            for version in page.versions:
                copy = KeyValue()  # a part of a message would keep the whole page in memory
                copy.CopyFrom(version)
                yield copy
            if not page.next_key:
                return
            request.key, request.position = page.next_key, page.next_position

    def _read(self, request: ReadHistoryRequest) -> ReadHistoryResponse:
        page = self.read_page(request)
        if self.revision and not page.compact_revision <= self.revision <= page.current_revision:
            raise RestoreRefused(
                reason=f"revision {self.revision} is not in {self.name}, which has revisions "
                f"{max(page.compact_revision, 1)} to {page.current_revision}. Run `dqlite-py snapshot list` to "
                "find another source"
            )
        return page
