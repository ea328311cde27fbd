"""The URL paths of SQL over HTTP.

A server imports only this module at start, and the rest of the package on the first request.
"""

from __future__ import annotations

from typing import Final

# By path, the value of the Allow header.
ALLOWED_METHODS: Final = {
    "/db/execute": "POST",
    "/db/query": "GET, POST",
    "/db/request": "POST",
    "/db/load": "POST",
    "/boot": "POST",
    "/db/backup": "GET",
    "/status": "GET",
    "/nodes": "GET",
    "/leader": "GET, POST",
    "/remove": "DELETE",
    "/promote": "POST",
    "/snapshot": "POST",
}
# rqlite's other endpoints, and what to use instead.
UNIMPLEMENTED_PATH_HINTS: Final = {
    "/db/sql": "this server never rewrites statements",
    "/reap": "old snapshots are removed automatically",
    "/debug/vars": "this server is not a Go program; use /metrics",
    "/demote": "run `dqlite-py member remove`, and add the server again as a learner",
}


def is_sql_path(path: str) -> bool:
    """Return whether this package handles requests for ``path``."""
    return path.startswith("/db/") or path in ALLOWED_METHODS or path in UNIMPLEMENTED_PATH_HINTS
