"""Decoding of settings, tokens and keys: a byte order mark is obeyed, and nothing is guessed."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from dqlite_py.errors import StartRefused
from dqlite_py.lib.text_files import NotText, decode_text, read_text

TEXT = "name: a\n# Łódź\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_selects_the_encoding(encoding: str) -> None:
    assert decode_text(f"\ufeff{TEXT}".encode(encoding)) == TEXT


@pytest.mark.parametrize(
    ("data", "line"),
    [
        (TEXT.encode("cp1250"), 2),
        (b"\xef\xbb\xbf" + TEXT.encode("cp1250"), 2),
        (TEXT.encode("utf-16")[:-1], 2),
        (TEXT.encode("utf-32"), 1),
        ("token".encode("utf-16-le"), 1),
        (TEXT.encode() + bytes(8), 3),
    ],
)
def test_other_content_is_refused_with_its_line(data: bytes, line: int) -> None:
    with pytest.raises(NotText, match="UTF-8") as refusal:
        decode_text(data)
    assert refusal.value.line == line


def test_utf_8_needs_no_installed_dependency(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "webencodings", None)
    assert decode_text(TEXT.encode()) == decode_text(TEXT.encode("utf-8-sig")) == TEXT


def test_a_file_that_is_written_back_keeps_its_bytes(tmp_path: Path) -> None:
    path = tmp_path / "environment"
    assert read_text(path) == ""
    path.write_bytes(b"# f\xfcr\r\nA=1\r\n")
    assert read_text(path).encode(errors="surrogateescape") == b"# f\xfcr\nA=1\n"
    path.write_bytes(bytes(8))
    with pytest.raises(StartRefused, match="environment, line 1"):
        read_text(path)
