from __future__ import annotations

from pathlib import Path

import pytest

from harness.processes import Cluster
from tests.interop.migrations.comparison import Target


@pytest.fixture
def targets(shared_cluster: Cluster, database_name: str, tmp_path: Path) -> tuple[Target, Target]:
    """An empty database that is reached through a follower, and a local file."""
    leader = shared_cluster.wait_leader()
    follower = next(member for member in shared_cluster.members if member is not leader)
    both = Target(tmp_path / "remote", follower.address.client, database_name), Target(tmp_path / "local")
    for target in both:
        target.folder.mkdir()
        target.connect().close()
    return both
