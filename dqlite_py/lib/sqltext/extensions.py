"""The names of loadable extensions, on which the driver and the servers must agree."""

from __future__ import annotations

import re

# Servers with loadable extensions define this SQL function. It maps a name to a version, or to NULL.
EXTENSION_VERSION_FUNCTION = "dqlite_extension_version"


def extension_name(path: str) -> str:
    """Return the name of the loadable extension at ``path``: the file's name without suffixes and ``lib``."""
    return re.split(r"[/\\]", path)[-1].partition(".")[0].removeprefix("lib")
