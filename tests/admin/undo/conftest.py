"""Fixtures that keep a restore away from the machine's own k3s, backups and servers."""

from __future__ import annotations

from contextlib import closing

import pytest

from dqlite_py.admin.undo import restorer
from dqlite_py.admin.undo.connection import ClusterConnection
from tests.admin.undo.memory_cluster import MemoryCluster


@pytest.fixture(autouse=True)
def _isolated(tmp_path, monkeypatch):
    monkeypatch.setenv("K3S_DATA_DIR", str(tmp_path / "k3s"))
    monkeypatch.setenv("K3S_CONFIG_FILE", str(tmp_path / "k3s.yaml"))
    monkeypatch.setattr(restorer, "VERIFICATION_DELAY_S", 0)


@pytest.fixture
def cluster(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(restorer, "WAVE_DELAY_S", 0)
    with closing(MemoryCluster(tmp_path, capsys)) as memory:
        monkeypatch.setattr(ClusterConnection, "call", memory.call)
        yield memory
