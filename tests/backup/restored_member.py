"""The origin and the initial state of a restored member."""

from __future__ import annotations

from random import Random

from dqlite_py.backup.formats.snapshot_file import SnapshotOrigin
from dqlite_py.cluster.first_start import create_single_member_cluster
from dqlite_py.cluster.initial_state import InitialState
from dqlite_py.lib.config import ServerConfig

ORIGIN = SnapshotOrigin("1.2.3", 0xABC, index=70, term=3, unix_time_s=1_700_000_000.0)


def beginning() -> InitialState:
    return create_single_member_cluster(ServerConfig(), Random(1).randbytes)
