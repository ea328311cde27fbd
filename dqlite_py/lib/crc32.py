"""The CRC-32 function: from the ``deflate`` package if that is installed, and otherwise from zlib.

``deflate`` is five times as fast, and comes with the optional ``speed`` extra.
"""

from __future__ import annotations

try:
    from deflate import crc32
except ImportError:  # the extra is not installed
    from zlib import crc32  # type: ignore[assignment]

__all__ = ["crc32"]
