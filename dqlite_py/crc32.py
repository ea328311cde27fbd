"""CRC-32 from the optional ``speed`` extra, which is five times as fast, or else from zlib."""

from __future__ import annotations

try:
    from deflate import crc32
except ImportError:  # the extra is not installed
    from zlib import crc32  # type: ignore[assignment]

__all__ = ["crc32"]
