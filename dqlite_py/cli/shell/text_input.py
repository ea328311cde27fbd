"""Decoding of the shell's text input: SQL files, CSV files and standard input.

Lines keep their line ends, because only the parser knows whether a line end is part of a value.
No encoding is guessed, and no byte is replaced: the readers raise InvalidInput at its line.
"""

from __future__ import annotations

import codecs
import io
import select
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import BinaryIO, Final, TextIO

import click
import webencodings

from dqlite_py.vfs.file_header import SQLITE_MAGIC

READ_BYTES: Final = 64 << 10
WORKBOOK_MAGICS: Final = (b"PK\3\4", b"\xd0\xcf\x11\xe0")  # of .xlsx and .ods, and of .xls

INPUT_PAUSE: Final = ""
"""Takes the place of a line when input stalls, so that buffered statements run immediately."""

_UNDECODABLE: Final = "\udcff"  # a lone surrogate, which valid input never yields
_MARK_UNDECODABLE: Final = "dqlite_py.mark_undecodable"
codecs.register_error(_MARK_UNDECODABLE, lambda error: (_UNDECODABLE, error.end))


class InvalidInput(click.ClickException):
    """A line of the input cannot be read without a guess that might change its meaning."""

    def __init__(self, line_number: int, reason: str) -> None:
        super().__init__(f"line {line_number}: {reason}")


def read_file_lines(file: BinaryIO, encoding: str) -> Iterator[str]:
    """Return a file's lines, from its start. A byte order mark overrides ``encoding``.

    Raises ClickException if it is no text file or the encoding is unknown. The iterator raises InvalidInput.
    """
    if webencodings.lookup(encoding) is None:
        raise click.ClickException(
            f"unknown encoding {encoding}: use a name that browsers know, such as windows-1252 or shift_jis, "
            "or convert the file to UTF-8"
        )
    if not file.seekable():
        raise click.ClickException(f"{file.name} is a pipe, which cannot be read twice: save its content to a file")
    file.seek(0)
    if (prefix := file.read(len(SQLITE_MAGIC))) == SQLITE_MAGIC:
        raise click.ClickException(f"{file.name} is a SQLite database: load it with .restore FILE")
    if prefix.startswith(WORKBOOK_MAGICS):
        raise click.ClickException(f"{file.name} is a workbook or an archive: export it as CSV or unpack it")
    file.seek(0)
    remedy = "name the file's encoding with an option such as --encoding=windows-1252, or convert it to UTF-8"
    return _decode_lines(iter(lambda: file.read(READ_BYTES), b""), encoding, remedy)


def read_lines_with_pause_markers(source: TextIO) -> Iterator[str]:
    """Yield the lines of standard input, and INPUT_PAUSE whenever the next read would block. Raises InvalidInput."""
    raw = getattr(source, "buffer", None)
    if not isinstance(raw, io.BufferedReader):
        return iter(source)

    def chunks() -> Iterator[bytes]:
        while chunk := raw.read1(READ_BYTES):
            yield chunk
            if not select.select([raw], [], [], 0)[0]:
                yield b""

    return _decode_lines(chunks(), "utf-8", "convert it to UTF-8, or use `.read --encoding=NAME FILE`")


def _decode_lines(chunks: Iterable[bytes], encoding: str, remedy: str) -> Iterator[str]:
    """Return the lines in ``chunks``, and INPUT_PAUSE for each empty chunk."""
    decoder = webencodings.IncrementalDecoder(encoding, _MARK_UNDECODABLE)

    def valid_groups() -> Iterator[list[str]]:
        count = 0
        for lines in _split_lines(chunks, decoder):
            if _UNDECODABLE in (text := "".join(lines)) or "\0" in text:
                for number, line in enumerate(lines, count + 1):
                    # Zeros in these places are no data, but indicate damage, or UTF-16 without a byte order mark.
                    if _UNDECODABLE in line or "\0" in (line if number == 1 else line[:1]):
                        yield lines[: number - count - 1]
                        name = decoder.encoding.name.upper()
                        problem = f"is not valid {name}" if _UNDECODABLE in line else "has zero bytes"
                        raise InvalidInput(number, f"the text {problem}. If it is not truncated or damaged, {remedy}")
            count += len(lines) if text else 0
            yield lines

    return chain.from_iterable(valid_groups())


def _split_lines(chunks: Iterable[bytes], characters: codecs.IncrementalDecoder) -> Iterator[list[str]]:
    """Yield the lines that end in each chunk."""
    decoder = io.IncrementalNewlineDecoder(characters, translate=False)  # never separates CR from LF
    unfinished: list[str] = []
    for chunk in chunks:
        if not chunk:
            yield [INPUT_PAUSE]
        lines = io.StringIO(decoder.decode(chunk), newline="").readlines()
        rest = [lines.pop()] if lines and not lines[-1].endswith(("\n", "\r")) else []
        if lines:
            lines[0], unfinished = "".join([*unfinished, lines[0]]), []
            yield lines
        unfinished += rest
    yield io.StringIO("".join([*unfinished, decoder.decode(b"", final=True)]), newline="").readlines()
