"""Damages a member's database file, and waits for its repair."""

from __future__ import annotations

from tests.kit.simulation.cluster import SMALL_LIMITS, SimReplica

QUIET = SMALL_LIMITS


def file_of(member: SimReplica, name: str) -> str:
    """Return the path of a database's file, whether the member runs or not."""
    (path,) = [
        path
        for path in member.disk.files()
        if path.startswith(f"{member.path}/db/") and path.endswith(".sqlite") and f"/{name}" in path
    ]
    return path


def damage(member: SimReplica, name: str = "etcd", page: int = 0) -> int:
    """Flip a bit in ``page`` of a database file, by default the last; return the page number."""
    path = file_of(member, name)
    size_bytes = len(member.disk.files()[path])
    page_size = QUIET.page_size
    page = page or size_bytes // page_size
    member.disk.flip(path, (page - 1) * page_size + 700)
    return page


def wait_until_repaired(member: SimReplica) -> int:
    return member.parts.counters.repaired_databases


async def forget_checksums(member: SimReplica, name: str) -> None:
    """Write a database's file, and leave it without checksums, as the first release did."""
    await member.replica.checkpoint()
    hosted = member.database(name)
    assert hosted is not None
    hosted.db.checksums.truncate(0)
