"""The sources of settings and their precedence: command line, environment and settings file."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config.backup_settings import RECOVERY_ONLY_FLAGS
from dqlite_py.lib.config.declaration import ENV_PREFIX, ETCD_ENV_PREFIX, Setting, env_variable_name
from dqlite_py.lib.config.etcd_flags import UNSUPPORTED_FLAGS, UnsupportedFlag, flag_aliases
from dqlite_py.lib.config.misspellings import Misspelling, misspelled_variables, nearest
from dqlite_py.lib.config.settings import SETTINGS, IneffectiveSettingNotice

# Variables that are not settings. Kubernetes, for example, sets some for a service named "etcd".
_NOT_OURS = ("ETCD_VERSION", "ETCD_CONFIG_FILE", "ETCD_UNSUPPORTED_ARCH", "DQLITE_PY_CONFIG_FILE")
_MAY_BE_EMPTY = frozenset(setting.name for setting in SETTINGS if setting.may_be_empty)


@dataclass(frozen=True, slots=True)
class UnparsedSettingValue:
    """The unparsed value of a setting, and the flag or variable that supplied it."""

    source: str  # "--name", or the name of a variable
    value: Any


def flag_names() -> list[str]:
    """Return the names of all server settings, and of the etcd flags that are not supported here.

    Aliases with the prefix ``experimental-`` are not included.
    """
    served = [setting.name for setting in SETTINGS]
    return [*served, *(flag.name for flag in UNSUPPORTED_FLAGS if flag.name not in served)]


def find_config_file(flag: str | None, environ: Mapping[str, str]) -> str:
    """Return the path of the settings file that the flag or else a variable names, or ""."""
    variables = (environ.get(f"{prefix}CONFIG_FILE") for prefix in (ENV_PREFIX, ETCD_ENV_PREFIX))
    return next(filter(None, (flag, *variables)), "")


class SettingsFile(dict[str, Any]):
    """The content of a settings file, as a dict from flag name to value.

    It also records each setting's line number, for error messages.
    """

    def __init__(self, path: str) -> None:
        super().__init__()
        self.path = path
        self.is_blank = False  # the file has no key, not even one without a value
        self.notices: list[IneffectiveSettingNotice] = []  # about keys that are not settings
        self.misspellings: list[Misspelling] = []
        self._locations: dict[str, tuple[int, str]] = {}

    def add_setting(self, flag: str, value: Any, key: str, line: int) -> None:
        """Add the setting found at ``line``. Raises InvalidSetting if it is a duplicate."""
        if flag in self:
            earlier, _ = self._locations[flag]
            raise self.error_at(f"duplicate key {key!r}, first set in line {earlier}", line)
        self[flag] = value
        self._locations[flag] = (line, key)

    def error_at(self, reason: str, line: int = 0) -> InvalidSetting:
        """Return an InvalidSetting error that names the file and the line."""
        place = f"{self.path}, line {line}" if line else self.path
        return InvalidSetting(setting="config-file", reason=f"{place}: {reason}")

    def error_with_file_location(self, error: InvalidSetting) -> InvalidSetting:
        """Return a copy of ``error`` that names the invalid setting's line and key in this file.

        Return ``error`` unchanged if this file does not contain that setting.
        """
        for name in flag_aliases(error.setting):
            if name in self._locations:
                line, key = self._locations[name]
                return self.error_at(f"{key}: {error.reason}", line)
        return error


class SettingSources:
    """Looks up settings in flags, environment variables and a file, with etcd's precedence.

    If the settings file is not empty, variables and flags are ignored. Only the disaster recovery
    flags, such as ``--cluster-reset``, still apply then. Without a file, a flag overrides a
    variable, and ``DQLITE_PY_*`` overrides ``ETCD_*``.

    The keys of ``flags`` and ``file`` are flag names. A flag whose value is None was not given.
    """

    def __init__(self, flags: Mapping[str, Any], environ: Mapping[str, str], file: Mapping[str, Any]) -> None:
        self.notices = list(file.notices) if isinstance(file, SettingsFile) else []
        self._flags = {name: value for name, value in flags.items() if value is not None}
        self._environ = environ
        self._file = file
        if file:
            self._warn_of_overridden()
        else:
            self._warn_of_unknown()

    def find(self, name: str) -> UnparsedSettingValue | None:
        """Return the value that was given for the flag ``name``, or None."""
        if self._file and not (name in RECOVERY_ONLY_FLAGS and name in self._flags):
            return next(
                (UnparsedSettingValue(f"--{one}", self._file[one]) for one in flag_aliases(name) if one in self._file),
                None,
            )
        flags = [UnparsedSettingValue(f"--{one}", self._flags[one]) for one in flag_aliases(name) if one in self._flags]
        variables = [UnparsedSettingValue(one, self._environ[one]) for one in self._set_variables(name)]
        if flags:
            for shadowed in variables:
                notice = IneffectiveSettingNotice(shadowed.source, f"{flags[0].source} overrides it")
                if notice not in self.notices:
                    self.notices.append(notice)
        candidates = flags or variables
        return candidates[0] if candidates else None

    def value(self, setting: Setting) -> Any:
        """Return the parsed value of ``setting``, or its default. Raises InvalidSetting."""
        given = self.find(setting.name)
        value = setting.default if given is None or given.value is None else given.value
        return setting.parse(setting.name, value)

    def check_unsupported(self, flag: UnsupportedFlag) -> None:
        """Check the value given for ``flag``, an etcd flag that this server does not implement.

        A non-default value adds a warning to ``notices``, or raises InvalidSetting if
        ``flag.is_refused``. A malformed value always raises InvalidSetting, as it is an error in
        etcd too.
        """
        given = self.find(flag.name)
        if given is None or given.value is None:
            return
        value = flag.parse(flag.name, given.value)
        if value == flag.parse(flag.name, flag.default):
            return
        if flag.is_refused:
            raise InvalidSetting(setting=flag.name, reason=flag.reason)
        self.notices.append(IneffectiveSettingNotice(given.source, flag.reason))

    def check_misspellings(self, values: Mapping[str, Any]) -> None:
        """Raise InvalidSetting if an unknown name asks for a protection that the parsed ``values`` lack.

        Other unknown names have a warning in ``notices`` afterwards.
        """
        suspects = list(self._file.misspellings) if isinstance(self._file, SettingsFile) else []
        for variable in misspelled_variables(self._environ):
            if all(notice.setting != variable.error.setting for notice in self.notices):
                self.notices.append(IneffectiveSettingNotice(variable.error.setting, variable.error.reason))
            # A file replaces a correctly spelled variable too, which is an error only for the recipients.
            if not self._file or variable.meant == "snapshot-recipients":
                suspects.append(variable)
        for suspect in suspects:
            if suspect.loses_protection({name: value for name, value in values.items() if self.find(name)}):
                raise suspect.error

    def find_overridden(self, name: str) -> str:
        """Return the flag or variable for ``name`` that the settings file replaces; empty if there is none."""
        given = [f"--{name}"] if self._flags.get(name) else self._set_variables(name)
        return given[0] if given and self._file else ""

    def _set_variables(self, name: str) -> list[str]:
        every = [
            env_variable_name(one, prefix) for prefix in (ENV_PREFIX, ETCD_ENV_PREFIX) for one in flag_aliases(name)
        ]
        may_be_empty = name in _MAY_BE_EMPTY
        return [one for one in every if one in self._environ and (self._environ[one] or may_be_empty)]

    def _warn_of_overridden(self) -> None:
        given = [f"--{name}" for name in self._flags if name not in RECOVERY_ONLY_FLAGS]
        given += [one for name in flag_names() for one in self._set_variables(name)]
        self.notices += [
            IneffectiveSettingNotice(one, "--config-file replaces all flags and environment variables") for one in given
        ]

    def _warn_of_unknown(self) -> None:
        names = [name for env_name in flag_names() for name in flag_aliases(env_name)]
        for prefix in (ENV_PREFIX, ETCD_ENV_PREFIX):
            known = {env_variable_name(name, prefix) for name in names}
            for env_name in sorted(self._environ):
                if not env_name.startswith(prefix) or env_name in known or env_name in _NOT_OURS:
                    continue
                meant = nearest(env_name.removeprefix(prefix), names)
                hint = f"; did you mean {env_variable_name(meant, prefix)}?" if meant else ""
                # Other DQLITE_PY_ variables may be meant for the client commands.
                if hint or prefix == ETCD_ENV_PREFIX:
                    self.notices.append(IneffectiveSettingNotice(env_name, f"unknown setting{hint}"))
