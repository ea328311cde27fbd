"""Parsing of ``--config-file``, which is YAML or JSON as for etcd, or else TOML.

The parser tolerates byte order marks, UTF-16, non-breaking spaces and any line endings. It records
each key's line for error messages.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import yaml

from dqlite_py.lib.config.etcd_flags import NO_DISCOVERY_REASON, flag_aliases
from dqlite_py.lib.config.misspellings import (
    Misspelling,
    intended_setting,
    is_in_vocabulary,
    nearest,
    normalize_name,
    resembles_protected_setting,
)
from dqlite_py.lib.config.settings import IneffectiveSettingNotice
from dqlite_py.lib.config.sources import SettingsFile, flag_names
from dqlite_py.lib.text_files import NotText, decode_text

_SIDE = ("cert-file", "key-file", "client-cert-auth", "trusted-ca-file", "auto-tls")
_DIALLING = ("client-cert-file", "client-key-file")

SECTIONS: Mapping[str, Mapping[str, str]] = {
    "client-transport-security": {
        **{key: key for key in (*_SIDE, *_DIALLING)},
        "allowed-hostname": "client-cert-allowed-hostname",
        "allowed-hostnames": "client-cert-allowed-hostname",
    },
    "peer-transport-security": {
        **{key: f"peer-{key}" for key in (*_SIDE, *_DIALLING)},
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-cns": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
        "allowed-hostnames": "peer-cert-allowed-hostname",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
    "socket-options": {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
}
"""etcd's sections: the keys in each, and the flags that they stand for."""

_TABLES = ("feature-gates",)  # settings whose value may be a table

# Keys from old sample files of etcd and from k3s. They resemble settings, but are no typos.
_OBSOLETE: Mapping[str, str] = {
    "advertise-peer-urls": "initial-advertise-peer-urls",
    "ca-file": "trusted-ca-file",
    "debug": "log-level",
    "log-output": "log-outputs",
    "log-package-levels": "log-level",
    "peer-ca-file": "peer-trusted-ca-file",
    "peer-client-cert-auth": "client-cert-auth",
}
_EXTENSION_PREFIX = "x-"  # of keys that are meant for other tools
# If a typo left one of these unset, the server would found an empty cluster in another directory,
# or accept connections without authentication. ``misspellings`` covers the other security settings.
_CRITICAL = frozenset({"data-dir", "client-transport-security", "peer-transport-security"})


def read_config_file(path: str) -> dict[str, Any]:
    """Read a settings file, and return a flat dict from flag name to value.

    A file named ``*.toml`` is parsed as TOML, and any other file as YAML or JSON. As in etcd, an
    unknown key is ignored; the result's ``notices`` lists such keys. Raises InvalidSetting if the
    file cannot be read or is malformed. It is also raised for an unknown key that resembles
    data-dir or a security section. ``load`` decides about keys that resemble other settings.
    """
    settings = SettingsFile(path)
    try:
        with open(path, "rb") as file:
            text = decode_text(file.read())
        # Text from web pages has non-breaking spaces, and old editors end lines with CR.
        text = text.replace("\u00a0", " ").replace("\r\n", "\n").replace("\r", "\n")
        is_toml = path.lower().endswith(".toml")
        entries = toml_entries(text) if is_toml else yaml_entries(text)
    except OSError as error:
        raise settings.error_at(error.strerror or str(error)) from None
    except (MalformedSettingsFile, NotText) as error:
        raise settings.error_at(str(error), error.line) from None
    except RecursionError:
        raise settings.error_at("the file is nested too deeply") from None
    _flatten(settings, entries or [])
    settings.is_blank = entries is None or bool(settings.notices and not settings)
    return settings


def _flatten(settings: SettingsFile, entries: list[SettingsEntry]) -> None:
    flags = [name for one in flag_names() for name in flag_aliases(one)]
    for name, entry in _settings(settings, entries, [*flags, *SECTIONS]):
        section = SECTIONS.get(name)
        if section is None:
            value = entry.value
            if value and _is_table(value):
                if name not in _TABLES:
                    raise settings.error_at(f"{entry.key} must be a value, not a mapping", entry.line)
                value = {one.key: one.value for one in value}
            settings.add_setting(name, value, entry.key, entry.line)
        elif entry.value is not None:
            if not _is_table(entry.value):
                raise settings.error_at(f"{entry.key} must be a mapping of settings", entry.line)
            for key, inner in _settings(settings, entry.value, section, name):
                settings.add_setting(section[key], inner.value, inner.key, inner.line)


def _is_table(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(one, SettingsEntry) for one in value)


def _settings(
    settings: SettingsFile, entries: list[SettingsEntry], known: Iterable[str], section: str = ""
) -> Iterator[tuple[str, SettingsEntry]]:
    """Match the entries of a settings file to the setting names in ``known``.

    Yield a (setting name, entry) pair for each match. Case, dashes and underscores are ignored, so
    ``data_dir`` and ``Data-Dir`` both match ``data-dir``. An unknown key adds a warning to
    ``settings.notices``. If ignoring the key would be dangerous, InvalidSetting is raised instead.
    """
    names = {normalize_name(name): name for name in known}
    given = {names.get(normalize_name(entry.key)) for entry in entries}
    # Without data-dir, the name determines the data directory.
    critical = (_CRITICAL if "data-dir" in given else _CRITICAL | {"name"}) - given
    for entry in entries:
        if name := names.get(normalize_name(entry.key)):
            yield name, entry
        else:
            settings.notices.append(_ignored(settings, entry, names.values(), critical))
            if entry.key not in _OBSOLETE:
                settings.misspellings += _misspellings(settings, entry, section)


def _ignored(
    settings: SettingsFile, entry: SettingsEntry, known: Collection[str], critical: frozenset[str]
) -> IneffectiveSettingNotice:
    """Return the warning for an unknown key in the settings file.

    Raise InvalidSetting instead if the key looks like a misspelling of a setting in ``critical``,
    or if it configures etcd's discovery, which is not supported.
    """
    if entry.key == "discovery-config" and entry.value:  # etcd does not ignore it
        raise settings.error_at(f"{entry.key}: {NO_DISCOVERY_REASON}", entry.line)
    place = f"{entry.key} ({settings.path}, line {entry.line})"
    if replacement := _OBSOLETE.get(entry.key):
        return IneffectiveSettingNotice(place, f"etcd ignores this key too; the current setting is {replacement}")
    suggestion = nearest(entry.key, known)
    hint = f"; did you mean {suggestion}?" if suggestion else ""
    if suggestion in critical:
        raise settings.error_at(f"unknown setting {entry.key!r}{hint}", entry.line)
    return IneffectiveSettingNotice(place, f"unknown setting{hint}")


def _misspellings(settings: SettingsFile, entry: SettingsEntry, section: str) -> Iterator[Misspelling]:
    """Yield the keys of an unknown entry in ``section`` that evidently stand for a backup or security setting."""
    port = section.removesuffix("transport-security") if section.endswith("transport-security") else ""
    for path, inner in _unused_keys(entry):
        if port and (key := nearest(path, SECTIONS[section])):
            meant, hint = SECTIONS[section][key], key
        elif resembles_protected_setting(inner.key) and (found := intended_setting(port + inner.key)):
            meant, hint = found, found if inner is entry and not section else f"{found} at the top level"
        else:
            continue
        remedy = f"If the key is meant for another tool, prefix it with {_EXTENSION_PREFIX}"
        error = settings.error_at(f"unknown setting {path!r}; did you mean {hint}? {remedy}", inner.line)
        yield Misspelling(meant, inner.value, error)


def _unused_keys(entry: SettingsEntry, parents: str = "") -> Iterator[tuple[str, SettingsEntry]]:
    """Yield an unknown entry and those nested in it, innermost first, each with its dotted path.

    An entry that serves as a YAML anchor, is meant for another tool, or has ``enabled: false`` is skipped.
    """
    if entry.is_anchor or entry.key.startswith(_EXTENSION_PREFIX):
        return
    nested = entry.value if _is_table(entry.value) and is_in_vocabulary(entry.key) else ()
    if any(inner.key == "enabled" and str(inner.value).lower() == "false" for inner in nested):
        return
    for inner in nested:
        yield from _unused_keys(inner, f"{parents}{entry.key}.")
    yield parents + entry.key, entry


# --- parsing --------------------------------------------------------------------------------------
_CURLY_QUOTES = ("\u201c", "\u201d", "\u201e", "\u2018", "\u2019", "\u201a")

YAML_MERGE_TAG = "tag:yaml.org,2002:merge"


class MalformedSettingsFile(ValueError):
    """The file has invalid syntax. ``line`` is the location, or 0 if unknown."""

    def __init__(self, reason: str, line: int = 0) -> None:
        super().__init__(" ".join(reason.split()))
        self.line = line


class SettingsEntry(NamedTuple):
    """One key of the settings file, with its value and line number.

    If the value is a nested mapping, it is stored as a list of entries.
    """

    key: str
    value: Any
    line: int
    is_anchor: bool = False  # a YAML alias elsewhere in the file refers to this value


def toml_entries(text: str) -> list[SettingsEntry] | None:
    """Parse TOML into entries; None if there are none. Raises MalformedSettingsFile."""
    try:
        return list(_of_toml(tomllib.loads(text), text, "")) or None
    except tomllib.TOMLDecodeError as error:
        line = re.search(r" \(at line (\d+), column \d+\)", str(error))
        reason = str(error).replace(line[0], "") if line else str(error)
        raise MalformedSettingsFile(reason, int(line[1]) if line else 0) from None


def _of_toml(table: dict[str, Any], text: str, section: str) -> Iterator[SettingsEntry]:
    header = re.search(rf"^\s*\[\s*{re.escape(section)}\s*\]", text, re.MULTILINE)
    start = header.start() if section and header else 0
    for key, value in table.items():
        match = re.compile(rf"^[\[\s\"']*{re.escape(key)}\b", re.MULTILINE).search(text, start)
        line = text.count("\n", 0, match.end()) + 1 if match else 0
        is_table = isinstance(value, dict)
        yield SettingsEntry(key, list(_of_toml(value, text, key)) if is_table else value, line)


class _Loader(yaml.SafeLoader):
    """A YAML loader for settings files, which also allows tabs between tokens.

    Unquoted scalars stay strings unless they are null, a boolean or a decimal integer.
    """

    yaml_implicit_resolvers: dict[str | None, Any] = {}  # noqa: RUF012 - as the class above has it

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.aliased: set[yaml.Node | None] = set()

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        """Return the next node, and record it in ``aliased`` if an alias refers to it."""
        is_alias = self.check_event(yaml.AliasEvent)
        node = super().compose_node(parent, index)
        if is_alias:
            self.aliased.add(node)
        return node

    def scan_to_next_token(self) -> None:
        """Skip whitespace between tokens, including tabs unless they would be indentation."""
        super().scan_to_next_token()
        while self.peek() == "\t" and (self.flow_level or self._line_has_begun()):
            self.forward()
            super().scan_to_next_token()

    def _line_has_begun(self) -> bool:
        return bool(self.buffer[self.pointer - self.column : self.pointer].strip())


for _tag, _form, _first in (
    ("null", r"~|null|Null|NULL|", ["~", "n", "N", ""]),
    ("bool", r"true|True|TRUE|false|False|FALSE", list("tTfF")),
    ("int", r"0|-?[1-9][0-9]*", list("-0123456789")),
    ("merge", r"<<", ["<"]),
):
    _Loader.add_implicit_resolver(f"tag:yaml.org,2002:{_tag}", re.compile(rf"^(?:{_form})$"), _first)


def yaml_entries(text: str) -> list[SettingsEntry] | None:
    """Parse YAML or JSON into entries; None if it is empty. Raises MalformedSettingsFile."""
    # Trailing tabs are invisible, so they must not cause an error.
    loader = _Loader(re.sub(r"[ \t]+$", "", text, flags=re.MULTILINE))
    try:
        node = loader.get_single_node()
        if node is None:
            return None
        if not isinstance(node, yaml.MappingNode):
            raise MalformedSettingsFile(
                "the file must contain a mapping of settings, such as `name: n1`", node.start_mark.line + 1
            )
        return _of_yaml(loader, node)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        raise MalformedSettingsFile(
            _explain_yaml_error(error.problem or str(error)), mark.line + 1 if mark else 0
        ) from None
    except yaml.YAMLError as error:
        raise MalformedSettingsFile(str(error)) from None
    finally:
        loader.dispose()


def _explain_yaml_error(problem: str) -> str:
    if r"'\t'" in problem:
        return "the line is indented with a tab; use spaces"
    return f"invalid YAML: {problem}"


def _pairs(loader: _Loader, node: yaml.MappingNode) -> list[tuple[yaml.Node, yaml.Node]]:
    """Return the key-value pairs of a YAML mapping, with YAML's merge key ``<<`` expanded.

    The mapping's own keys override merged ones.
    """
    own = [pair for pair in node.value if pair[0].tag != YAML_MERGE_TAG]
    names = {str(key.value) for key, _ in own}
    loader.flatten_mapping(node)  # prepends the merged pairs
    merged = node.value[: len(node.value) - len(own)]
    return [pair for pair in merged if str(pair[0].value) not in names] + own


def _of_yaml(loader: _Loader, node: yaml.MappingNode) -> list[SettingsEntry]:
    entries = []
    for key, value in _pairs(loader, node):
        line = key.start_mark.line + 1
        if not isinstance(key, yaml.ScalarNode):
            raise MalformedSettingsFile("a key must be a string", line)
        is_anchor = value in loader.aliased and value.start_mark.index > key.start_mark.index
        if isinstance(value, yaml.MappingNode):
            entries.append(SettingsEntry(key.value, _of_yaml(loader, value), line, is_anchor))
            continue
        if isinstance(value, yaml.ScalarNode) and value.value.startswith(_CURLY_QUOTES):
            raise MalformedSettingsFile(f'{key.value}: the value has typographic quotes; use straight quotes (")', line)
        entries.append(SettingsEntry(key.value, loader.construct_object(value, deep=True), line, is_anchor))
    return entries
