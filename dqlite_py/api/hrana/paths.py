"""The URL paths of Hrana.

A server imports only this module at start, and the rest of the package on the first request.
"""

from __future__ import annotations

import re
from typing import Final

# The prefix makes it a bulk call, which the peer transport can refuse and cancel.
FORWARD_CALL: Final = "sql.execute.hrana"
PATH_PATTERN: Final = re.compile(
    r"(?:/hrana/(?P<database>[^/]+))?/+(?P<endpoint>v2|v3|v2/pipeline|v3/pipeline|v3/cursor)"
)
HRANA_PATH_PREFIXES: Final = ("/hrana/", "/v2/pipeline", "/v3/pipeline", "/v3/cursor")


def is_hrana_path(path: str) -> bool:
    """Return whether this package handles requests for ``path``."""
    return path.startswith("/hrana/") or PATH_PATTERN.fullmatch(path) is not None
