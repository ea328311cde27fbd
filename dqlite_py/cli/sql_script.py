"""What is typed, piped in or in a file, cut into commands and whole statements."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from dqlite_py.client import statements
from dqlite_py.client.pragmas import SWITCHES, is_on, parted

TRANSACTIONS: Final = {"BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE"}


def first_transaction(text: str) -> list[str]:
    """Return what of a script happens first, or not at all.

    Nothing if it has a pragma of those that say how statements work: more may be allowed then.
    """
    parts = [part for part in statements.split(text) if statements.verb(part)]
    pragmas = [parted(part) for part in parts if statements.verb(part) == "PRAGMA"]
    if any(name in SWITCHES and is_on(value or "") for name, value in pragmas):
        return []
    parts = [part for part in parts if statements.verb(part) != "PRAGMA"]
    verbs = [statements.verb(part) for part in parts]
    ends = (number for number, verb in enumerate(verbs) if number and verb in TRANSACTIONS)
    if verbs and verbs[0] in TRANSACTIONS:
        return parts[1 : next(ends, len(parts))]
    return parts if next(ends, 0) == 0 else parts[:1]


def beginning(texts: Iterable[tuple[int, str]], characters: int) -> str:
    """Return the first statements of a script, until they have so many characters."""
    begins = ""
    for _, text in texts:
        begins += text
        if len(begins) >= characters:
            break
    return begins


def whole(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yield commands and whole statements, each with the number of its first line."""
    begun: list[str] = []
    first, closer = 1, ""
    for number, line in enumerate(lines, 1):
        if not begun and ROW.fullmatch(line):
            yield number, line
            continue
        if not begun:
            if not line.strip():
                continue
            first = number
        begun.append(line)
        closer = left_open(line, closer)
        is_command = len(begun) == 1 and line.startswith(".")
        may_end = not closer and ";" in line
        if is_command or (may_end and statements.is_complete("".join(begun))):
            yield first, "".join(begun)
            begun, closer = [], ""
    if begun:
        yield first, "".join(begun)


OPENS: Final = re.compile(r"--[^\n]*|/\*|['\"`\[]")
CLOSERS: Final = {"/*": "*/", "'": "'", '"': '"', "`": "`", "[": "]"}


def left_open(line: str, closer: str) -> str:
    """Return what closes the text, name or comment in which a line ends, empty if in none.

    ``closer`` is that of the line before. A doubled quote closes, and opens again.
    """
    at = 0
    while True:
        if closer:
            end = line.find(closer, at)
            if end < 0:
                return closer
            at = end + len(closer)
        found = OPENS.search(line, at)
        if found is None:
            return ""
        closer, at = CLOSERS.get(found.group(), ""), found.end()


# A row as .dump writes it. Whatever else SQL allows, such as a query among the values, may mean
# something else when it stands beside other rows.
_TEXT: Final = r"'(?>[^']++|'')*+'"
_CALL: Final = rf"(?:replace|unistr)\((?>char\(\d++\)|\w++|[,\s]++|{_TEXT})*+\)"
ROW: Final = re.compile(
    r"""\s*+(INSERT INTO (?:"[^"]++"|\w++)(?:\([^()']*+\))? VALUES)\s*+"""
    rf"(\((?>{_CALL}|\w++|[.,+\s]++|{_TEXT}|-(?!-))++\))\s*+;\s*+"
)
TOGETHER_CHARACTERS: Final = 64 << 10


class Rows(str):
    """A statement that inserts the rows of several, each with the number of its line."""

    singly: list[tuple[int, str]]


def together(texts: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str]]:
    """Yield ``texts``, but insert rows together that come one after the other.

    Each statement is a way to the leader and back, and a dump has one for each row.
    """
    begins, size = "", 0
    held: list[tuple[int, str, str]] = []  # line, statement, row

    def joined() -> Iterator[tuple[int, str]]:
        if len(held) > 1:
            rows = Rows(f"{begins} {','.join(row for _, _, row in held)};")
            rows.singly = [(number, text) for number, text, _ in held]
            yield held[0][0], rows
        else:
            yield from ((number, text) for number, text, _ in held)

    for number, text in texts:
        found = ROW.fullmatch(text)
        if found is None or found[1] != begins or size > TOGETHER_CHARACTERS:
            yield from joined()
            held, size = [], 0
        if found is None:
            yield number, text
        else:
            begins, row = found.groups()
            held.append((number, text, row))
            size += len(row)
    yield from joined()
