"""Positions in the in-memory WAL, and pins that keep a position's pages from being freed."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple
from weakref import ref


class WalPosition(NamedTuple):
    """A position in the in-memory WAL, with the size of the database at that point.

    ``generation`` increases whenever the WAL is emptied and restarted. ``max_frame`` counts all
    frames since that restart, including checkpointed frames that were dropped. ``page_count`` is
    the database size in pages, or 0 if the size of the file determines it.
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
    """Tracks the positions (pins) in one database's WAL whose page images must not be freed.

    A pin is always taken at the committed position, possibly on another thread. To avoid missing a
    new pin, code that frees pages must read the committed position first and check the pins
    afterwards.
    """

    def __init__(self) -> None:
        self._pins: tuple[ref[WalPin], ...] = ()

    def latest_pinned(self) -> WalPosition | None:
        """Return the latest WAL position whose pages must be retained, or None. Thread-safe.

        Only frames after that position may be freed.
        """
        positions = [hold.position for hold in [one() for one in self._pins] if hold is not None]
        return max(positions, default=None)

    def pin(self, committed: Callable[[], WalPosition]) -> WalPin:
        """Return a pin that keeps the pages at the committed WAL position from being freed.

        Only one thread at a time may call this.
        """
        new_pin = WalPin(committed())
        self._pins = (*(one for one in self._pins if one() is not None), ref(new_pin))
        new_pin.position = committed()  # read it again: only from now on are its pages protected
        return new_pin
