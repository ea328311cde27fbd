"""Decoding of the files that people edit: settings, tokens, keys and certificates.

A file is in UTF-8, unless a byte order mark declares UTF-16. No encoding is guessed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dqlite_py.errors import StartRefused

if TYPE_CHECKING:
    from pathlib import Path  # a server does not load it, to save memory


class NotText(ValueError):
    """The content of a file is not text. ``line`` is the location of the first offending byte."""

    def __init__(self, reason: str, line: int) -> None:
        super().__init__(reason)
        self.line = line


def decode_bytes(data: bytes, errors: str) -> str:
    """Decode a file, and remove its byte order mark. ``errors`` is as for ``bytes.decode``. Raises NotText."""
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError:
        import webencodings  # imported lazily: the installer reads UTF-8 files before any dependency exists
    try:
        return str(webencodings.decode(data, "utf-8", errors)[0])
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding).count("\n") + 1
        raise NotText("the file has an invalid encoding; save it as UTF-8", line) from None


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode a file as ``decode_bytes`` does, and also raise NotText if it contains a zero byte.

    Zero bytes are typical of a file that a power loss has damaged, and of UTF-16 without a byte order mark.
    """
    text = decode_bytes(data, errors)
    if "\0" in text:
        reason = "the file contains zero bytes, so it is damaged or is not saved as UTF-8"
        raise NotText(reason, text.count("\n", 0, text.index("\0")) + 1)
    return text


def read_text(path: Path) -> str:
    """Return the text of a file that an operator may have saved as UTF-16, or with a BOM or CRLF.

    Returns "" if the file does not exist. Bytes that are not UTF-8 survive when the text is written
    back. Raises StartRefused if the file is not text.
    """
    try:
        return decode_text(path.read_bytes(), "surrogateescape").replace("\r\n", "\n")
    except FileNotFoundError:
        return ""
    except NotText as error:
        raise StartRefused(reason=f"{path}, line {error.line}: {error}") from None
