"""A reader and a writer for bbolt files, etcd's storage format: buckets of sorted keys in B+trees.

A page begins with its number, its kind, its element count and its number of overflow pages. The
elements follow, each with the offset of its key. A bucket is an element whose value holds the root
page of another tree, or a small inline tree. The first two pages are meta pages that point to the
tree of buckets; the one with the higher transaction id is current.

Source: the format of go.etcd.io/bbolt, version 2. All numbers are little-endian.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from typing import IO, Final, NamedTuple

MAGIC: Final = 0xED0CDAED
VERSION: Final = 2
PAGE_BYTES: Final = 4096
MAX_KEY_BYTES: Final = 32768
_HEADER: Final = struct.Struct("<QHHI")  # number, kind, elements, overflow pages
_LEAF: Final = struct.Struct("<IIII")  # kind, key offset, key size, value size
_BRANCH: Final = struct.Struct("<IIQ")  # key offset, key size, child page
_BUCKET: Final = struct.Struct("<QQ")  # page, sequence
# Magic, version, page size, flags, the tree of buckets, free list, pages, transaction.
_META: Final = struct.Struct("<IIIIQQQQQ")
_DIGEST: Final = struct.Struct("<Q")
_IS_BRANCH, _IS_LEAF, _IS_META, _IS_FREE_LIST = 0x01, 0x02, 0x04, 0x10
_BUCKET_ELEMENT: Final = 1
_DEPTH_MAX: Final = 64
_ELEMENTS_MAX: Final = 0xFFFF - 1


class DamagedBolt(Exception):
    """The file is damaged or is not a bbolt file. The message has the details."""


class _Meta(NamedTuple):
    magic: int
    version: int
    page_bytes: int
    flags: int
    root: int
    sequence: int
    free_list: int
    pages: int
    transaction: int


def _fnv(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash, which is the checksum of a meta page."""
    digest = 0xCBF29CE484222325
    for byte in data:
        digest = (digest ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return digest


# --- reading --------------------------------------------------------------------------------------
def is_bolt(file: IO[bytes]) -> bool:
    """Return whether the next bytes of ``file`` are the start of a bbolt file."""
    return file.read(_HEADER.size + 4)[_HEADER.size :] == MAGIC.to_bytes(4, "little")


class BoltReader:
    """Reads the buckets of a bbolt file, which must not be modified meanwhile."""

    def __init__(self, file: IO[bytes]) -> None:
        """Read the meta pages. ``file`` must stay open while in use. Raises DamagedBolt."""
        self._descriptor = file.fileno()
        # The first meta page may be damaged, so try every possible page size for the second.
        starts = (0, *(1 << power for power in range(9, 17)))
        metas = [meta for start in starts if (meta := self._meta(start)) is not None]
        if not metas:
            raise DamagedBolt("it has no valid bbolt header")
        self._newest = max(metas, key=lambda meta: meta.transaction)
        self._buckets = dict(self._elements(self._newest.root, _BUCKET_ELEMENT))

    def bucket(self, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield a bucket's keys and values in order, or nothing if the bucket does not exist.

        May raise DamagedBolt during the iteration.
        """
        header = self._buckets.get(name)
        if header is None:
            return iter(())
        if len(header) < _BUCKET.size:
            raise DamagedBolt(f"bucket {name.decode(errors='replace')} is truncated")
        root, _ = _BUCKET.unpack_from(header)
        return self._elements(root) if root else _leaf_elements(header[_BUCKET.size :], 0)

    def __contains__(self, name: bytes) -> bool:
        return name in self._buckets

    def _meta(self, start: int) -> _Meta | None:
        at = start + _HEADER.size
        packed = os.pread(self._descriptor, _META.size + _DIGEST.size, at)
        if len(packed) < _META.size + _DIGEST.size:
            return None
        meta = _Meta._make(_META.unpack_from(packed))
        if meta.magic != MAGIC or meta.version != VERSION or meta.page_bytes < 512:
            return None
        is_whole = _DIGEST.unpack_from(packed, _META.size)[0] == _fnv(packed[: _META.size])
        return meta if is_whole and start in (0, meta.page_bytes) else None

    def _elements(self, root: int, kind: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs of the B+tree whose root page is ``root``, in key order.

        Raises DamagedBolt if the keys are out of order.
        """
        last: bytes | None = None
        left = self._newest.pages  # bounds the walk if the tree has a cycle
        waiting = [iter((root,))]
        while waiting:
            number = next(waiting[-1], None)
            if number is None:
                waiting.pop()
                continue
            left -= 1
            page, kind_of_page = self._page(number)
            if left < 0 or len(waiting) > _DEPTH_MAX:
                raise DamagedBolt(f"page {number} is part of a cycle")
            if kind_of_page & _IS_BRANCH:
                waiting.append(_children(page))
                continue
            for key, value in _leaf_elements(page, kind):
                if last is not None and key <= last:
                    raise DamagedBolt(f"page {number} is out of order")
                last = key
                yield key, value

    def _page(self, number: int) -> tuple[bytes, int]:
        page_bytes = self._newest.page_bytes
        start = number * page_bytes
        if not 2 <= number < self._newest.pages:
            raise DamagedBolt(f"page number {number} is out of range")
        page = os.pread(self._descriptor, page_bytes, start)
        if len(page) < page_bytes:
            raise DamagedBolt(f"page {number} is missing: the file is truncated")
        stored_number, kind, _, further = _HEADER.unpack_from(page)
        if stored_number != number or not kind & (_IS_BRANCH | _IS_LEAF):
            raise DamagedBolt(f"page {number} has an invalid header")
        if number + further >= self._newest.pages:
            raise DamagedBolt(f"page {number} extends beyond the end of the file")
        if further:
            page += os.pread(self._descriptor, further * page_bytes, start + page_bytes)
        return page, kind


def _children(page: bytes) -> Iterator[int]:
    count = _HEADER.unpack_from(page)[2]
    if _HEADER.size + count * _BRANCH.size > len(page):
        raise DamagedBolt("a branch page has more children than fit in it")
    elements = _BRANCH.iter_unpack(page[_HEADER.size : _HEADER.size + count * _BRANCH.size])
    return (number for _, _, number in elements)


def _leaf_elements(page: bytes, kind: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key-value pairs in a bbolt leaf page.

    ``kind`` selects either the ordinary values or the nested buckets.
    """
    count = _HEADER.unpack_from(page)[2] if len(page) >= _HEADER.size else 0
    end = _HEADER.size + count * _LEAF.size
    if end > len(page):
        raise DamagedBolt("a leaf page has more elements than fit in it")
    at = _HEADER.size
    for element_kind, distance, key_bytes, value_bytes in _LEAF.iter_unpack(page[at:end]):
        begins = at + distance
        middle = begins + key_bytes
        if middle + value_bytes > len(page):
            raise DamagedBolt("an element reaches beyond its page")
        if element_kind == kind:
            yield page[begins:middle], page[middle : middle + value_bytes]
        at += _LEAF.size


# --- writing --------------------------------------------------------------------------------------
class BoltWriter:
    """Writes a new bbolt file, one bucket at a time. The file is valid only after ``finish``."""

    def __init__(self, file: IO[bytes]) -> None:
        """Start writing to ``file``, which must be empty."""
        self._file = file
        self._buckets: dict[bytes, bytes] = {}
        self._pages = 3  # two meta pages and the free list
        file.write(bytes(self._pages * PAGE_BYTES))

    def add_bucket(self, name: bytes, elements: Iterable[tuple[bytes, bytes]]) -> None:
        """Write a bucket. Its elements must be sorted by key."""
        self._buckets[name] = _BUCKET.pack(self._tree(elements, 0), 0)

    def finish(self) -> None:
        """Complete the bbolt file: write its index of buckets, meta pages and free list."""
        root = self._tree(sorted(self._buckets.items()), _BUCKET_ELEMENT)
        self._file.seek(0)
        for number in range(2):
            meta = _META.pack(MAGIC, VERSION, PAGE_BYTES, 0, root, 0, 2, self._pages, number)
            page = _HEADER.pack(number, _IS_META, 0, 0) + meta + _DIGEST.pack(_fnv(meta))
            self._file.write(page.ljust(PAGE_BYTES, b"\0"))
        self._file.write(_HEADER.pack(2, _IS_FREE_LIST, 0, 0))
        self._file.seek(0, 2)

    def _tree(self, elements: Iterable[tuple[bytes, bytes]], kind: int) -> int:
        """Write the leaf and branch pages of a tree, and return the number of its root page."""
        level: list[tuple[bytes, int]] = []
        leaf = _Page(_LEAF.size)
        for key, value in elements:
            if not leaf.can_fit(len(key) + len(value)):
                level.append(self._write(leaf, _IS_LEAF))
                leaf = _Page(_LEAF.size)
            leaf.add(key, value, (kind, len(key), len(value)))
        level.append(self._write(leaf, _IS_LEAF))
        while len(level) > 1:
            above: list[tuple[bytes, int]] = []
            branch = _Page(_BRANCH.size)
            for position, (key, number) in enumerate(level, 1):
                # bbolt panics when it rebalances under a branch page with one child. So the last
                # child never starts a page: it may extend the current one by an overflow page.
                may_split = len(branch.elements) > 1 and position < len(level)
                if may_split and not branch.can_fit(len(key)):
                    above.append(self._write(branch, _IS_BRANCH))
                    branch = _Page(_BRANCH.size)
                branch.add(key, b"", (len(key), number))
            above.append(self._write(branch, _IS_BRANCH))
            level = above
        return level[0][1]

    def _write(self, page: _Page, kind: int) -> tuple[bytes, int]:
        """Write a page and return its first key and its number."""
        number = self._pages
        self._pages += page.pages
        self._file.write(page.to_bytes(number, kind))
        return page.first_key, number


class _Page:
    """A bbolt page that is being filled with elements before it is written.

    An element that is larger than one page continues in overflow pages.
    """

    def __init__(self, element_bytes: int) -> None:
        self._element_bytes = element_bytes
        self._content = bytearray()
        self.elements: list[tuple[int, tuple[int, ...]]] = []  # key offset, other fields
        self.first_key = b""

    def can_fit(self, size_bytes: int) -> bool:
        needed = self._size_bytes + self._element_bytes + size_bytes
        return not self.elements or (needed <= PAGE_BYTES and len(self.elements) < _ELEMENTS_MAX)

    def add(self, key: bytes, value: bytes, fields: tuple[int, ...]) -> None:
        if not self.elements:
            self.first_key = key
        self.elements.append((len(self._content), fields))
        self._content += key + value

    @property
    def pages(self) -> int:
        return max(1, -(-self._size_bytes // PAGE_BYTES))

    @property
    def _size_bytes(self) -> int:
        return _HEADER.size + len(self.elements) * self._element_bytes + len(self._content)

    def to_bytes(self, number: int, kind: int) -> bytes:
        """Return the page's bytes."""
        parts = [_HEADER.pack(number, kind, len(self.elements), self.pages - 1)]
        distance = len(self.elements) * self._element_bytes
        for where, fields in self.elements:
            if kind & _IS_LEAF:
                parts.append(_LEAF.pack(fields[0], distance + where, *fields[1:]))
            else:
                parts.append(_BRANCH.pack(distance + where, *fields))
            distance -= self._element_bytes
        return b"".join((*parts, self._content)).ljust(self.pages * PAGE_BYTES, b"\0")
