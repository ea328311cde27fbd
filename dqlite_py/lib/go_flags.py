"""A parser for the flags of ``dqlite-py server``, which follow Go's syntax as etcd's do.

``-name`` equals ``--name``. The word after a flag is the flag's value, even if the word begins with
a dash, unless the word is itself a known flag. A boolean flag takes a value only after ``=``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dqlite_py.lib.config import SETTINGS, UNSUPPORTED_FLAGS, flag_aliases

INFO_FLAGS = {"h": "--help", "help": "--help", "version": "--version"}  # they print and exit


class WrongFlag(Exception):
    """The command line is invalid. ``unknown`` is the flag that does not exist, if any."""

    def __init__(self, text: str, unknown: str = "") -> None:
        super().__init__(text)
        self.unknown = unknown


def is_boolean_by_setting_flag() -> dict[str, bool]:
    """Return the flag names of all settings, each mapped to whether the flag is boolean."""
    every = {flag.name: flag.is_switch for flag in UNSUPPORTED_FLAGS}
    every.update((setting.name, setting.is_switch) for setting in SETTINGS)
    return {name: switch for one, switch in every.items() for name in flag_aliases(one)}


def commands_flags() -> dict[str, bool]:
    """Return all flag names of ``dqlite-py server``, each mapped to whether the flag is boolean.

    These are the flags of the settings, plus ``--config-file`` and ``--check-config``.
    """
    return {**is_boolean_by_setting_flag(), "config-file": False, "check-config": True}


def as_options(arguments: Sequence[str], is_switch: Mapping[str, bool]) -> list[str]:
    """Normalize Go-style flags to the form ``--name=value``.

    ``arguments`` is the command line after the subcommand, and ``is_switch`` maps each flag name to
    whether it is boolean. Raises WrongFlag, with etcd's message for a stray argument.
    """
    options: list[str] = []
    rest = list(arguments)
    while rest:
        argument = rest.pop(0)
        body = argument[2:] if argument.startswith("--") else argument[1:]
        if not argument.startswith("-") or not body:
            word = rest[0] if not body and rest else argument
            raise WrongFlag(f"'{word}' is not a valid flag{_remedy(word, options, is_switch)}")
        name, equals, value = body.partition("=")
        opposite = name.removeprefix("no-")
        if opposite != name and is_switch.get(opposite) and not equals:
            options.append(f"--{opposite}=false")
        elif name in INFO_FLAGS:
            options.append(INFO_FLAGS[name])
        elif name not in is_switch:  # fail now, or its value would be reported as the mistake
            raise WrongFlag(f"No such option '--{name}'.", unknown=f"--{name}")
        elif equals:
            options.append(f"--{name}={value}")
        elif is_switch[name]:
            options.append(f"--{name}=true")
        elif rest and not _is_flag(rest[0], is_switch):
            options.append(f"--{name}={rest.pop(0)}")
        else:
            raise WrongFlag(f"flag needs an argument: --{name}")
    return options


def _remedy(word: str, options: Sequence[str], is_switch: Mapping[str, bool]) -> str:
    """Return a hint that helps the user to correct a stray command-line argument.

    ``word`` is that argument: it is neither a flag nor a flag's value. ``options`` are the flags
    that were parsed before it. The hint is empty if the mistake is not a common one.
    """
    name, _, value = options[-1].removeprefix("--").partition("=") if options else ("", "", "")
    if is_switch.get(name) and word.lower() in ("true", "false"):
        return f"; write --{name}={word}"
    if word.partition("=")[0] in is_switch:
        return f"; write --{word}"
    if value.endswith(",") or word.startswith(","):
        return f"; write the value of --{name} without spaces"
    return ""


def _is_flag(word: str, is_switch: Mapping[str, bool]) -> bool:
    """Return whether a word is a known flag, rather than a value with a dash such as -1."""
    name = word.removeprefix("-").removeprefix("-").partition("=")[0]
    return word.startswith("-") and (name in is_switch or name in INFO_FLAGS or name.removeprefix("no-") in is_switch)


def values(options: Sequence[str]) -> dict[str, str] | None:
    """Convert flags of the form ``--name=value`` to a dict of keyword arguments.

    Dashes in a name become underscores. Return None if the flags include --help or --version.
    """
    if not set(options).isdisjoint(INFO_FLAGS.values()):
        return None
    pairs = (option.removeprefix("--").partition("=") for option in options)
    return {name.replace("-", "_"): value for name, _, value in pairs}
