"""Positions in a virtual WAL, and pins that keep the pages at a position available."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple
from weakref import ref


class WalPosition(NamedTuple):
    """A position in the virtual WAL: generation, frame count, and database size in pages.

    ``max_frame`` counts all frames of that generation, including those that the WAL has since
    dropped. ``page_count`` is 0 if the database header does not record it, so that the file size
    determines it.
    """

    generation: int
    max_frame: int
    page_count: int


class WalPin:
    """A committed WAL position whose page images are retained while this object is referenced."""

    __slots__ = ("__weakref__", "position")

    def __init__(self, position: WalPosition) -> None:
        self.position = position


class WalPins:
    """The pins on one database's WAL.

    Code that frees pages must read the committed position first, and check the pins afterwards.
    """

    def __init__(self) -> None:
        self._pins: tuple[ref[WalPin], ...] = ()

    def latest_pinned(self) -> WalPosition | None:
        """Return the latest pinned position; only later frames may be pruned. Thread-safe."""
        positions = [hold.position for hold in [one() for one in self._pins] if hold is not None]
        return max(positions, default=None)

    def pin(self, committed: Callable[[], WalPosition]) -> WalPin:
        """Pin the current committed position. Only one thread at a time may call this."""
        new_pin = WalPin(committed())
        self._pins = (*(one for one in self._pins if one() is not None), ref(new_pin))
        new_pin.position = committed()  # read it again: only from now on are its pages protected
        return new_pin
