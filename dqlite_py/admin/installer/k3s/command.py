"""Finds ``k3s server`` in a command line that starts it through a shell or ``env``. This module runs nothing."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Final

UNKNOWN: Final = "\0"  # stands for text that only running the command would reveal
_SHELLS: Final = ("sh", "ash", "bash", "dash", "ksh", "zsh")
_EXPANSION: Final = r"\$\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\)|`[^`]*`|\$\{[^}]*\}|\$\w+|\$[@*$?#!]"
_PART: Final = rf"""(?>'[^']*'|"(?>\\.|{_EXPANSION}|[^"])*"|\\.|{_EXPANSION}|[^\s;&|<>()])"""
_TOKEN: Final = re.compile(rf"#.*|[\d&]?[<>]+&?[ \t]*{_PART}*|(?P<word>{_PART}+)|(?P<end>[;&|()\n])")
_ASSIGNMENT: Final = re.compile(r"([A-Za-z_]\w*)=(.*)", re.DOTALL)
_CONTROL_WORDS: Final = ("if", "case", "for", "while", "until")


def server_command(words: Sequence[str], environment: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Return the command line and the variables that k3s gets. Both may contain ``UNKNOWN``."""
    for index in range(len(words) - 1):
        if words[index] == "server":
            break
        if re.fullmatch("-[a-z]*c[a-z]*", words[index]) and any(
            os.path.basename(one) in _SHELLS for one in words[:index]
        ):
            found = _read_script(words[index + 1], {**environment, **_assignments(words[:index])})
            return found or ([words[0], UNKNOWN], dict(environment))
    if "server" not in words[1:]:  # a script may add flags
        return [words[0], UNKNOWN, *words[1:]], dict(environment)
    before = words[: words.index("server", 1)]
    start = max((index for index, word in enumerate(before) if _is_k3s(before[:index], word)), default=0)
    return list(words[start:]), {**environment, **_assignments(before[:start])}


def _is_k3s(before: Sequence[str], word: str) -> bool:
    is_value = _ASSIGNMENT.match(word) or word.startswith("-") or (before and before[-1] in ("-d", "--data-dir"))
    return not is_value and os.path.basename(word).startswith("k3s")


def _assignments(words: Sequence[str]) -> dict[str, str]:
    return {match[1]: match[2] for match in map(_ASSIGNMENT.match, words) if match}


def _read_script(script: str, environment: Mapping[str, str]) -> tuple[list[str], dict[str, str]] | None:
    """Follow the assignments of a script up to the command that starts k3s."""
    variables, exported, unset = dict(environment), set(environment), ""
    for written in _commands(script):
        is_export = written[0] == "export"
        count = len(written) if is_export else len(list(takewhile(_ASSIGNMENT.match, written)))
        head = [field for word in written[:count] for field in _fields(word, variables, unset, splits=False)]
        words = [field for word in written[count:] for field in _fields(word, variables, unset, splits=True)]
        if not words:
            variables |= _assignments(head)
            exported |= {word.partition("=")[0] for word in head[1:] if is_export}
        elif words[0] in (".", "source", "eval", "read", *_CONTROL_WORDS):  # these may set any variable
            unset = UNKNOWN
        elif "server" in words[1:] and words[0] not in ("echo", "printf", "logger"):
            passed = {name: value for name, value in variables.items() if name in exported} | _assignments(head)
            command, passed = server_command(words[1:] if words[0] == "exec" else words, passed)
            return [command[0], UNKNOWN, *command[1:]] if unset else command, passed
    return None


def _commands(script: str) -> Iterator[list[str]]:
    """Yield the words of each simple command as they are written, without redirections and comments."""
    words: list[str] = []
    for token in _TOKEN.finditer(script.replace("\\\n", "") + "\n"):
        if token["word"]:
            words.append(token["word"])
        elif token["end"] and words:
            yield words
            words = []


def _fields(word: str, variables: Mapping[str, str], unset: str, *, splits: bool) -> list[str]:
    """Return the arguments that the shell makes of a word. ``unset`` is the value of a missing variable."""

    def expand(text: str) -> str:
        if text[0] == "\\":
            return text[1]
        name = re.fullmatch(r"\$\{?([A-Za-z_]\w*)\}?", text)
        return variables.get(name[1], UNKNOWN if name[1] in ("HOME", "HOSTNAME", "PWD") else unset) if name else UNKNOWN

    fields: list[list[str]] = [[]]
    for part in re.findall(_PART, word):
        if len(part) == 1 or part[0] == "\\":
            fields[-1].append(part[-1])
        elif part[0] == "'":
            fields[-1].append(part[1:-1])
        elif part[0] == '"':
            fields[-1].append(re.sub(rf'\\[$`"\\]|{_EXPANSION}', lambda match: expand(match[0]), part[1:-1]))
        else:
            first, *others = re.split("[ \t\n]+", expand(part)) if splits else [expand(part)]
            fields[-1] += [first] if first else []
            fields += [[one] if one else [] for one in others]
    return ["".join(parts) for parts in fields if parts]
