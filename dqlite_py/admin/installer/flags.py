"""A list of command-line flags, and the file in which the installer saves it."""

from __future__ import annotations

import fnmatch
import json
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from dqlite_py.errors import InvalidSetting, StartRefused
from dqlite_py.lib.config.inheritance import DESTINATION_FLAGS
from dqlite_py.lib.config.parsing import parse_bool
from dqlite_py.lib.go_flags import WrongFlag, as_options, commands_flags
from dqlite_py.lib.text_files import read_text


def family(names: str) -> tuple[str, ...]:
    """Return the names of the server's flags that have a form such as ``*-file``."""
    return tuple(fnmatch.filter(commands_flags(), names))


ROLE_FLAGS: Final = ("cluster-init", "server", "initial-cluster")  # a service needs one of them
RESTORE_FLAGS: Final = (*family("restore*"), "bump-revision", "mark-compacted")  # they apply only to the first start
SOURCE_FLAGS: Final = frozenset(family("restore*")) - {"restore-identity"}  # they select the restored state
CERTIFICATE_FLAGS: Final = ("address", "tls-san")  # they are saved, but the server does not get them
FOLLOWING_FLAGS: Final = ("follow-address", "address-interface", "exclude-addresses")  # the installer chooses them
ADVERTISE_FLAGS: Final = family("*advertise-*-urls")
LISTEN_FLAGS: Final = family("listen-*-urls")


def name_of(word: str) -> str:
    """Return the name of the flag ``--name`` or ``--name=value``."""
    return word.partition("=")[0].removeprefix("--")


def value_of(word: str) -> str:
    """Return the value of the flag ``--name=value``; "" for ``--name``."""
    return word.partition("=")[2]


def is_bucket(word: str) -> bool:
    """Return whether a flag names a place in S3."""
    return name_of(word) in (*DESTINATION_FLAGS, "restore") and value_of(word).lower().startswith("s3://")


def config_line(word: str) -> str:
    """Return the flag ``--name=value`` as a line of a configuration file, in quotes for a message."""
    return f"'{name_of(word)}: {json.dumps(value_of(word))}'"


def either_form(*names: str) -> list[str]:
    """Return these names with and without the prefix ``no-``."""
    return [prefix + name.removeprefix("no-") for name in names for prefix in ("", "no-")]


class Flags(tuple[str, ...]):
    """Flags in the form ``--name`` or ``--name=value``, in order. A name may occur several times."""

    __slots__ = ()

    def plus(self, words: Iterable[str]) -> Flags:
        """Return these flags followed by ``words``."""
        return Flags((*self, *words))

    def only(self, *names: str) -> Flags:
        """Return the flags with these names."""
        return Flags(word for word in self if name_of(word) in names)

    def without(self, *names: str) -> Flags:
        """Return the flags with other names."""
        return Flags(word for word in self if name_of(word) not in names)

    def values(self, *names: str) -> list[str]:
        """Return the values that are not empty."""
        return [value for word in self.only(*names) if (value := value_of(word))]

    def value(self, name: str) -> str:
        """Return the last value of a flag, which is the one that the server uses; "" if there is none."""
        return ["", *self.values(name)][-1]

    def items(self, *names: str) -> list[str]:
        """Return the items of flags whose values are lists."""
        return [item.strip() for value in self.values(*names) for item in value.split(",") if item.strip()]

    def is_on(self, name: str) -> bool:
        """Return whether a boolean flag is on for the server. An invalid one is off; the validation reports it."""
        with suppress(WrongFlag, InvalidSetting):
            for option in as_options(self.only(*either_form(name)), {name: True})[-1:]:
                return parse_bool(name, value_of(option) or True)
        return False

    def with_defaults(self, *words: str) -> Flags:
        """Return these flags followed by those of ``words`` whose names are missing in either form."""
        return self.plus(word for word in words if not self.only(*either_form(name_of(word))))

    def as_mapping(self) -> dict[str, str]:
        """Return the last value of each flag by its name."""
        return {name_of(word): value_of(word) for word in self}

    def as_text(self) -> str:
        """Return the content of the file of saved flags, which every release reads."""
        return "".join(f"{word}\n" for word in self)


def read_flags(path: Path) -> Flags:
    """Return the flags that are saved in a file, if it exists. Raises StartRefused if it is malformed."""
    lines = [line for line in read_text(path).split("\n") if line.strip()]
    for line in lines:
        if not re.match(r"--[\w-]+(=|$)", line):
            raise StartRefused(reason=f"{path} has the line '{line}', but each line must be --name or --name=value")
    return Flags(lines)
