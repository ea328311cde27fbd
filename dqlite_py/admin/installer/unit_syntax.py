"""The syntax of command lines in systemd's unit files, as in systemd.syntax(7). This module is pure."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from typing import Final

SPECIFIER: Final = "\0"  # stands for a value such as that of %H, which only systemd knows
_COMMENT: Final = r"[ \t]*[#;].*\n"
_CONTINUATION: Final = rf"\\\n(?:{_COMMENT})*"
_EXEC_START: Final = re.compile(rf"^[ \t]*ExecStart[ \t]*=((?:{_CONTINUATION}|\\.|.)*)", re.MULTILINE)
_QUOTED: Final = r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*\""""
_ESCAPE: Final = r"\\(?:x[0-9a-fA-F]{2}|[0-3][0-7]{2}|u[0-9a-fA-F]{4}|U000[0-9a-fA-F]{5}|.)"
_CHARACTER_BY_ESCAPE: Final = dict(zip("abfnrstv\\\"'", "\a\b\f\n\r \t\v\\\"'", strict=True))


def find_commands(unit_text: str) -> list[re.Match[str]]:
    """Return the ExecStart= directives. The first group of each match is its value."""
    return list(_EXEC_START.finditer(unit_text))


def split_words(value: str) -> list[str]:
    """Return the words of a directive's value as they are written, with their quotes and escapes."""
    return re.findall(rf"(?:{_QUOTED}|\\.|[^ \t\r\n])+", re.sub(_CONTINUATION, " ", value))


def unquoted(word: str, also_escaped: str = "") -> str:
    """Return the value of a word. A backslash remains before an unknown character, unless it is ``also_escaped``."""

    def decode(match: re.Match[str]) -> str:
        text = match[0]
        if text[0] != "\\":
            return re.sub(_ESCAPE, decode, text[1:-1])
        if not text[2:]:
            return text[1] if text[1] in also_escaped else _CHARACTER_BY_ESCAPE.get(text[1], text)
        number = int(text[1:], 8) if text[1].isdecimal() else int(text.lstrip("\\xuU"), 16)
        return chr(number) if text[1] in "uU" else os.fsdecode(bytes([number]))

    return re.sub(f"{_ESCAPE}|{_QUOTED}", decode, word)


def written_command(unit_text: str) -> tuple[str, list[str]]:
    """Return the prefix characters and the arguments of the last ExecStart=. They may contain ``SPECIFIER``."""
    value = ["", *(match[1] for match in find_commands(unit_text))][-1]
    words = [";" if word == r"\;" else unquoted(word) for word in split_words(value)]
    words = [re.sub("%[%0-9A-Za-z]", lambda match: "%" if match[0] == "%%" else SPECIFIER, word) for word in words]
    if not words:
        return "", []
    program = words[0].lstrip("-@:+!")
    prefix = words[0].removesuffix(program)
    return prefix, words[1:] if "@" in prefix else [program, *words[1:]]


def expand_variables(words: Iterable[str], environment: Mapping[str, str]) -> list[str]:
    """Replace the variables in a command line, as systemd does when it starts the command."""

    def expand(match: re.Match[str]) -> str:
        return environment.get(match[1], "") if match[1] else "$"

    result: list[str] = []
    for word in words:
        if re.match(r"\$(?![${])", word):
            result += (unquoted(part, also_escaped=part) for part in split_words(environment.get(word[1:], "")))
        else:
            result.append(re.sub(r"\$\$|\$\{([^:}]+)\}", expand, word))
    return result
