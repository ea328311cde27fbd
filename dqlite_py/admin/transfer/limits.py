"""The comparison of imported keys with the limits of the server that will store them.

kine has no quota and accepts larger objects than etcd, so its data can leave a new server unable to write.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import apsw

from dqlite_py.etcd.kv.validation import request_overhead_bytes
from dqlite_py.lib.config import load
from dqlite_py.lib.system.escaping import printable
from dqlite_py.replica.core.free_space import FreeSpaceFloors, format_mib
from dqlite_py.replica.journal.log_writer import LogStorageLimits
from dqlite_py.server.status.formatting import format_quantity, format_size
from dqlite_py.server.status.quotas import USAGE_WARNING_RATIO

QUOTA_FLAG: Final = "quota-backend-bytes"
REQUEST_FLAG: Final = "max-request-bytes"
_MIB: Final = 1 << 20
_NAMED_KEYS: Final = 5
_PREFIX_DEPTH: Final = 3  # as in /registry/secrets/NAMESPACE and /registry/GROUP/RESOURCE
_UPDATE_FRAMING_BYTES: Final = 48
_MEMBER_FILES_BYTES: Final = 2 * _MIB
_CHECKSUMS_DIVISOR: Final = 512  # two files have 4 bytes for each page of 4 KiB
# SQLite takes the other columns from the row that has the greatest id.
_LIVE_SIZES: Final = """SELECT key, size FROM
    (SELECT key, IFNULL(length(value), 0) AS size, MAX(id) AS id FROM revisions GROUP BY key) WHERE id&1=0"""


class ServerLimits(NamedTuple):
    """The effective limits of a server."""

    quota_bytes: int  # negative: no quota
    max_request_bytes: int
    fixed_flags: frozenset[str]  # the operator has chosen their values, so they must not be raised

    @staticmethod
    def read(flag_value: Callable[[str], str], *, may_raise: bool) -> ServerLimits:
        """Parse the limits as the server does. ``flag_value`` returns "" for a flag that is not set."""
        names = (QUOTA_FLAG, REQUEST_FLAG)
        given = {name: value for name in names if (value := flag_value(name))}
        values = load(given, {}, {}, checks_data_dir=False).limits
        return ServerLimits(
            values.quota_backend_bytes, values.max_request_bytes, frozenset(given if may_raise else names)
        )

    def is_near_quota(self, size_bytes: int) -> bool:
        """Return whether ``status`` would warn of a keyspace of this size."""
        return 0 < USAGE_WARNING_RATIO * self.quota_bytes < size_bytes


class KeyspaceSizes(NamedTuple):
    """The sizes that the limits apply to."""

    file_bytes: int
    large_keys: list[tuple[int, bytes]]  # the largest live keys that exceed the request limit, after their sizes
    large_key_count: int
    prefixes: list[tuple[bytes, int]]  # those with the most live data, before their sizes


@dataclass(slots=True)
class Fit:
    """The changes that make the data fit, and the reasons why it does not. Each text is one sentence or more."""

    raised: dict[str, int] = field(default_factory=dict)  # the values that the server needs, by flag name
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    obstacles: list[str] = field(default_factory=list)  # each names its remedy


def measure(session: apsw.Connection, max_request_bytes: int) -> KeyspaceSizes:
    """Return the sizes of a keyspace. Old versions count only toward the file, because no client rewrites them."""
    large: list[tuple[int, bytes]] = []
    prefixes: Counter[bytes] = Counter()
    count, allowed_bytes = 0, max_request_bytes - request_overhead_bytes(max_request_bytes)
    for key, value_bytes in session.execute(_LIVE_SIZES):
        prefixes[b"/".join(key.split(b"/")[:-1][: _PREFIX_DEPTH + 1]) + b"/"] += len(key) + value_bytes
        # kube-apiserver's update names the key in a comparison, a put and a read.
        if (update_bytes := 3 * len(key) + value_bytes + _UPDATE_FRAMING_BYTES) > allowed_bytes:
            large, count = heapq.nlargest(_NAMED_KEYS, [*large, (update_bytes, key)]), count + 1
    return KeyspaceSizes(file_bytes(session), large, count, prefixes.most_common(_NAMED_KEYS))


def file_bytes(session: apsw.Connection) -> int:
    """Return the size that counts toward the quota, which includes free pages."""
    return int(session.pragma("page_count") * session.pragma("page_size"))


def compare(sizes: KeyspaceSizes, limits: ServerLimits) -> Fit:
    """Decide which limits to raise, and which ones the operator must raise. This function is pure."""
    fit = Fit()
    if limits.is_near_quota(sizes.file_bytes):
        _compare_quota(sizes, limits, fit)
    if sizes.large_keys:
        wanted_bytes = _round_up(sizes.large_keys[0][0] + _MIB // 2)
        named = _listing((key, size_bytes) for size_bytes, key in sizes.large_keys)
        more = f", and {rest} more" if (rest := sizes.large_key_count - len(sizes.large_keys)) else ""
        found = (
            f"--{REQUEST_FLAG} ({format_size(limits.max_request_bytes)}) is too small to update "
            f"{format_quantity(sizes.large_key_count, 'object', 'objects')}: {named}{more}"
        )
        if REQUEST_FLAG in limits.fixed_flags:
            fit.obstacles.append(f"{found}. Use --{REQUEST_FLAG}={wanted_bytes}")
        else:
            fit.raised[REQUEST_FLAG] = wanted_bytes
            fit.notes.append(f"{found}. It is raised to {format_size(wanted_bytes)}")
    return fit


def _compare_quota(sizes: KeyspaceSizes, limits: ServerLimits, fit: Fit) -> None:
    wanted_bytes = _round_up(2 * sizes.file_bytes)
    found = (
        f"--{QUOTA_FLAG} ({format_size(limits.quota_bytes)}) leaves too little room for "
        f"{format_size(sizes.file_bytes)} of data"
    )
    if QUOTA_FLAG not in limits.fixed_flags:
        fit.raised[QUOTA_FLAG] = wanted_bytes
        fit.notes.append(f"{found}. It is raised to {format_size(wanted_bytes)}")
        return
    # An idle Kubernetes writes more than a mebibyte between two compactions.
    is_full = limits.quota_bytes - sizes.file_bytes < min(_MIB, limits.quota_bytes // 10)
    largest = f"; the largest prefixes are {_listing(sizes.prefixes)}" if sizes.prefixes else ""
    (fit.obstacles if is_full else fit.warnings).append(f"{found}{largest}. Use --{QUOTA_FLAG}={wanted_bytes}")


def required_disk_bytes(size_bytes: int, snapshot_bytes: int, capacity_bytes: int) -> int:
    """Return the space with which a new server restores a keyspace of ``size_bytes``, and then accepts puts.

    The result includes ``snapshot_bytes``, which a snapshot on the same disk occupies until it is restored.
    """
    log = LogStorageLimits()
    log_bytes = 2 * log.segment_bytes + min(log.reserve_bytes, capacity_bytes // 8)
    running_bytes = log_bytes + FreeSpaceFloors.for_capacity(capacity_bytes).keys_bytes
    return size_bytes + size_bytes // _CHECKSUMS_DIVISOR + _MEMBER_FILES_BYTES + max(snapshot_bytes, running_bytes)


def describe_full_disk(directory: str, lacking_bytes: int, capacity_bytes: int) -> str:
    """Return the obstacle of a disk that lacks space. The advice leaves room for growth."""
    advised_bytes = lacking_bytes + FreeSpaceFloors.for_capacity(capacity_bytes).sql_bytes
    return f"the disk of {directory} is too full for the data. Free {format_mib(advised_bytes)} there"


def _listing(sizes: Iterable[tuple[bytes, int]]) -> str:
    return ", ".join(f"{printable(key.decode(errors='replace'))} ({format_size(size)})" for key, size in sizes)


def _round_up(size_bytes: int) -> int:
    return -(-size_bytes // _MIB) * _MIB
