"""Checksums in files and messages are the same, whichever library computes them."""

from __future__ import annotations

import random
import zlib

import pytest

from dqlite_py.lib.crc32 import crc32


@pytest.mark.parametrize("seed", [0, 1, (1 << 32) - 1])
def test_a_checksum_is_that_of_zlib(seed: int) -> None:
    data = random.Random(seed).randbytes(9_000)
    for size in (0, 1, 15, 4_096, 9_000):
        for piece in (data[:size], memoryview(data)[:size], bytearray(data[:size])):
            assert crc32(piece, seed) == zlib.crc32(piece, seed)
