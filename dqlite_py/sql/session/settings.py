"""Connection settings, parsed from the URL and from keyword arguments, which take precedence."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field, fields, replace
from operator import index
from typing import Any, Self
from urllib.parse import parse_qsl, unquote

from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.exceptions import InterfaceError, InvalidSettingType, InvalidSettingValue

DEFAULT_PORT = 2379
ISOLATION_LEVELS = ("DEFERRED", "IMMEDIATE", "EXCLUSIVE", "SERIALIZABLE")
# Arguments of sqlite3.connect() that are accepted and have no effect.
IGNORED_SQLITE3_ARGUMENTS = {"cached_statements", "check_same_thread", "uri"}
# The lowest timeout_s that sqlite3's `timeout` implies. Programs choose that for lock waits, but
# timeout_s must cover a leader election.
MIN_TIMEOUT_S = 5.0
SCHEME = "dqlite"
# urlsplit() supports only one host, and newer versions refuse an IPv6 address after another host.
URL_PATTERN = re.compile(SCHEME + r"://(?P<servers>[^/?]*)(?P<path>[^?]*)(?:\?(?P<query>.*))?")
# A separator that is missing, or that a password contains, moves the password into another part of the URL.
PASSWORD_SIGN = re.compile("@|password=", re.IGNORECASE)
PASSWORD_ADVICE = "Percent-encode special characters in a password, such as / as %2F"  # noqa: S105
INVALID_URL_MESSAGE = (
    f"invalid database URL: it must have the form {SCHEME}://HOST/DATABASE, such as "
    f"{SCHEME}://127.0.0.1/app?create=true, without another scheme such as http://. {PASSWORD_ADVICE}"
)


@dataclass(frozen=True, slots=True)
class Consistency:
    """The consistency level of a read: linearizable (the default), bounded staleness, or local."""

    level: sql_pb2.Consistency.ValueType = sql_pb2.LINEARIZABLE
    max_staleness_ms: int = 0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``linearizable``, ``local`` or ``bounded(SECONDS)``.

        Raises InterfaceError for any other text.
        """
        if text in {"linearizable", "local"}:
            return cls(sql_pb2.Consistency.Value(text.upper()))
        bounded = re.fullmatch(r"bounded\((\d+(?:\.\d+)?)\)", text)
        if bounded is None:
            raise InterfaceError(f"invalid consistency {text!r}: use linearizable, bounded(SECONDS) or local")
        return cls(sql_pb2.BOUNDED, round(float(bounded[1]) * 1000))

    @property
    def is_local(self) -> bool:
        """Whether a read accepts any state of the connected server, and therefore needs no leader."""
        return self.level == sql_pb2.LOCAL

    def __str__(self) -> str:
        if self.level == sql_pb2.BOUNDED:
            return f"bounded({self.max_staleness_ms / 1000:g})"
        return sql_pb2.Consistency.Name(self.level).lower()


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of a connection. The TLS paths name PEM files, and are empty if not given."""

    addresses: tuple[str, ...] = (f"127.0.0.1:{DEFAULT_PORT}",)
    database: str = ""
    consistency: str = "linearizable"
    # As in sqlite3. True: each statement commits by itself. False: a transaction is always open.
    # None stands for LEGACY_TRANSACTION_CONTROL: isolation_level decides.
    autocommit: bool | None = None
    # As in sqlite3, a write begins a transaction, unless this is None. With SERIALIZABLE, that
    # transaction fails if data that was read before it has changed.
    isolation_level: str | None = "DEFERRED"
    # Begin a transaction while earlier ones are still being replicated. The rowcount and lastrowid of
    # its writes then hold only if it commits, and a leader change is more likely to abort it.
    pipelined: bool = False
    # Whether foreign keys are enforced; PRAGMA foreign_keys can change this later. None uses the
    # database's default, which is on if it was created with that option or in data format 1.
    foreign_keys: bool | None = None
    # sqlite3's PARSE_DECLTYPES and PARSE_COLNAMES flags, which select the converters for values.
    detect_types: int = 0
    # How long a call keeps retrying on one server after another before it fails.
    timeout_s: float = 30.0
    # How long a write waits for another writer before it fails with "database is locked"; None
    # leaves that to timeout_s. sqlite3's `timeout` sets it, and PRAGMA busy_timeout changes it.
    busy_timeout_s: float | None = None
    # How long connect() keeps retrying while no server accepts a connection; 0 tries each server
    # once. None leaves that to timeout_s, so that a program can start before its servers.
    connect_timeout_s: float | None = None
    # Create the database if it does not exist.
    create: bool = False
    # The mode of SQLite's URIs: ro refuses writes, rwc implies create, and ro and rw override it.
    mode: str = ""
    user: str = ""
    password: str = field(default="", repr=False)
    tls: bool = False  # implied by each of the following three settings
    cafile: str = ""
    certfile: str = ""
    keyfile: str = ""

    def __post_init__(self) -> None:
        Consistency.parse(self.consistency)
        if self.isolation_level not in (*ISOLATION_LEVELS, "", None):
            raise InvalidSettingValue(
                f"invalid isolation_level {self.isolation_level!r}: use {', '.join(ISOLATION_LEVELS)} or None"
            )
        if self.mode not in {"", "ro", "rw", "rwc"}:
            raise InterfaceError(f"invalid mode {self.mode!r}: use ro, rw or rwc")
        if bool(self.certfile) != bool(self.keyfile):
            raise InterfaceError("certfile and keyfile must be given together")

    @property
    def secure(self) -> bool:
        """Whether connections to the servers use TLS."""
        return bool(self.tls or self.cafile or self.certfile)

    @classmethod
    def parse(cls, url: str, **more: Any) -> Self:
        """Parse ``dqlite://[USER[:PASSWORD]@]HOST[:PORT],.../DATABASE?NAME=VALUE``.

        Keyword arguments override the URL. Raises InterfaceError for an invalid URL (such as a file
        path) or an unknown setting, and TypeError for a value of a type that ``sqlite3`` also
        refuses. No error quotes a part of the URL that may belong to a password.
        """
        url = os.fsdecode(url)
        if url.startswith(f"file:{SCHEME}://"):  # from f"file:{database}?mode=ro" in a sqlite3 program
            base, _, query = url.removeprefix("file:").partition("?")
            url = f"{base}?{query.replace('?', '&')}"
        parts = URL_PATTERN.fullmatch(url)
        if parts is None:
            raise InterfaceError(INVALID_URL_MESSAGE)
        login, _, hosts = parts["servers"].rpartition("@")
        if PASSWORD_SIGN.search(unquote(hosts + parts["path"])):
            raise InterfaceError(INVALID_URL_MESSAGE)
        user, _, password = login.partition(":")
        values: dict[str, Any] = {
            "database": unquote(parts["path"].strip("/")),
            "user": unquote(user),
            "password": unquote(password),
        }
        extra_hosts = []
        for name, value in _parse_query(parts["query"] or ""):
            if name == "host":
                extra_hosts.append(value)
            else:
                values[name] = parse_url_value(name, value)
        addresses = parse_addresses(",".join(filter(None, (hosts, *extra_hosts))))
        if addresses:
            values["addresses"] = addresses
        return cls().with_changes(**{**values, **more})

    def with_changes(self, **changes: Any) -> Self:
        """Return a copy with some settings replaced. Raises InterfaceError for an unknown name."""
        changes = _from_sqlite3_arguments(changes)
        unknown = changes.keys() - SETTING_TYPES.keys()
        if unknown:
            names, known = ", ".join(sorted(unknown)), ", ".join(SETTING_TYPES)
            raise InterfaceError(f"unknown connection setting: {names}. The settings are {known}")
        return replace(self, **changes)


def _parse_query(query: str) -> list[tuple[str, str]]:
    """Return the parameters of a URL. Raises InterfaceError if a later error could quote a password."""
    parameters = parse_qsl(query, keep_blank_values=True)
    known = {*SETTING_TYPES, *IGNORED_SQLITE3_ARGUMENTS, "host", "timeout"}
    for name, value in parameters:
        if name not in known and PASSWORD_SIGN.search(unquote(query)):
            raise InterfaceError(
                f"unknown connection setting in the URL. {PASSWORD_ADVICE}. The settings are {', '.join(SETTING_TYPES)}"
            )
        if (name != "password" and "password=" in value.lower()) or (name == "host" and "@" in value):
            raise InterfaceError(INVALID_URL_MESSAGE)
    return parameters


def _from_sqlite3_arguments(changes: dict[str, Any]) -> dict[str, Any]:
    """Translate the arguments of ``sqlite3.connect`` into settings; other items pass through."""
    changes = {name: value for name, value in changes.items() if name not in IGNORED_SQLITE3_ARGUMENTS}
    optional = [name for name in ("busy_timeout_s", "connect_timeout_s") if changes.get(name) is not None]
    for name in changes.keys() & {"timeout", "timeout_s", *optional}:
        try:
            changes[name] = float(changes[name])
        except (TypeError, ValueError):
            raise TypeError(f"{name} must be a real number, not {changes[name]!r}") from None
    if "timeout" in changes:
        changes.setdefault("busy_timeout_s", changes["timeout"])
        changes.setdefault("timeout_s", max(changes.pop("timeout"), MIN_TIMEOUT_S))
    if changes.get("mode"):
        changes["create"] = changes["mode"] == "rwc"
    if "detect_types" in changes:
        changes["detect_types"] = index(changes["detect_types"])
    level = changes.get("isolation_level")
    if not isinstance(level, str | None):
        raise InvalidSettingType("isolation_level must be a str or None")
    if level is not None:
        changes["isolation_level"] = str.upper(level)
    if "autocommit" in changes:
        changes["autocommit"] = parse_autocommit(changes["autocommit"])
    return changes


def parse_autocommit(value: object) -> bool | None:
    """Return a value of sqlite3's ``autocommit`` as the setting of that name. Raises InvalidSettingValue."""
    if isinstance(value, bool):
        return value
    if isinstance(value, int) and value == -1:
        return None
    raise InvalidSettingValue("autocommit must be True, False, or sqlite3.LEGACY_TRANSACTION_CONTROL")


SETTING_TYPES = {one.name: str(one.type) for one in fields(Settings)}


def parse_url_value(name: str, text: str) -> str | bool | int | float:
    """Convert the text of a URL parameter to the type of the setting ``name``."""
    kind = "float" if name == "timeout" else SETTING_TYPES.get(name)
    if kind in {"bool", "bool | None"}:
        if text.lower() not in {"true", "false", "1", "0", "yes", "no"}:
            raise InterfaceError(f"invalid {name}={text!r} in the URL: use true or false")
        return text.lower() in {"true", "1", "yes"}
    if kind == "int" and text.isdecimal():
        return int(text)
    if kind in {"float", "float | None"}:
        try:
            return float(text)
        except ValueError:
            raise InterfaceError(f"invalid {name}={text!r} in the URL: use a number of seconds") from None
    return text


def parse_addresses(hosts: str) -> tuple[str, ...]:
    """Split a comma-separated list of hosts into ``host:port`` addresses.

    If only the last host has a port, as in ``a,b,c:2379``, that port applies to all hosts.
    """
    matches = [re.fullmatch(r"(\[[^\]]+\]|[^:\[\]]+)(?::(\d+))?", one) for one in _parts(hosts)]
    if None in matches:
        raise InterfaceError(
            f"invalid server list: use HOST[:PORT],... without a scheme such as http://. {PASSWORD_ADVICE}"
        )
    pairs = [(one[1], one[2]) for one in matches if one is not None]
    only_last_has_port = all(port is None for _, port in pairs[:-1])
    default = pairs[-1][1] if pairs and only_last_has_port and pairs[-1][1] else str(DEFAULT_PORT)
    return tuple(f"{host}:{port or default}" for host, port in pairs)


def _parts(hosts: str) -> list[str]:
    return [one.strip() for one in hosts.split(",") if one.strip()]


class LegacyTransactionControl(int):
    """The value -1 of ``sqlite3.LEGACY_TRANSACTION_CONTROL``, but falsy.

    Libraries compare ``autocommit`` with sqlite3's constant, while programs test ``if not
    connection.autocommit``. This value satisfies both.
    """

    def __bool__(self) -> bool:
        return False


LEGACY_TRANSACTION_CONTROL = LegacyTransactionControl(-1)
