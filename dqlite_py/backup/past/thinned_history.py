"""The omission of status updates and renewals, which make up most of a history, and which no restore uses."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from dqlite_py.backup.past.merged_history import Version

Signature = Callable[[Version], object]  # equal for versions that differ only by routine; None if a version must stay
_MAX_RUNS: Final = 50_000
_MAX_HELD_BYTES: Final = 32 << 20


class Thinner:
    """Of consecutive versions with one signature, keeps the first, which dates it, and the last, which returns."""

    def __init__(self, signature: Signature | None) -> None:
        self._signature = signature
        self._runs: OrderedDict[bytes, tuple[object, Version | None]] = OrderedDict()  # the least recent first
        self._held_bytes = 0

    def thin(self, versions: Iterable[Version]) -> Iterator[Version]:
        """Yield the versions to keep. They must continue the earlier ones; ``drain`` yields the rest."""
        if self._signature is None:
            yield from versions
            return
        for one in versions:
            (declared, last), signature = self._take(one.key), self._signature(one)
            if signature and signature == declared:
                self._runs[one.key] = signature, one
                self._held_bytes += len(one.value)
            else:
                yield from filter(None, (last, one))
                if signature:
                    self._runs[one.key] = signature, None
            while len(self._runs) > _MAX_RUNS or self._held_bytes > _MAX_HELD_BYTES:
                yield from filter(None, self._take(next(iter(self._runs)))[1:])

    def drain(self) -> list[Version]:
        """End all runs, and return their last versions."""
        return [last for _, last in map(self._take, list(self._runs)) if last]

    def _take(self, key: bytes) -> tuple[object, Version | None]:
        declared, last = self._runs.pop(key, (None, None))
        self._held_bytes -= len(last.value) if last else 0
        return declared, last
