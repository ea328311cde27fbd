"""Line-by-line reading of the shell's standard input, with detection of pauses in a pipe."""

from __future__ import annotations

import io
import select
from codecs import getincrementaldecoder
from collections.abc import Iterator
from typing import Final, TextIO

from dqlite_py.cli.shell.csv_import import detect_encoding_from_prefix
from dqlite_py.cli.shell.splitter import INPUT_PAUSE

READ_BYTES: Final = 64 << 10


def read_lines_with_pause_markers(source: TextIO) -> Iterator[str]:
    """Yield the lines of ``source``, and the marker INPUT_PAUSE whenever the next read would block.

    The marker lets the shell run the statements that it has buffered. UTF-16, a byte order mark and
    CRLF are recognized. Raises UnicodeDecodeError.
    """
    raw = getattr(source, "buffer", None)
    if not isinstance(raw, io.BufferedReader):
        yield from source
        return
    characters = getincrementaldecoder(detect_encoding_from_prefix(raw.peek(4)))()
    decoder = io.IncrementalNewlineDecoder(characters, translate=True)
    unfinished: list[str] = []
    while chunk := raw.read1(READ_BYTES):
        *lines, rest = decoder.decode(chunk).split("\n")
        for line in lines:
            yield "".join([*unfinished, line, "\n"])
            unfinished = []
        unfinished.append(rest)
        if not select.select([raw], [], [], 0)[0]:
            yield INPUT_PAUSE
    yield "".join([*unfinished, decoder.decode(b"", final=True)])
