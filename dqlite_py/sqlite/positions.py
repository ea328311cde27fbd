"""Positions in a virtual WAL, and pins that keep the pages at a position available."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple
from weakref import ref


class Position(NamedTuple):
    """A position in the virtual WAL: generation, frame count, and database size in pages.

    ``max_frame`` counts all frames of that generation, including those that the WAL has since
    dropped. ``page_count`` is 0 if the database header does not record it, so that the file size
    determines it.
    """

    generation: int
    max_frame: int
    page_count: int


class Hold:
    """A committed WAL position whose page images are retained while this object is referenced."""

    __slots__ = ("__weakref__", "position")

    def __init__(self, position: Position) -> None:
        self.position = position


class Holds:
    """The pins on one database's WAL.

    Code that frees pages must read the committed position first, and check the pins afterwards.
    """

    def __init__(self) -> None:
        self._all: tuple[ref[Hold], ...] = ()

    def latest(self) -> Position | None:
        """Return the latest pinned position; only later frames may be pruned. Thread-safe."""
        held = [hold.position for hold in [one() for one in self._all] if hold is not None]
        return max(held, default=None)

    def take(self, committed: Callable[[], Position]) -> Hold:
        """Pin the current committed position. Only one thread at a time may call this."""
        hold = Hold(committed())
        self._all = (*(one for one in self._all if one() is not None), ref(hold))
        hold.position = committed()  # read it again: only from now on are its pages protected
        return hold
