"""Parsers for the values of settings.

Each parser takes the setting's name and the raw value. For an invalid value, it raises
InvalidSetting with that name.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from ipaddress import ip_interface
from typing import Any

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.endpoint import ALL_SCHEMES, TCP_SCHEMES, UNIX_SCHEMES, Endpoint

SettingParser = Callable[[str, Any], Any]

LOG_LEVELS = ("debug", "info", "warning", "error", "critical")
# etcd's other level names. No level is above that of an error that stops the server.
_LOG_LEVELS_OF_ETCD = {"warn": "warning", "dpanic": "critical", "panic": "critical", "fatal": "critical"}
_SWITCH_WORDS = {
    **dict.fromkeys(("true", "t", "1", "yes", "on"), True),
    **dict.fromkeys(("false", "f", "0", "no", "off"), False),
}
_BASES = ("0x", "0o", "0b")
_SCIENTIFIC = re.compile(r"[0-9](\.[0-9]{1,18})?[eE]\+?[0-9]{1,2}")
WILDCARD = ("*",)
MAX_NAME_LENGTH = 128
MAX_INTEGER = 2**63 - 1  # the limit of etcd's flags, and of the messages that carry some of them


def _describe(value: Any) -> str:
    """Describe an invalid value for an error message, in the terms of a settings file."""
    if isinstance(value, str):
        return repr(value)
    if isinstance(value, list | tuple | dict):
        return "a mapping" if isinstance(value, dict) else "a list"
    return "an empty value" if value is None else str(value).lower()


def parse_text(setting: str, value: Any) -> str:
    """Parse the value of a text setting. An integer from a settings file is converted to text.

    The text must be valid UTF-8 without a zero byte, because it may become part of a path that
    SQLite opens.
    """
    if isinstance(value, int) and not isinstance(value, bool):
        return str(value)
    if not isinstance(value, str) or "\0" in value or any("\ud800" <= one <= "\udfff" for one in value):
        hint = "; put it in quotes" if isinstance(value, bool | float) else ""
        raise InvalidSetting(setting=setting, reason=f"expected a string, but got {_describe(value)}{hint}")
    return value


def parse_member_name(setting: str, value: Any) -> str:
    """Parse a member name, which must be printable and contain no slash."""
    name = parse_text(setting, value)
    if not name or len(name) > MAX_NAME_LENGTH or not name.isprintable() or "/" in name:
        raise InvalidSetting(
            setting=setting, reason=f"{name!r} must be 1 to {MAX_NAME_LENGTH} printable characters without '/'"
        )
    return name


def parse_list(setting: str, value: Any) -> list[str]:
    """Parse a list, or comma-separated text, and drop the empty items."""
    items = value if isinstance(value, list | tuple) else parse_text(setting, value).split(",")
    return [parse_text(setting, item).strip() for item in items if item]


def parse_joined_list(setting: str, value: Any) -> str:
    """Parse a list, or comma-separated text, into comma-separated text.

    An empty item in a list is an error, because it usually comes from a template's missing value.
    """
    if not isinstance(value, list | tuple):
        return parse_text(setting, value)
    items = [parse_text(setting, item).strip() for item in value]
    if not all(items):
        raise InvalidSetting(setting=setting, reason="the list has an empty item")
    return ",".join(items)


def _parse_url_list(setting: str, value: Any) -> list[str]:
    """Parse a list of URLs. A login is refused before any error can quote a part of its password."""
    items = parse_list(setting, value)
    # The path of a socket, and the NAME in NAME=URL, may contain an @.
    if any("@" in item.split("://", 1)[-1] and not item.startswith(UNIX_SCHEMES) for item in items):
        raise InvalidSetting(setting=setting, reason="a URL must not contain a user name or a password")
    return items


def urls_parser(schemes: Sequence[str] = ALL_SCHEMES) -> SettingParser:
    """Return a parser for a list of URLs with these schemes. Like etcd, it drops duplicates."""

    def parse(setting: str, value: Any) -> tuple[str, ...]:
        parsed = [str(Endpoint.parse(setting, item, schemes)) for item in _parse_url_list(setting, value)]
        return tuple(dict.fromkeys(parsed))

    return parse


def parse_bool(setting: str, value: Any) -> bool:
    """Parse a boolean, such as true, false, 1, 0, on or off."""
    word = str(value).strip().lower()
    if word not in _SWITCH_WORDS:
        raise InvalidSetting(setting=setting, reason=f"expected true or false, but got {_describe(value)}")
    return _SWITCH_WORDS[word]


def parse_log_level(setting: str, value: Any) -> str:
    """Parse a log level, including etcd's names, into one of LOG_LEVELS."""
    level = parse_text(setting, value).lower()
    return choice_parser(LOG_LEVELS)(setting, _LOG_LEVELS_OF_ETCD.get(level, level))


def parse_log_outputs(setting: str, value: Any) -> tuple[str, ...]:
    """Parse the list of log outputs. As in etcd, ``default`` cannot be combined with others."""
    places = parse_names(setting, value)
    if len(set(places)) != len(places) or not places:
        raise InvalidSetting(setting=setting, reason="requires at least one output, and no duplicates")
    if "default" in places and len(places) > 1:
        raise InvalidSetting(setting=setting, reason='multi logoutput for "default" is not supported yet')
    if "systemd/journal" in places:
        raise InvalidSetting(
            setting=setting, reason="systemd/journal is not supported; use stderr, which systemd sends to the journal"
        )
    return places


def parse_names(setting: str, value: Any) -> tuple[str, ...]:
    """Parse a list, or comma-separated text, into a tuple."""
    return tuple(parse_list(setting, value))


def parse_hex_ids(setting: str, value: Any) -> tuple[int, ...]:
    """Parse a list of cluster or member IDs."""
    items = parse_list(setting, value)
    if not all(re.fullmatch("[0-9a-fA-F]{1,16}", item) for item in items):
        raise InvalidSetting(setting=setting, reason="must list hexadecimal IDs, as `dqlite-py status` prints them")
    return tuple(int(item, 16) for item in items)


def parse_ip_addresses(setting: str, value: Any) -> tuple[str, ...]:
    """Parse a list of IP addresses into their normal form. A prefix length is dropped."""
    try:
        return tuple(str(ip_interface(item).ip) for item in parse_list(setting, value))
    except ValueError as error:
        raise InvalidSetting(setting=setting, reason=f"must list IP addresses: {error}") from None


def parse_names_or_wildcard(setting: str, value: Any) -> tuple[str, ...]:
    """Parse a list, or comma-separated text, into a tuple. An empty list becomes ``("*",)``."""
    return parse_names(setting, value) or WILDCARD


def parse_named_urls(setting: str, value: Any) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """Parse a value such as ``--initial-cluster``'s ``name=URL,name=URL`` into (name, URLs) pairs.

    A name that occurs several times gets several URLs.
    """
    parsed: dict[str, list[str]] = {}
    for item in _parse_url_list(setting, value):
        name, equals, address = item.partition("=")
        if not equals or not name:
            raise InvalidSetting(setting=setting, reason=f"{item!r} is not of the form name=URL")
        parsed.setdefault(name, []).append(str(Endpoint.parse(setting, address, TCP_SCHEMES)))
    return tuple((name, tuple(addresses)) for name, addresses in parsed.items())


def choice_parser(choices: Sequence[str], *, empty: str | None = None) -> Callable[[str, Any], str]:
    """Return a parser that accepts one of ``choices``, ignoring case.

    If the argument ``empty`` is given, the parser returns it for an empty value.
    """
    known = {choice.lower(): choice for choice in choices}

    def parse(setting: str, value: Any) -> str:
        given = parse_text(setting, value).strip()
        if not given and empty is not None:
            return empty
        if given.lower() not in known:
            raise InvalidSetting(setting=setting, reason=f"{value!r} is not one of {', '.join(choices)}")
        return known[given.lower()]

    return parse


def integer_parser(low: int | None, high: int = MAX_INTEGER, *, zero: int = 0) -> Callable[[str, Any], int]:
    """Return a parser for integers from ``low`` to ``high``. Prefixes such as 0x are allowed.

    If the argument ``zero`` is given, the parser returns it for the value 0. As in etcd, 0 selects
    the default of some settings.
    """

    def parse(setting: str, value: Any) -> int:
        try:
            if isinstance(value, bool | float):
                raise ValueError(value)
            number = _to_int(value)
        except (TypeError, ValueError):
            raise InvalidSetting(setting=setting, reason=f"{_describe(value)} is not a whole number") from None
        if zero and not number:
            return zero
        least = -MAX_INTEGER if low is None else low
        if not least <= number <= high:
            open_ended = high == MAX_INTEGER and number < least
            wanted = f"at least {least}" if open_ended else f"between {least} and {high}"
            raise InvalidSetting(setting=setting, reason=f"{value} must be {wanted}")
        return number

    return parse


def integer_or_zero_parser(low: int) -> Callable[[str, Any], int]:
    """Return a parser for an integer setting that must be either 0 or at least ``low``.

    The value 0 stands for the setting's default, and is returned unchanged.
    """

    def parse(setting: str, value: Any) -> int:
        return integer_parser(None)(setting, value) and integer_parser(low)(setting, value)

    return parse


def _to_int(value: Any) -> int:
    """Convert a value to an integer. Raises ValueError.

    0x10 is 16 as in Go, but 010 is 10, because users rarely mean octal. Scientific notation is
    accepted, because Helm writes large numbers as 8.589934592e+09.
    """
    if isinstance(value, str):
        given = value.strip()
        if given.lstrip("+-")[:2].lower() in _BASES:
            return int(given, 0)
        if _SCIENTIFIC.fullmatch(given):
            from decimal import Decimal  # imported lazily: takes 300 KB

            number = Decimal(given)
            if number == number.to_integral_value():
                return int(number)
    return int(value)


# --- durations: Go's ``1h2m3.5s`` on the command line, nanoseconds in files ----------------------
NANOSECONDS_PER_SECOND = 1_000_000_000
MIN_UNITLESS_NANOSECONDS = 1_000_000  # a smaller number without a unit was not meant as nanoseconds
MAX_DURATION_S = 2**63 / NANOSECONDS_PER_SECOND  # 292 years: Go counts nanoseconds in 64 bits
_UNITS_S = {
    "ns": 1e-9,
    "us": 1e-6,
    "\u00b5s": 1e-6,  # the micro sign
    "\u03bcs": 1e-6,  # the Greek letter
    "ms": 1e-3,
    "s": 1.0,
    "m": 60.0,
    "h": 3600.0,
}
_DURATION_PART = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(ns|us|\u00b5s|\u03bcs|ms|s|m|h)")


def parse_duration_s(text: str) -> float | None:
    """Parse a Go duration into seconds. Return None if it is invalid or too long for Go."""
    sign, rest = (-1.0, text[1:]) if text.startswith("-") else (1.0, text.removeprefix("+"))
    total_s = parse_unsigned_duration_s(rest)
    return sign * total_s if total_s is not None and total_s < MAX_DURATION_S else None


def parse_unsigned_duration_s(text: str) -> float | None:
    """Parse an unsigned Go duration such as ``1h30m`` into seconds; return None if it is invalid.

    Unlike Go, this function accepts durations of any length.
    """
    if text == "0":
        return 0.0
    total_s, position = 0.0, 0
    while part := _DURATION_PART.match(text, position):
        total_s += float(part[1]) * _UNITS_S[part[2]]
        position = part.end()
    return total_s if text and position == len(text) else None


# The nicknames of crontab(5), except @reboot, which is not a time.
_CRON_WORDS = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}


def parse_cron(setting: str, value: Any) -> str:
    """Validate a cron schedule, and return it as text with five fields.

    A nickname such as @daily is expanded. An empty value means no schedule, and is returned as it
    is.
    """
    schedule = parse_text(setting, value).strip()
    schedule = _CRON_WORDS.get(schedule.lower(), schedule)
    if schedule:
        from cronsim import CronSim, CronSimError  # imported lazily: most servers have no schedule

        try:
            if len(schedule.split()) != 5 or next(CronSim(schedule, datetime.now()), None) is None:
                raise CronSimError
        except CronSimError as error:
            detail = f" ({error})" if str(error) else ""
            raise InvalidSetting(
                setting=setting,
                reason=f"{schedule!r} is not a valid cron schedule{detail}; use five fields (minute hour day month "
                "weekday) such as '0 */12 * * *', or @daily",
            ) from None
    return schedule


def duration_parser(low_s: float = 0.0, *, zero_s: float = 0.0) -> Callable[[str, Any], float]:
    """Return a parser that converts a duration such as ``1h30m`` to seconds.

    The duration must be at least ``low_s``. A settings file may also give an integer, which means
    nanoseconds (etcd behaviour). If ``zero_s`` is given, the parser returns it for a duration of 0.
    """

    def parse(setting: str, value: Any) -> float:
        parsed: float | None = None
        if isinstance(value, str):
            parsed = parse_duration_s(value)
        elif isinstance(value, int) and not isinstance(value, bool) and abs(value) < 2**63:
            if 0 < value < MIN_UNITLESS_NANOSECONDS:
                raise InvalidSetting(
                    setting=setting,
                    reason=f"{value} has no unit and would mean nanoseconds; write {value}s for seconds",
                )
            parsed = value / NANOSECONDS_PER_SECOND
        if parsed is None:
            raise InvalidSetting(setting=setting, reason=f"{_describe(value)} is not a duration such as 90s or 1h30m")
        if zero_s and not parsed:
            return zero_s
        if parsed < low_s:
            raise InvalidSetting(setting=setting, reason=f"{value} must be at least {low_s:g}s")
        return parsed

    return parse


# --- TLS and tokens ----------------------------------------------------------------------------
CIPHER_SUITES = {
    "TLS_RSA_WITH_AES_128_CBC_SHA": "AES128-SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA": "AES256-SHA",
    "TLS_RSA_WITH_AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA": "ECDHE-ECDSA-AES128-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA": "ECDHE-ECDSA-AES256-SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA": "ECDHE-RSA-AES128-SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA": "ECDHE-RSA-AES256-SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256": "AES128-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256": "ECDHE-ECDSA-AES128-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256": "ECDHE-RSA-AES128-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256": "ECDHE-ECDSA-AES128-GCM-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384": "ECDHE-ECDSA-AES256-GCM-SHA384",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256": "ECDHE-RSA-AES128-GCM-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384": "ECDHE-RSA-AES256-GCM-SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-ECDSA-CHACHA20-POLY1305",
}
"""OpenSSL's name for each cipher suite name that etcd accepts (Go's, which are IANA's)."""

TLS_1_3_CIPHER_SUITES = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
"""Accepted but not configurable: they are always enabled with TLS 1.3 (etcd behaviour)."""


def parse_cipher_suites(setting: str, value: Any) -> tuple[str, ...]:
    """Translate cipher suite names from etcd's (IANA) spelling to OpenSSL's.

    TLS 1.3 suites are omitted, because they are always enabled. Go's older ChaCha20 names, which
    lack the ``_SHA256`` suffix, are accepted because hardening guides use them.
    """
    parsed = []
    for given in parse_list(setting, value):
        name = f"{given}_SHA256" if given.endswith("_CHACHA20_POLY1305") else given
        if name in TLS_1_3_CIPHER_SUITES:
            continue
        if name not in CIPHER_SUITES:
            raise InvalidSetting(setting=setting, reason=f"unexpected TLS cipher suite {name!r}")
        parsed.append(CIPHER_SUITES[name])
    return tuple(parsed)


SIMPLE_TOKENS, JWT_TOKENS = "simple", "jwt"
SIGN_METHODS = tuple(f"{kind}{bits}" for kind in ("RS", "PS", "ES", "HS") for bits in (256, 384, 512))
SIGN_METHODS += ("EdDSA",)
DEFAULT_JWT_TTL_S = 300.0  # etcd's default


@dataclass(frozen=True, slots=True)
class JwtConfig:
    """Settings for signing and verifying authentication tokens that are JWTs.

    The key fields are paths of PEM files. For an HMAC method, the private key file holds the shared
    secret.
    """

    sign_method: str
    public_key_file: str = ""
    private_key_file: str = ""
    ttl_s: float = DEFAULT_JWT_TTL_S


def parse_auth_token(setting: str, value: Any) -> JwtConfig | None:
    """Parse ``--auth-token``, such as ``jwt,sign-method=RS256,pub-key=FILE``, into JWT settings.

    Return None for the value ``simple``, which selects etcd's simple tokens instead of JWTs.
    """
    kind, *options = parse_joined_list(setting, value).split(",")
    if kind in {SIMPLE_TOKENS, ""}:
        return None
    if kind != JWT_TOKENS:
        raise InvalidSetting(setting=setting, reason=f"{kind!r} is neither {SIMPLE_TOKENS!r} nor {JWT_TOKENS!r}")
    given: dict[str, str] = {}
    for option in options:
        name, equals, chosen = option.partition("=")
        if not equals or "=" in chosen or name in given:
            raise InvalidSetting(
                setting=setting, reason=f"{option!r} is malformed or repeated; write each option once, as NAME=VALUE"
            )
        given[name] = chosen
    return _jwt(setting, given)


def _jwt(setting: str, given: dict[str, str]) -> JwtConfig:
    unknown = sorted(set(given) - {"sign-method", "pub-key", "priv-key", "ttl"})
    if unknown:
        raise InvalidSetting(
            setting=setting,
            reason=f"unknown option {unknown[0]!r}; the options are sign-method, pub-key, priv-key and ttl",
        )
    method = given.get("sign-method", "")
    if method not in SIGN_METHODS:
        raise InvalidSetting(setting=setting, reason=f"sign-method must be one of {', '.join(SIGN_METHODS)}")
    public, private = given.get("pub-key", ""), given.get("priv-key", "")
    if not private and (not public or method.startswith("HS")):
        raise InvalidSetting(setting=setting, reason="no signing key is set; add priv-key=FILE")
    ttl_s = parse_duration_s(given["ttl"]) if given.get("ttl") else DEFAULT_JWT_TTL_S
    if ttl_s is None or ttl_s <= 0:
        raise InvalidSetting(setting=setting, reason=f"ttl={given['ttl']} is not a duration such as 5m")
    return JwtConfig(method, public, private, ttl_s)
