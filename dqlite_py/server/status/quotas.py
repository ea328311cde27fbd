"""Diagnosis of databases that are near or over their size quota, for the cluster status."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb.admin_pb2 import DatabaseUsage
from dqlite_py.server.status.formatting import format_size
from dqlite_py.server.status.problem import Finding

USAGE_WARNING_RATIO: Final = 0.8  # of a quota, or of the limit on open files
KEYSPACE_REMEDY: Final = (
    "run `dqlite-py usage` to see what fills it, and `dqlite-py reclaim` to discard its history and free space"
)
MAX_LISTED_DATABASES: Final = 5  # in one finding
QUOTA_REMEDY: Final = 'raise the quota with `dqlite-py sql -c ".quota NAME BYTES"`, or delete rows and run `VACUUM`'
REDACTED_NAMES_HINT: Final = "For database names, run `dqlite-py status` (as root, if authentication is enabled)"


def is_at_quota(database: DatabaseUsage) -> bool:
    """Return whether a database has reached or exceeded its quota."""
    return database.size_bytes >= database.quota_bytes


def quota_findings(databases: Sequence[DatabaseUsage]) -> Iterator[Finding]:
    """Yield one finding for the databases that have reached their quota, and one for those near it.

    The findings are advisory, because one tenant's full database does not make the cluster unhealthy.
    """
    fullest_first = sorted(databases, key=lambda database: database.size_bytes / database.quota_bytes, reverse=True)
    for is_full, state in ((True, "at or over quota and cannot grow"), (False, "near quota")):
        group = [database for database in fullest_first if is_at_quota(database) == is_full]
        if not group:
            continue
        subject = "1 SQL database is" if len(group) == 1 else f"{len(group)} SQL databases are"
        listed = ", ".join(map(_usage, group[:MAX_LISTED_DATABASES]))
        if len(group) > MAX_LISTED_DATABASES:
            listed += f", and {len(group) - MAX_LISTED_DATABASES} more"
        remedy = QUOTA_REMEDY if group[0].name else f"{QUOTA_REMEDY}. {REDACTED_NAMES_HINT}"
        yield Finding(f"{subject} {state}: {listed}", remedy, is_advisory=True, needs_quorum=True)


def _usage(database: DatabaseUsage) -> str:
    sizes = f"{format_size(database.size_bytes)} of {format_size(database.quota_bytes)}"
    return f"{printable(database.name)} ({sizes})" if database.name else sizes
