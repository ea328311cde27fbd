"""Unusual data directories: behind symbolic links, with URI characters, or on a tiny disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.processes import Cluster, run
from harness.products import Dqlite
from tests.kit.requirements import MOUNTS, requires

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]


def test_a_moved_and_symlinked_data_directory_is_found(tmp_path: Path) -> None:
    with Cluster(Dqlite(), size=1, directory=tmp_path / "a b") as cluster:
        (server,) = cluster.members
        home, moved = server.address.data_dir, tmp_path / "disk 2?mode=ro&x#50%25 ü"
        server.start()
        server.client.put(b"kept", b"yes")
        server.terminate()
        home.rename(moved)
        home.symlink_to(moved)
        server.start()
        assert server.client.get(b"kept") == b"yes"
        server.client.put(b"kept", b"still")
        other_way = f"{moved}/../{moved.name}/"
        again = run([part.replace(str(home), other_way) for part in server.command])
        assert "in use by another running server" in again.stderr
        server.terminate()
        moved.rename(tmp_path / "taken away")
        refused = run(server.command)
        assert refused.returncode == 2
        assert f"--data-dir: {home}" in refused.stderr
        assert str(moved) in refused.stderr
        assert not moved.exists()


def test_a_disk_too_small_for_a_new_member_is_left_untouched(tmp_path: Path) -> None:
    requires(MOUNTS)
    assert run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(tmp_path)]).returncode == 0
    try:
        with Cluster(Dqlite(), size=1, directory=tmp_path) as cluster:
            refused = run(cluster.members[0].command)
        assert refused.returncode == 2
        assert "--data-dir: " in refused.stderr
        assert str(tmp_path) in refused.stderr
        assert "1 MiB" in refused.stderr
        assert "18" in refused.stderr
        assert not list(tmp_path.iterdir())
    finally:
        run(["umount", "--lazy", str(tmp_path)])
