"""The SQL functions that the server adds to SQLite for all clients, such as ``regexp`` and ``md5``.

Django's ORM generates calls to these functions, so they have Django's names and semantics. Each
result is computed in bounded time and memory. Indexes, constraints and generated columns cannot
use them, because stored data must mean the same to every program that opens the file.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from functools import lru_cache, wraps
from hashlib import new as new_hash
from math import sqrt, tan
from operator import and_, or_, xor
from sys import getsizeof
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

import apsw

from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR
from dqlite_py.sql.engine import regexp, zone_modifiers

_UNCOUNTED_BYTES: Final = 4096  # an aggregate's value up to this size is not counted as held memory
_WIDEST_CHARACTER_BYTES: Final = 4
_MICROSECOND: Final = timedelta(microseconds=1)
_FIXED_ZONE: Final = re.compile(r"(.*)([+-])(\d\d):?(\d\d)?")


class FunctionContext(Protocol):
    """The context in which a SQL function implemented in Python is called."""

    @property
    def is_inline(self) -> bool:
        """Whether the statement runs on the event loop, where slow calls must be refused."""

    def should_stop(self) -> bool:
        """Return whether the statement was cancelled or has exceeded a limit."""


# --- dates and times ------------------------------------------------------------------------------
@lru_cache(64)
def _zone(name: str) -> tuple[Any, timedelta]:
    """Parse a time zone name such as "Europe/Paris" or "UTC+02:00" into a zone and an offset."""
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

    try:
        return ZoneInfo(name), timedelta()
    except (ZoneInfoNotFoundError, ValueError, OSError):  # OSError: the name is a directory
        fixed = _FIXED_ZONE.fullmatch(name)
        if fixed is None:
            raise ValueError(f"the time zone {name!r} is unknown to the server") from None
        offset = timedelta(hours=int(fixed[3]), minutes=int(fixed[4] or 0))
        return ZoneInfo(fixed[1] or "UTC"), -offset if fixed[2] == "-" else offset


def _parse_datetime(text: Any, target_zone: str | None = None, source_zone: str | None = None) -> datetime | None:
    """Parse a timestamp in ``source_zone`` and convert it to ``target_zone``; None if invalid."""
    try:
        parsed = datetime.fromisoformat(text).replace(tzinfo=None)
    except (TypeError, ValueError):
        return None
    if source_zone and target_zone and target_zone != source_zone:
        zone, offset = _zone(target_zone)
        local = parsed.replace(tzinfo=_zone(source_zone)[0]).astimezone(zone)
        return local.replace(tzinfo=None) + offset
    return parsed


def _parse_time(text: Any) -> time | None:
    try:
        return time.fromisoformat(text).replace(tzinfo=None)
    except (TypeError, ValueError):
        return None


_PARTS: Final[dict[str, Callable[[Any], int]]] = {
    "year": lambda at: at.year,
    "iso_year": lambda at: at.isocalendar().year,
    "quarter": lambda at: (at.month + 2) // 3,
    "month": lambda at: at.month,
    "week": lambda at: at.isocalendar().week,
    "week_day": lambda at: at.isoweekday() % 7 + 1,  # Sunday is 1
    "iso_week_day": lambda at: at.isoweekday(),
    "day": lambda at: at.day,
    "hour": lambda at: at.hour,
    "minute": lambda at: at.minute,
    "second": lambda at: at.second,
    "microsecond": lambda at: at.microsecond,
}
_TRUNCATIONS: Final[dict[str, Callable[[datetime], datetime]]] = {
    "year": lambda at: datetime(at.year, 1, 1),
    "quarter": lambda at: datetime(at.year, at.month - (at.month - 1) % 3, 1),
    "month": lambda at: datetime(at.year, at.month, 1),
    "week": lambda at: datetime(at.year, at.month, at.day) - timedelta(days=at.weekday()),
    "day": lambda at: datetime(at.year, at.month, at.day),
    "hour": lambda at: at.replace(minute=0, second=0, microsecond=0),
    "minute": lambda at: at.replace(second=0, microsecond=0),
    "second": lambda at: at.replace(microsecond=0),
}


def _apply_lookup(kinds: dict[str, Callable[[Any], Any]], kind: str, at: Any) -> Any:
    if kind not in kinds:
        raise ValueError(f"unknown lookup {kind!r}: expected one of {', '.join(kinds)}")
    return None if at is None else kinds[kind](at)


def _extract(part: str, text: Any, target_zone: Any = None, source_zone: Any = None) -> int | None:
    value: int | None = _apply_lookup(_PARTS, part, _parse_datetime(text, target_zone, source_zone))
    return value


def _extract_time(part: str, text: Any) -> int | None:
    value: int | None = _apply_lookup(_PARTS, part, _parse_time(text) or _parse_datetime(text))
    return value


def _truncate(part: str, text: Any, target_zone: Any, source_zone: Any) -> str | None:
    begin = _apply_lookup(_TRUNCATIONS, part, _parse_datetime(text, target_zone, source_zone))
    return None if begin is None else str(begin)


def _truncate_date(part: str, text: Any, target_zone: Any, source_zone: Any) -> str | None:
    begin = _apply_lookup(_TRUNCATIONS, part, _parse_datetime(text, target_zone, source_zone))
    return None if begin is None else str(begin.date())


def _truncate_time(part: str, text: Any, target_zone: Any, source_zone: Any) -> str | None:
    at, clock = _parse_datetime(text, target_zone, source_zone), _parse_time(text)
    if at is None and clock is not None:
        at = datetime.combine(date.min, clock)
    begin = _apply_lookup(_TRUNCATIONS, part, at)
    return None if begin is None else str(begin.time())


def _date_of(text: Any, target_zone: Any, source_zone: Any) -> str | None:
    at = _parse_datetime(text, target_zone, source_zone)
    return None if at is None else str(at.date())


def _time_of(text: Any, target_zone: Any, source_zone: Any) -> str | None:
    at = _parse_datetime(text, target_zone, source_zone)
    return None if at is None else str(at.time())


def _datetime_diff(later: Any, earlier: Any) -> int | None:
    """Return the difference of two timestamps in microseconds."""
    last, first = _parse_datetime(later), _parse_datetime(earlier)
    return None if last is None or first is None else (last - first) // _MICROSECOND


def _time_diff(later: Any, earlier: Any) -> int | None:
    last, first = _parse_time(later), _parse_time(earlier)
    if last is None or first is None:
        return None
    return (datetime.combine(date.min, last) - datetime.combine(date.min, first)) // _MICROSECOND


def _parse_operand(value: Any) -> Any:
    """Parse an operand: an integer is a duration in microseconds, a text is a timestamp."""
    if isinstance(value, int):
        return timedelta(microseconds=value)
    at = _parse_datetime(value)
    return at.date() if at is not None and len(value) == len("2000-01-01") else at


def _datetime_arithmetic(sign: str, left: Any, right: Any) -> Any:
    """Apply the operator ``sign`` to timestamps (texts) and durations (microseconds)."""
    if left is None or right is None:
        return None
    sign = sign.strip()
    if sign in ("*", "/"):
        if not (isinstance(left, int | float) and isinstance(right, int | float)):
            raise ValueError("only numbers can be multiplied or divided")  # Python would repeat a text
        return left * right if sign == "*" else left / right
    first, second = _parse_operand(left), _parse_operand(right)
    if first is None or second is None:
        return None
    result = first + second if sign == "+" else first - second
    return result // _MICROSECOND if isinstance(result, timedelta) else str(result)


# --- texts ----------------------------------------------------------------------------------------
def _text(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _digest(name: str) -> Callable[[Any], str]:
    def digest(value: Any) -> str:
        data = value if isinstance(value, bytes) else str(value).encode()
        return new_hash(name, data, usedforsecurity=False).hexdigest()

    return digest


def _regexp_function(caller: FunctionContext) -> Callable[[Any, Any], bool]:
    """Return the ``regexp`` function, which stops when its statement is cancelled."""

    def search(pattern: Any, text: Any) -> bool:
        if caller.is_inline:  # this would block the event loop
            raise apsw.SQLError("this function must run on a thread")
        if caller.should_stop():
            raise apsw.InterruptError("interrupted")
        if isinstance(text, bytes):  # Django would search its repr, and other clients expect its bytes
            raise ValueError("cannot search a blob: write CAST(value AS TEXT)")
        return regexp.search(_text(pattern), str(text))

    return search


def _text_functions(connection: apsw.Connection) -> dict[str, Callable[..., Any]]:
    """Return the SQL functions lpad, rpad, repeat and reverse, by name.

    Their results respect the connection's length limit.
    """

    def checked(chars: int, *parts: str) -> int:
        width = 1 if all(map(str.isascii, parts)) else _WIDEST_CHARACTER_BYTES
        is_too_long = chars > connection.limit(apsw.SQLITE_LIMIT_LENGTH)
        # Python's copy counts too.
        if is_too_long or chars * width > STATEMENT_SUPERVISOR.max_row_bytes:
            raise apsw.TooBigError("string or blob too big")
        return max(0, chars)

    def repeated(value: Any, count: int) -> str:
        text = _text(value)
        return text * (checked(len(text) * count, text) and count)

    def backwards(value: Any) -> str:
        text = _text(value)
        checked(len(text), text)
        return text[::-1]

    def filled(text: Any, chars: int, filling: Any) -> tuple[str, str]:
        text, filling = _text(text), _text(filling)
        text = text[: checked(chars, text, filling)]
        missing = max(0, chars) - len(text)
        return text, (filling * (missing // max(1, len(filling)) + 1))[:missing]

    return {
        "lpad": lambda *values: "".join(reversed(filled(*values))),
        "rpad": lambda *values: "".join(filled(*values)),
        "repeat": repeated,
        "reverse": backwards,
    }


# --- aggregates -----------------------------------------------------------------------------------
class _Variance:
    """An aggregate for the variance, computed incrementally (Welford, Technometrics 4, 1962)."""

    def __init__(self, result: Callable[[float], float], ddof: int) -> None:
        self._result, self._ddof = result, ddof
        self._count, self._mean, self._squares = 0, 0.0, 0.0

    def step(self, value: Any) -> None:
        if value is not None:
            self._count += 1
            distance = value - self._mean
            self._mean += distance / self._count
            self._squares += distance * (value - self._mean)

    def final(self) -> float | None:
        count = self._count - self._ddof
        return self._result(self._squares / count) if count > 0 else None


class _Fold:
    """An aggregate that combines all non-NULL values with a binary function."""

    def __init__(self, fold: Callable[[Any, Any], Any]) -> None:
        self._fold = fold
        self._accumulator: Any = None

    def step(self, value: Any) -> None:
        if value is None:
            return
        if self._accumulator is not None:
            self._accumulator = self._fold(self._accumulator, value)
            return
        if (size_bytes := getsizeof(value)) > _UNCOUNTED_BYTES:
            if size_bytes + sum(_held_bytes.copy().values()) > STATEMENT_SUPERVISOR.max_row_bytes:
                raise apsw.NoMemError("out of memory")
            _held_bytes[self] = size_bytes
        self._accumulator = value

    def final(self) -> Any:
        _held_bytes.pop(self, None)
        return self._accumulator


# The large values that aggregates hold outside of SQLite's heap, in all connections.
_held_bytes: Final[WeakKeyDictionary[_Fold, int]] = WeakKeyDictionary()


_AGGREGATES: Final[dict[str, Callable[[], Any]]] = {
    "stddev_pop": lambda: _Variance(sqrt, 0),
    "stddev_samp": lambda: _Variance(sqrt, 1),
    "var_pop": lambda: _Variance(float, 0),
    "var_samp": lambda: _Variance(float, 1),
    "any_value": lambda: _Fold(lambda first, _: first),
    "bit_and": lambda: _Fold(and_),
    "bit_or": lambda: _Fold(or_),
    "bit_xor": lambda: _Fold(xor),
}


# --- registration ---------------------------------------------------------------------------------
# The argument count and implementation of functions that return NULL if any argument is NULL.
_STRICT: Final[dict[str, tuple[int, Callable[..., Any]]]] = {
    "django_timestamp_diff": (2, _datetime_diff),
    "django_time_diff": (2, _time_diff),
    "django_format_dtdelta": (3, _datetime_arithmetic),
    "bitxor": (2, xor),
    "cot": (1, lambda x: 1 / tan(x)),
    **{name: (1, _digest(name)) for name in ("md5", "sha1", "sha224", "sha256", "sha384", "sha512")},
}
_DATETIME_FUNCTIONS: Final[dict[str, tuple[int, Callable[..., Any]]]] = {  # the zone may be NULL
    "django_date_extract": (2, _extract),
    "django_datetime_extract": (4, _extract),
    "django_time_extract": (2, _extract_time),
    "django_date_trunc": (4, _truncate_date),
    "django_datetime_trunc": (4, _truncate),
    "django_time_trunc": (4, _truncate_time),
    "django_datetime_cast_date": (3, _date_of),
    "django_datetime_cast_time": (3, _time_of),
}


def _uuid() -> str:
    from uuid import UUID  # slow to import

    return UUID(bytes=apsw.randomness(16), version=4).hex


_RANDOM_FUNCTIONS: Final[dict[str, Callable[[], Any]]] = {
    "rand": lambda: int.from_bytes(apsw.randomness(7)) / (1 << 56),
    "uuidv4": _uuid,
}
FUNCTION_NAMES: Final = frozenset(
    (*_STRICT, *_DATETIME_FUNCTIONS, *_RANDOM_FUNCTIONS, *_AGGREGATES, "regexp", "lpad", "rpad", "repeat", "reverse")
)


def _with_sql_errors(name: str, function: Callable[..., Any], *, strict: bool) -> Callable[..., Any]:
    """Wrap ``function`` so that any exception fails only the statement, not the replica."""

    @wraps(function)
    def called(*values: Any) -> Any:
        if strict and None in values:
            return None
        try:
            return function(*values)
        except apsw.Error:
            raise
        except Exception as error:
            reason = error.strerror if isinstance(error, OSError) else error  # do not reveal a path
            raise apsw.SQLError(f"{name}(): {reason}") from None

    return called


_WRAPPED: Final = {
    name: (count, _with_sql_errors(name, function, strict=strict))
    for functions, strict in ((_STRICT, True), (_DATETIME_FUNCTIONS, False))
    for name, (count, function) in functions.items()
}


def register_functions(connection: apsw.Connection, caller: FunctionContext) -> None:
    """Register all functions and aggregates of this module on ``connection``."""
    for name, (count, function) in _WRAPPED.items():
        connection.create_scalar_function(name, function, count, deterministic=True)
    own = _text_functions(connection)
    for name, count in (("lpad", 3), ("rpad", 3), ("repeat", 2), ("reverse", 1)):
        function = _with_sql_errors(name, own[name], strict=True)
        connection.create_scalar_function(name, function, count, deterministic=True)
    search = _with_sql_errors("regexp", _regexp_function(caller), strict=True)
    connection.create_scalar_function("regexp", search, 2, deterministic=True)
    connection.create_scalar_function(
        zone_modifiers.CHECK_FUNCTION, zone_modifiers.check_modifier, 1, deterministic=True
    )
    for name, chance in _RANDOM_FUNCTIONS.items():
        connection.create_scalar_function(name, _with_sql_errors(name, chance, strict=False), 0)
    for name, begin in _AGGREGATES.items():
        connection.create_aggregate_function(name, _aggregate_factory(name, begin), 1)


def _aggregate_factory(name: str, factory: Callable[[], Any]) -> Callable[[], Any]:
    def create() -> tuple[Any, Callable[..., Any], Callable[..., Any]]:
        aggregate = factory()
        step = _with_sql_errors(name, lambda _, value: aggregate.step(value), strict=False)
        return None, step, _with_sql_errors(name, lambda _: aggregate.final(), strict=False)

    return create
