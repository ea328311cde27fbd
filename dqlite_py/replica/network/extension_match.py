"""Comparison of the SQL extensions that the members have reported in their handshakes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import combinations

from dqlite_py.replica.contract import Member
from dqlite_py.replica.sqlite.extensions import DIGEST_PREFIX, Mismatch

_MISSING, _UNKNOWN = "missing", "unknown"


def find_mismatches(members: Sequence[tuple[str, Mapping[str, str] | None]]) -> list[Mismatch]:
    """Return the extensions that are not known to be the same on all members, ordered by name.

    ``members`` has each member's name and the versions of its extensions, or None if it has not
    connected yet.
    """
    mismatches = []
    for name in sorted({name for _, versions in members for name in versions or ()}):
        by_version: dict[str, list[str]] = {}
        for member, versions in sorted(members, key=lambda pair: pair[0]):
            by_version.setdefault(_UNKNOWN if versions is None else versions.get(name, _MISSING), []).append(member)
        installed = by_version.keys() - {_MISSING, _UNKNOWN}
        differ = any(_are_different(*pair) for pair in combinations(installed, 2))
        if differ or len(installed) < len(by_version):
            parts = "; ".join(f"{version} on {', '.join(names)}" for version, names in by_version.items())
            mismatches.append(Mismatch(name, f"{name} ({parts})", differ, differ or _MISSING in by_version))
    return mismatches


def find_binding_mismatches(servers: Sequence[tuple[Member, Mapping[str, str] | None]], own_id: int) -> list[Mismatch]:
    """Return the mismatches that restrict the statements of the server ``own_id``.

    A permanent learner never executes a write, so it restricts only itself. The others keep writing,
    and it cannot rely on reading their format unless one of them has its version.
    """
    counted = [(one, versions) for one, versions in servers if one.id == own_id or not one.stays_learner]
    own = next((versions for one, versions in counted if one.stays_learner), None) or {}
    writers = [versions for one, versions in counted if versions and not one.stays_learner]

    def is_unreadable(name: str) -> bool:
        written = {versions[name] for versions in writers if name in versions}
        return name in own and bool(written) and all(_are_different(own[name], version) for version in written)

    mismatches = find_mismatches([(one.name or f"{one.id:x}", versions) for one, versions in counted])
    return [mismatch._replace(is_unreadable=is_unreadable(mismatch.name)) for mismatch in mismatches]


def _are_different(first: str, second: str) -> bool:
    """Compare two versions. Digests of files for different CPU architectures prove nothing."""
    are_digests = first.startswith(DIGEST_PREFIX) and second.startswith(DIGEST_PREFIX)
    return first != second and (not are_digests or first.rpartition("/")[2] == second.rpartition("/")[2])
