"""Decoding of the shell's text input: SQL files, CSV files and standard input.

Lines keep their line ends, because only the parser knows whether a line end is part of a value.
Bytes that cannot be decoded are never replaced: the reader raises InvalidInput at their line.
"""

from __future__ import annotations

import codecs
import io
import re
import select
from collections.abc import Callable, Iterable, Iterator
from typing import BinaryIO, Final, TextIO

import click

from dqlite_py.vfs.file_header import SQLITE_MAGIC

READ_BYTES: Final = 64 << 10
WORKBOOK_MAGICS: Final = (b"PK\3\4", b"\xd0\xcf\x11\xe0")  # of .xlsx and .ods, and of .xls
UTF_8: Final = "utf-8-sig"  # with or without a byte order mark
WINDOWS_1252: Final = "cp1252"

INPUT_PAUSE: Final = ""
"""Takes the place of a line when input stalls, so that buffered statements run immediately."""

_UNDECODABLE: Final = "\udcff"  # a lone surrogate, which valid input never yields
_MARK_UNDECODABLE: Final = "dqlite_py.mark_undecodable"
codecs.register_error(_MARK_UNDECODABLE, lambda error: (_UNDECODABLE, error.end))
# In text that was decoded as UTF-8: a valid multi-byte character, or a run of undecodable bytes.
# Western languages have no such runs, but Cyrillic, Greek and Asian encodings do.
_NOT_WINDOWS_1252: Final = re.compile(f"[^\0-\x7f{_UNDECODABLE}]|{_UNDECODABLE}{{4}}")


class InvalidInput(click.ClickException):
    """A line of the input cannot be read without a guess that might change its meaning."""

    def __init__(self, line_number: int, reason: str) -> None:
        super().__init__(f"line {line_number}: {reason}")


def detect_file_encoding(path: str) -> str:
    """Return the encoding in which to read a text file. Raises ClickException if it is no text file.

    The result is Windows-1252 only if the file is not valid UTF-8 and nothing in it suggests another
    encoding. That is still a guess, which the caller must report.
    """
    with open(path, "rb") as file:
        if not file.seekable():
            raise click.ClickException(f"{path} is a pipe, which cannot be read twice: save its content to a file")
        prefix = file.read(1 << 10)
        if prefix.startswith(SQLITE_MAGIC):
            raise click.ClickException(f"{path} is a SQLite database: load it with .restore FILE")
        if prefix.startswith(WORKBOOK_MAGICS):
            raise click.ClickException(f"{path} is a spreadsheet workbook or an archive: export it as CSV or unpack it")
        if (encoding := _encoding_of_prefix(prefix)) != UTF_8:
            return encoding
        file.seek(0)
        # The decoder is never flushed, so a file that ends inside a character counts as UTF-8.
        decode = codecs.getincrementaldecoder("utf-8")(_MARK_UNDECODABLE).decode
        while chunk := file.read(READ_BYTES):
            if not (text := decode(chunk)).isascii():
                if _NOT_WINDOWS_1252.search(text):
                    return UTF_8
                encoding = WINDOWS_1252 if _UNDECODABLE in text else encoding
    return encoding


def _encoding_of_prefix(prefix: bytes) -> str:
    """Return the encoding that the first bytes of a text indicate: UTF-32, UTF-16, or else UTF-8."""
    if prefix.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if prefix.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    # In UTF-16, every second byte of Latin text is zero. A single zero byte proves nothing.
    for encoding, place in (("utf-16-le", 1), ("utf-16-be", 0)):
        if 2 * prefix[place::2].count(0) > len(prefix[place::2]) > 0:
            return encoding
    return UTF_8


def read_file_lines(
    file: BinaryIO, encoding: str, on_progress: Callable[[int], object] = lambda _: None
) -> Iterator[str]:
    """Yield the lines of a file. ``on_progress`` gets the number of bytes read so far. Raises InvalidInput."""

    def chunks() -> Iterator[bytes]:
        read_bytes = 0
        while chunk := file.read(READ_BYTES):
            read_bytes += len(chunk)
            on_progress(read_bytes)
            yield chunk

    return _decode_lines(chunks(), encoding)


def read_lines_with_pause_markers(source: TextIO) -> Iterator[str]:
    """Yield the lines of standard input, and INPUT_PAUSE whenever the next read would block.

    Raises InvalidInput.
    """
    raw = getattr(source, "buffer", None)
    if not isinstance(raw, io.BufferedReader):
        return iter(source)

    def chunks() -> Iterator[bytes]:
        while chunk := raw.read1(READ_BYTES):
            yield chunk
            if not select.select([raw], [], [], 0)[0]:
                yield b""

    return _decode_lines(chunks(), _encoding_of_prefix(raw.peek(4)))


def _decode_lines(chunks: Iterable[bytes], encoding: str) -> Iterator[str]:
    """Yield the lines in ``chunks``, and INPUT_PAUSE for each empty chunk."""
    number = 0
    for line in _split_lines(chunks, codecs.getincrementaldecoder(encoding)(_MARK_UNDECODABLE)):
        number += line != INPUT_PAUSE
        if _UNDECODABLE in line:
            raise InvalidInput(
                number,
                f"the text is not valid {encoding.removesuffix('-sig').upper()}. "
                "If the input is not truncated, convert all of it to UTF-8",
            )
        yield line


def _split_lines(chunks: Iterable[bytes], characters: codecs.IncrementalDecoder) -> Iterator[str]:
    decoder = io.IncrementalNewlineDecoder(characters, translate=False)  # never separates CR from LF
    unfinished: list[str] = []
    for chunk in chunks:
        if not chunk:
            yield INPUT_PAUSE
        for part in io.StringIO(decoder.decode(chunk), newline=""):
            unfinished.append(part)
            if part.endswith(("\n", "\r")):
                yield "".join(unfinished)
                unfinished = []
    yield from io.StringIO("".join([*unfinished, decoder.decode(b"", final=True)]), newline="")
