"""Times as users type them."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import takewhile
from typing import Final

from dqlite_py.backup.formats.inventory import format_time
from dqlite_py.backup.formats.segments import to_ms

_TYPED: Final = re.compile(
    r"(?P<day>today|yesterday|\d{4}-\d\d-\d\d)?[\sT]*(?P<clock>\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)?)?"
    r"\s*(?:(?P<utc>UTC|GMT|Z)|(?P<offset>[+-]\d\d(?::?\d\d)?))?",
    re.ASCII | re.IGNORECASE,
)
_MAX_IMPLIED_AGE_S: Final = 12 * 3600
_TIME_OPTIONS: Final = ("--since", "--before", "--until")
_LATER_WORD: Final = re.compile(r"\d\d?:\d\d[\d:.,+Z-]*|UTC|GMT|[+-]\d\d:?\d\d", re.ASCII)  # of a time


def parse_time(text: str, now_s: float | None = None) -> float:
    """Return the Unix time for an ISO 8601 time, or for one such as ``14:02`` or ``yesterday 14:02 UTC``.

    A time without a zone is local. One without a day is today's, or yesterday's if that is at most 12 hours ago.
    Raises ValueError with a message for users, also for a local time that a daylight saving change skips or repeats.
    """
    now_s = time.time() if now_s is None else now_s
    try:
        moment, is_day_implied = _read(text.strip(), now_s)
        unix_s, other_s = moment.timestamp(), moment.replace(fold=1).timestamp()
        format_time(to_ms(unix_s))  # raises if messages could not show it
    except (ValueError, OverflowError, OSError):
        raise ValueError(
            f"invalid time '{text}': use a format such as 14:02, 'yesterday 14:02' or '2026-06-01 14:02 UTC'"
        ) from None
    if is_day_implied and moment.date() < _now(now_s, moment).date() and now_s - unix_s > _MAX_IMPLIED_AGE_S:
        raise ValueError(f"'{text}' is later than now, {describe_moment(now_s)}: use a zone or 'yesterday {text}'")
    if unix_s != other_s:
        raise ValueError(
            f"'{text}' is ambiguous, because daylight saving time changes then: add the offset from UTC, "
            "as in 2026-10-25 02:30+02:00"
        )
    return unix_s


def unquoted_time_advice(words: Sequence[str]) -> str:
    """Return a message for users if the shell has split the time of an option into several words; otherwise "".

    A word that names a file is an argument of its own.
    """
    for position, word in enumerate(words):
        option, equals, value = word.partition("=")
        following = [*([value] if equals else []), *words[position + 1 :]]
        if option in _TIME_OPTIONS and following:
            rest = list(takewhile(lambda one: _LATER_WORD.fullmatch(one) and not os.path.exists(one), following[1:]))
            if rest and _TYPED.fullmatch(text := " ".join([following[0], *rest])):
                return f"a time that contains a space needs quotes: write {option} '{text}'"
    return ""


def describe_moment(unix_s: float) -> str:
    """Return a time to the second, in the local zone and in UTC."""
    return f"{time.strftime('%F %T %Z', time.localtime(unix_s))} ({time.strftime('%FT%TZ', time.gmtime(unix_s))})"


def _read(text: str, now_s: float) -> tuple[datetime, bool]:
    """Return the moment, and whether the text names no day. Raises ValueError."""
    try:
        return datetime.fromisoformat(text), False
    except ValueError:
        if not ((typed := _TYPED.fullmatch(text)) and (typed["day"] or typed["clock"])):
            raise
    day, (hour, _, rest) = (typed["day"] or "").lower(), (typed["clock"] or "0:00").partition(":")
    clock = f"T{hour:0>2}:{rest}{'Z' if typed['utc'] else typed['offset'] or ''}"
    if day[:1].isdigit():
        return datetime.fromisoformat(day + clock), False
    moment = datetime.fromisoformat(f"2000-01-01{clock}")
    moment = datetime.combine(_now(now_s, moment).date(), moment.timetz())
    # The subtraction keeps the time of day, also if a day has 23 or 25 hours.
    is_yesterday = day == "yesterday" or (not day and moment.timestamp() > now_s)
    return moment - timedelta(days=is_yesterday), not day


def _now(now_s: float, in_zone_of: datetime) -> datetime:
    return datetime.fromtimestamp(now_s, in_zone_of.tzinfo)
