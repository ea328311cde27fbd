"""Reads the change feed over HTTP."""

from __future__ import annotations

from collections.abc import Iterator
from urllib.request import Request, urlopen


def lines(endpoint: str, query: str, **headers: str) -> Iterator[str]:
    """Yield the lines of an endless streaming response."""
    request = Request(f"http://{endpoint}/db/changes?{query}", headers=headers)
    with urlopen(request, timeout=60) as response:
        for line in response:
            yield line.decode().strip()
