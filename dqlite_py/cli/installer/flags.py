"""A list of command-line flags, and the file in which the installer saves it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dqlite_py.cli.go_flags import WrongFlag, as_options
from dqlite_py.config.parsing import parse_bool
from dqlite_py.errors import InvalidSetting, StartRefused
from dqlite_py.text_files import read_text

# Patterns for the names of flags.
ROLE_FLAGS: Final = "cluster-init|server|initial-cluster"  # a service needs one of them
RESTORE_FLAGS: Final = "restore(-[a-z]+)?|bump-revision|mark-compacted"  # they apply only to the first start
SOURCE_FLAGS: Final = "restore(?!-identity)(-[a-z]+)?"  # those among them that select the restored state
CERTIFICATE_FLAGS: Final = "address|tls-san"  # they are saved, but the server does not get them
FOLLOWING_FLAGS: Final = "follow-address|address-interface|exclude-addresses"  # the installer chooses them


def name_of(word: str) -> str:
    """Return the name of the flag ``--name`` or ``--name=value``."""
    return word.partition("=")[0].removeprefix("--")


def is_bucket(word: str) -> bool:
    """Return whether a flag names a place in S3."""
    return bool(re.match("--(snapshot-dir|snapshot-mirror|restore)=s3://", word, re.IGNORECASE))


def config_line(word: str) -> str:
    """Return the flag ``--name=value`` as a line of a configuration file, in quotes for a message."""
    return f"'{name_of(word)}: {json.dumps(word.partition('=')[2])}'"


def either_form(names: Iterable[str]) -> str:
    """Return the pattern for these flags with and without the prefix ``no-``."""
    return "|".join(f"(no-)?{re.escape(name.removeprefix('no-'))}" for name in names)


@dataclass(frozen=True, slots=True)
class Flags:
    """Flags in the form ``--name`` or ``--name=value``, in order. A name may occur several times.

    An argument ``names`` is a regular expression that must match a whole name.
    """

    words: tuple[str, ...] = ()

    def __iter__(self) -> Iterator[str]:
        return iter(self.words)

    def __bool__(self) -> bool:
        return bool(self.words)

    def plus(self, words: Iterable[str]) -> Flags:
        """Return these flags followed by ``words``."""
        return Flags((*self.words, *words))

    def only(self, names: str) -> Flags:
        """Return the flags with these names."""
        return Flags(tuple(word for word in self if re.fullmatch(names, name_of(word))))

    def without(self, names: str) -> Flags:
        """Return the flags with other names."""
        return Flags(tuple(word for word in self if not re.fullmatch(names, name_of(word))))

    def values(self, names: str) -> list[str]:
        """Return the values that are not empty."""
        return [value for word in self.only(names) if (value := word.partition("=")[2])]

    def value(self, name: str) -> str:
        """Return the last value of a flag, which is the one that the server uses; "" if there is none."""
        return ["", *self.values(name)][-1]

    def items(self, names: str) -> list[str]:
        """Return the items of flags whose values are lists."""
        return [item.strip() for value in self.values(names) for item in value.split(",") if item.strip()]

    def is_on(self, name: str) -> bool:
        """Return whether a boolean flag is on for the server. An invalid one is off; the validation reports it."""
        with suppress(WrongFlag, InvalidSetting):
            for option in as_options(self.only(either_form([name])).words, {name: True})[-1:]:
                return parse_bool(name, option.partition("=")[2] or True)
        return False

    def with_defaults(self, *words: str) -> Flags:
        """Return these flags followed by those of ``words`` whose names are missing in either form."""
        return self.plus(word for word in words if not self.only(either_form([name_of(word)])))

    def as_mapping(self) -> dict[str, str]:
        """Return the last value of each flag by its name."""
        return {name_of(word): word.partition("=")[2] for word in self}

    def as_text(self) -> str:
        """Return the content of the file of saved flags, which every release reads."""
        return "".join(f"{word}\n" for word in self)


def read_flags(path: Path) -> Flags:
    """Return the flags that are saved in a file, if it exists. Raises StartRefused if it is malformed."""
    lines = [line for line in read_text(path).split("\n") if line.strip()]
    for line in lines:
        if not re.match(r"--[\w-]+(=|$)", line):
            raise StartRefused(reason=f"{path} has the line '{line}', but each line must be --name or --name=value")
    return Flags(tuple(lines))
