"""Token files in common encodings are read, and invalid ones are refused with the cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import load
from dqlite_py.replica.journal import token_file


def read(path: Path) -> str:
    return load({"token-file": str(path)}, {}, {}).join.token


@pytest.mark.parametrize(
    "content",
    [
        b"open-sesame",
        b"open-sesame\n",
        b"open-sesame \t\r\n\r\n",
        b"\xef\xbb\xbfopen-sesame\r\n",
        "open-sesame\r\n".encode("utf-16"),
        "\ufeffopen-sesame\n".encode("utf-16-be"),
        token_file.encode("open-sesame"),
    ],
    ids=["bare", "newline", "blanks", "marked UTF-8", "UTF-16", "big-endian", "a member's own"],
)
def test_a_token_file_is_read_in_common_encodings(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "token"
    path.write_bytes(content)
    assert read(path) == "open-sesame"


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "is empty"),
        (b"\r\n \n", "is empty"),
        (b"one-token\nanother-token\n", "has 2 lines"),
        ("offen-sesäm".encode(), "ASCII"),
        ("open-sesame".encode("utf-16-le"), "plain text"),
        (b"\x93open\xff", "plain text"),
    ],
)
def test_a_file_without_a_token_is_refused_with_the_cause(tmp_path: Path, content: bytes, reason: str) -> None:
    path = tmp_path / "token"
    path.write_bytes(content)
    with pytest.raises(InvalidSetting, match=reason):
        read(path)
    with pytest.raises(InvalidSetting, match="No such file"):
        read(tmp_path / "absent")
