"""The demo's tour must also pass on the real etcd, which validates the tour itself."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest
from rich.console import Console

from dqlite_py.cli.demo import cluster as demo_cluster
from dqlite_py.cli.demo.cluster import DemoCluster, DemoFailed, ServerLayout, allocate_layouts
from dqlite_py.cli.demo.tour import DemoTour
from harness.products import etcd_binary
from tests.kit.requirements import ETCD

pytestmark = [pytest.mark.process, pytest.mark.requires(ETCD)]


def launch_etcd(place: ServerLayout, places: Sequence[ServerLayout]) -> list[str]:
    everyone = ",".join(f"{one.name}=http://127.0.0.1:{one.peer_port}" for one in places)
    return [
        etcd_binary("etcd"),
        f"--name={place.name}",
        f"--data-dir={place.directory / place.name}",
        f"--listen-client-urls=http://{place.client_address}",
        f"--advertise-client-urls=http://{place.client_address}",
        f"--listen-peer-urls=http://127.0.0.1:{place.peer_port}",
        f"--initial-advertise-peer-urls=http://127.0.0.1:{place.peer_port}",
        f"--initial-cluster={everyone}",
    ]


def test_the_tour_passes_on_the_real_etcd(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(demo_cluster, "TOTAL_PUTS", 600)
    monkeypatch.setattr(demo_cluster, "KILL_AFTER_PUTS", 200)
    cluster = DemoCluster(allocate_layouts(tmp_path, ("n1", "n2", "n3")), launch_etcd)
    try:
        DemoTour(cluster, Console(width=100), checks_files=False).run()
    finally:
        cluster.stop_all()
        shutil.rmtree(tmp_path, ignore_errors=True)
    printed = capsys.readouterr().out
    assert printed.count("600 of 600") == 3
    assert printed.count("hash") >= 3


def test_a_server_that_does_not_start_is_reported_with_its_log(tmp_path: Path) -> None:
    def launch(place: ServerLayout, places: Sequence[ServerLayout]) -> list[str]:
        return ["/bin/sh", "-c", "echo no luck today; exit 3"]

    cluster = DemoCluster(allocate_layouts(tmp_path, ("n1",)), launch)
    with pytest.raises(DemoFailed, match="no luck today"):
        DemoTour(cluster, Console(quiet=True)).start_servers()
    assert cluster.running == []
