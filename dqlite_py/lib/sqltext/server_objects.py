"""The names of the objects that servers keep in each user's database."""

from __future__ import annotations

import re
from typing import Final

SERVER_TABLE_PREFIX: Final = "_dqlite_"  # no user may give an object such a name
SERVER_OBJECT_NAME: Final = re.compile(
    rf"{SERVER_TABLE_PREFIX}(?:requests(?:_by_entry|_guard)?|changes(?:_kept_\d+)?|counter|sqlite_[\d.]+)",
    re.IGNORECASE | re.ASCII,
)


def is_reserved_name(name: str) -> bool:
    """Return whether a name has the prefix that is reserved for the server."""
    return name[: len(SERVER_TABLE_PREFIX)].lower() == SERVER_TABLE_PREFIX


def is_server_object(name: str) -> bool:
    """Return whether a name is that of one of the server's tables, indexes or triggers.

    A stored schema may have a user's object with another reserved name.
    """
    return SERVER_OBJECT_NAME.fullmatch(name) is not None
