"""Formatting of values and failure reasons for the terminal and the status page."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

CONNECTION_REFUSED_REASON: Final = "connection refused"
NO_CONNECTION_REASON: Final = "connection attempt failed"
NOT_ASKED_REASON: Final = "this machine could not ask"
LOCAL_NETWORK_ADVICE: Final = "repair the network of this machine"
NO_RESPONSE_REASON: Final = "the server accepts connections but does not respond"
LATE_RESPONSE_REASON: Final = "the server did not respond in time"
NO_PEER_RESPONSE_REASON: Final = "no response on the peer connection"
NO_SUCH_HOST_REASON: Final = "no such host"
PEER_UNREACHABLE_REASON: Final = "no peer connection"


def format_date(unix_s: int) -> str:
    """Format a Unix time as a UTC date, YYYY-MM-DD."""
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d}"


def format_timestamp(unix_s: float) -> str:
    """Format a Unix time as in RFC 3339, in UTC and to the second."""
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%dT%H:%M:%SZ}"


def format_size(size_bytes: float) -> str:
    """Format a size in binary units, such as ``12.3 MiB``."""
    size, unit = float(size_bytes), "B"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if size < 1024:
            break
        size, unit = size / 1024, larger
    return f"{size:.{0 if unit == 'B' or size >= 100 else 1}f} {unit}"


def format_count(value: float) -> str:
    """Round to an integer and format it with thousands separators."""
    return f"{round(value):,}"


def format_quantity(count: float, singular: str, plural: str) -> str:
    """Format a count with its noun, such as ``1 entry`` or ``1,200 entries``."""
    return f"{format_count(count)} {singular if round(count) == 1 else plural}"


def format_measurement(value: float) -> str:
    """Format a value with two significant digits if it is below 10, else as an integer."""
    return format_count(value) if value >= 10 or value == 0 else f"{value:.2g}"


def format_duration(seconds: float) -> str:
    """Format a duration as a whole number of days, hours, minutes or seconds.

    The largest unit that gives a number of at least 2 is used, so 1.5 hours becomes ``90 min``.
    """
    for unit, length_s in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length_s:
            return f"{round(seconds / length_s)} {unit}"
    return f"{round(seconds)} s"
