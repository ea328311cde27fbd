"""The URL paths of Hrana.

A server imports only this module at start, and the rest of the package on the first request.
"""

from __future__ import annotations

import re
from typing import Final

# The prefix makes it a bulk call, which the peer transport can refuse and cancel.
FORWARD_CALL: Final = "sql.execute.hrana"
CANCEL_CALL: Final = "hrana.cancel"  # not a bulk call, so that a congested connection accepts it
PATH_PATTERN: Final = re.compile(
    r"(?:/hrana/(?P<database>[^/]+))?/+(?P<endpoint>v1/execute|v1/batch|v2|v3|v2/pipeline|v3/pipeline|v3/cursor)"
)
# Clients replace the last segment of a URL without a final slash, so /hrana/v2/pipeline names no database.
DATABASE_PREFIX_PATTERN: Final = re.compile(r"/hrana/(?!v[123](?:-protobuf)?(?:/|$))(?P<database>[^/]+)")
# The first requests of libSQL's embedded replicas.
SYNC_PATH_PATTERN: Final = re.compile(r"(?:/hrana/[^/]+)?/+(?:info|wal_log\.ReplicationLog/\w+)")
HRANA_PATH_PREFIXES: Final = ("/hrana/", "/v1/", "/v2/pipeline", "/v3/pipeline", "/v3/cursor")


def is_hrana_path(path: str) -> bool:
    """Return whether this package handles requests for ``path``, if only to refuse them."""
    if path.startswith(("/hrana/", "/v1/", "/v3-protobuf")):
        return True
    return (PATH_PATTERN.fullmatch(path) or SYNC_PATH_PATTERN.fullmatch(path)) is not None
