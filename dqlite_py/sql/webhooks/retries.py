"""Decisions after a failed request: how large the next one may be, and when the receiver wants it."""

from __future__ import annotations

from datetime import UTC
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Final

from dqlite_py.sql.webhooks.messages import MAX_EVENT_BYTES
from dqlite_py.sql.webhooks.sender import NO_RESPONSE

MAX_RETRY_AFTER_S: Final = 3600.0
SMALL_BYTES: Final = 1 << 10  # every working receiver is assumed to accept this
RECOMMENDED_BYTES: Final = 20_000  # Standard Webhooks recommends smaller bodies
ATTEMPTS_AT_NEW_SIZE: Final = 3
ATTEMPTS_AT_KNOWN_SIZE: Final = 10  # about two minutes of backoff, in which a receiver can restart
_NO_LIMIT_BYTES: Final = 2 * MAX_EVENT_BYTES
_MIN_GROWTH_INTERVAL: Final = 8  # in acknowledged requests
_MAX_GROWTH_INTERVAL: Final = 2048
# Frameworks and proxies also report a body that is too large, or too slow to process, in these ways.
_AMBIGUOUS_STATUSES: Final = frozenset((NO_RESPONSE, 400, 408, 500, 502, 504))


class SizeLimit:
    """An estimate of the largest body that a receiver accepts.

    Status 413 proves that a request was too large and had no effect. After other failures the
    receiver may have processed the request, and would not recognize its parts by their ids. Such a
    request is therefore repeated unchanged before its size is suspected.
    """

    def __init__(self) -> None:
        self.max_bytes = _NO_LIMIT_BYTES
        self._known_bytes = RECOMMENDED_BYTES  # a size that is unlikely to be the cause of a failure
        self._failures = 0  # ambiguous ones, of the current request
        self._successes = 0  # since the limit last changed
        self._growth_interval = _MIN_GROWTH_INTERVAL
        self._has_grown = False  # the last change of the limit raised it

    def record_failure(self, size_bytes: int, status: int) -> bool:
        """Count a failed attempt, and return whether the request appears to be too large."""
        if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return True
        if status not in _AMBIGUOUS_STATUSES or size_bytes <= SMALL_BYTES:
            return False
        self._failures += 1
        return self._failures >= (ATTEMPTS_AT_NEW_SIZE if size_bytes > self._known_bytes else ATTEMPTS_AT_KNOWN_SIZE)

    def lower(self, size_bytes: int) -> None:
        """Limit requests to half of a size that was too large."""
        if self._has_grown:  # the receiver's limit is real, so test it less often
            self._growth_interval = min(4 * self._growth_interval, _MAX_GROWTH_INTERVAL)
        self.max_bytes = min(self.max_bytes, size_bytes // 2)
        self._known_bytes = self._failures = self._successes = 0
        self._has_grown = False

    def record_success(self, size_bytes: int, *, has_backlog: bool) -> None:
        """Count an acknowledged request. During a backlog the limit doubles at intervals, as it may be too low."""
        self._known_bytes, self._failures = max(self._known_bytes, size_bytes), 0
        self._successes += has_backlog
        if self._successes >= self._growth_interval:
            if self._has_grown:
                self._growth_interval = _MIN_GROWTH_INTERVAL
            self.max_bytes = min(2 * self.max_bytes, _NO_LIMIT_BYTES)
            self._successes, self._has_grown = 0, True


def retry_time_s(retry_after: str, now_s: float) -> float:
    """Return the Unix time that a ``Retry-After`` header asks for, or 0 if it is invalid or not in the future."""
    try:
        if retry_after.isdecimal():
            time_s = now_s + float(retry_after)
        else:
            date = parsedate_to_datetime(retry_after)
            time_s = date.replace(tzinfo=date.tzinfo or UTC).timestamp()
    except (ValueError, OverflowError):
        return 0.0
    return min(time_s, now_s + MAX_RETRY_AFTER_S) if time_s > now_s else 0.0
