"""The cluster's keys as a plan has seen them."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from functools import cached_property
from itertools import groupby

from dqlite_py.admin.undo.kubernetes.encryption import Keyring
from dqlite_py.etcd.kubernetes import StoredObject
from dqlite_py.pb.kv_pb2 import KeyValue


class ObservedKeys:
    """Reads each key once. Commits are conditional on the revisions that were read."""

    def __init__(self, keyring: Keyring) -> None:
        self.keyring = keyring
        self._keys: dict[bytes, KeyValue | None] = {}
        self._written: dict[bytes, int] = {}

    @cached_property
    def now_s(self) -> float:
        """The time that controllers will compare with. This machine's clock may be wrong, so it is only a fallback."""
        return self.keyring.keyspace.status().cluster_unix_s or time.time()

    def prefetch(self, keys: Iterable[bytes]) -> None:
        """Read keys with one scan for each kind and namespace."""
        for _, group in groupby(sorted(set(keys) - self._keys.keys()), lambda key: key.rpartition(b"/")[0]):
            adjacent = dict.fromkeys(group)
            self._keys |= adjacent | self.keyring.keyspace.get_adjacent(adjacent)

    def get(self, key: bytes) -> KeyValue | None:
        """Return a key, or None if it does not exist."""
        if key not in self._keys:
            self._keys[key] = self.keyring.keyspace.get(key)
        return self._keys[key]

    def parse(self, key: bytes) -> StoredObject | None:
        """Return an object, or None if it does not exist or cannot be decoded."""
        stored = self.get(key)
        return self.keyring.parse(stored.value) if stored else None

    def revision(self, key: bytes) -> int:
        """Return the revision of a key's last change, or 0 if it does not exist."""
        stored = self.get(key)
        return self._written.get(key, stored.mod_revision if stored else 0)

    def record_writes(self, revisions: Mapping[bytes, int]) -> None:
        """Note the revisions of the plan's own writes, which its later commits expect."""
        self._written.update(revisions)
