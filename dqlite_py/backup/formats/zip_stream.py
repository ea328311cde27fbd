"""Verification of a ZIP file while it streams past, in bounded memory.

An encrypted snapshot cannot be read back without a private key, and reading back from a bucket
would double the traffic. So the writer inflates and hashes each member on the way. Only the layout
that ``zipfile`` produces on an unseekable stream is supported: deflated members, each followed by a
data descriptor.
"""

from __future__ import annotations

import io
import struct
import zlib
from collections.abc import Generator
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

_LOCAL_SIGNATURE: Final = b"PK\x03\x04"
_LOCAL_HEADER: Final = struct.Struct("<2xHH16xHH")  # flags, method, name length, extra length
_ZIP64_EXTRA: Final = b"\x01\x00"
_DESCRIPTOR_BYTES: Final = 16
_ZIP64_DESCRIPTOR_BYTES: Final = 24
_INFLATE_BYTES: Final = 1 << 20
_MAX_DIRECTORY_BYTES: Final = 16 << 20


@dataclass(frozen=True, slots=True)
class ZipMember:
    """The size, digest and first bytes of one decompressed file in a ZIP archive."""

    size_bytes: int
    sha256: str  # hexadecimal
    prefix: bytes
    # The fields that the central directory must repeat: offset, flags, method, CRC-32, both sizes.
    directory_entry: tuple[int, ...]


class ZipStreamVerifier:
    """Parses a ZIP file from chunks. Methods raise ValueError if it is damaged or truncated."""

    def __init__(self, beginning_bytes: int, complete: str, max_complete_bytes: int) -> None:
        """Set how much of each file in the ZIP stream is kept in memory for the caller.

        The first ``beginning_bytes`` of each file are kept. Of the file named ``complete``, up to
        ``max_complete_bytes`` are kept.
        """
        self._beginning_bytes = beginning_bytes
        self._complete = complete
        self._max_complete_bytes = max_complete_bytes
        self._members: dict[str, ZipMember] = {}
        self._pending = b""
        self._fed_bytes = 0
        self._parser = self._parse()

    def feed(self, chunk: bytes) -> None:
        """Process the next bytes of the file."""
        self._pending += chunk
        self._fed_bytes += len(chunk)
        try:
            next(self._parser)
        except zlib.error as error:
            raise ValueError(str(error)) from error

    def finish(self) -> dict[str, ZipMember]:
        """Compare the central directory with the stream, and return the members by name."""
        import zipfile

        tail: Any = _Tail(self._pending, self._fed_bytes)
        try:
            with zipfile.ZipFile(tail) as archive:
                listed = {entry.filename: _directory_entry(entry) for entry in archive.infolist()}
        except (zipfile.BadZipFile, RuntimeError) as error:  # the latter: an unknown version
            raise ValueError(str(error)) from error
        if listed != {name: member.directory_entry for name, member in self._members.items()}:
            raise ValueError("the central directory does not match the members")
        return self._members

    def _parse(self) -> Generator[None, None, None]:
        """Consume the pending bytes, and yield whenever more are needed."""
        while True:
            while len(self._pending) < len(_LOCAL_SIGNATURE):
                yield
            if not self._pending.startswith(_LOCAL_SIGNATURE):
                break
            yield from self._parse_member()
        while len(self._pending) <= _MAX_DIRECTORY_BYTES:
            yield
        raise ValueError("the central directory is too long")

    def _parse_member(self) -> Generator[None, None, None]:
        offset = self._position
        yield from self._take(len(_LOCAL_SIGNATURE))
        header = yield from self._take(_LOCAL_HEADER.size)
        flags, method, name_bytes, extra_bytes = _LOCAL_HEADER.unpack(header)
        name = (yield from self._take(name_bytes)).decode()
        is_zip64 = (yield from self._take(extra_bytes)).startswith(_ZIP64_EXTRA)
        retained = self._max_complete_bytes if name == self._complete else self._beginning_bytes
        inflater, start = zlib.decompressobj(-zlib.MAX_WBITS), self._position
        digest, crc, size_bytes, beginning = sha256(), 0, 0, bytearray()
        while not inflater.eof:
            data = inflater.decompress(self._pending, _INFLATE_BYTES)
            self._pending = inflater.unused_data if inflater.eof else inflater.unconsumed_tail
            digest.update(data)
            crc, size_bytes = zlib.crc32(data, crc), size_bytes + len(data)
            beginning += data[: retained - len(beginning)]
            if not data and not inflater.eof:
                yield
        entry = offset, flags, method, crc, self._position - start, size_bytes
        yield from self._take(_ZIP64_DESCRIPTOR_BYTES if is_zip64 else _DESCRIPTOR_BYTES)
        self._members[name] = ZipMember(size_bytes, digest.hexdigest(), bytes(beginning), entry)

    @property
    def _position(self) -> int:
        return self._fed_bytes - len(self._pending)

    def _take(self, size_bytes: int) -> Generator[None, None, bytes]:
        while len(self._pending) < size_bytes:
            yield
        taken, self._pending = self._pending[:size_bytes], self._pending[size_bytes:]
        return taken


def _directory_entry(entry: Any) -> tuple[int, ...]:
    sizes = entry.compress_size, entry.file_size
    return entry.header_offset, entry.flag_bits, entry.compress_type, entry.CRC, *sizes


class _Tail:
    """A file of which only the end is known. Everything before it reads as zeros."""

    def __init__(self, tail: bytes, size_bytes: int) -> None:
        self._tail = tail
        self._size_bytes = size_bytes
        self._position = 0

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        start = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size_bytes}[whence]
        self._position = min(max(0, start + offset), self._size_bytes)
        return self._position

    def tell(self) -> int:
        return self._position

    def read(self, size: int = -1) -> bytes:
        remaining_bytes = self._size_bytes - self._position
        if remaining_bytes > 2 * _MAX_DIRECTORY_BYTES:
            raise ValueError("the central directory has a wrong offset")
        rest = self._tail.rjust(remaining_bytes, b"\0")[-remaining_bytes or len(self._tail) :]
        data = rest if size < 0 else rest[:size]
        self._position += len(data)
        return data
