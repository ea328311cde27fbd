"""Trimming the Raft logs of real servers, so that a member that is absent will need a snapshot."""

from __future__ import annotations

from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.journal import manifest
from harness.processes import ServerProcess, eventually


def trim_log(member: ServerProcess, timeout_s: float = 120.0) -> None:
    """Put a key until the member has trimmed its log beyond the current end. Raises WaitTimeout."""
    goal = member.client.status().raftIndex + 1

    def is_trimmed() -> bool:
        member.client.put(b"filler", b"x")
        stored = manifest.load(OsDisk(), str(member.address.data_dir))
        return stored is not None and stored.index > goal

    eventually(is_trimmed, "a trimmed log", timeout_s)
