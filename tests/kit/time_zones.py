"""Time zones for tests. They are POSIX rules, which need no time zone database."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

UTC, TOKYO, BERLIN = "UTC0", "JST-9", "CET-1CEST,M3.5.0,M10.5.0/3"
LAGOS = "WAT-1"  # Berlin's offset in winter, without daylight saving time


@contextmanager
def in_zone(zone: str) -> Iterator[None]:
    """Set the time zone of this process for the ``with`` block."""
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()
            yield
    finally:
        time.tzset()
