"""``dqlite-py status --cluster`` on a machine whose own member is down."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import pytest

from dqlite_py.admin.installer.installed import PROXY_CACHE_FILE
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.cli.main import main
from harness.processes import Cluster

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]


def test_status_queries_the_recorded_members_of_the_same_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def status(address: str, *options: str) -> tuple[list[str], str]:
        assert main(["status", f"--endpoints={address}", "-o", "json", *options]) == 1
        printed = capsys.readouterr()
        return sorted(row["name"] for row in json.loads(printed.out)), printed.err

    monkeypatch.setattr("dqlite_py.admin.installer.layout._ETC", tmp_path)
    monkeypatch.setattr(Layout, "state", tmp_path)
    with Cluster(size=3) as cluster, socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        cluster.start()
        *others, own = cluster.members
        header, address, outdated = own.client.status().header, own.address.client, unused.getsockname()[1]
        own.kill()
        Layout().settings_directory.mkdir()
        urls = f"--listen-client-urls=http://{address}\n--advertise-client-urls=http://{address}\n"
        Layout().flags_file.write_text(f"--server=http://127.0.0.1:{outdated}\n{urls}")
        (tmp_path / PROXY_CACHE_FILE).write_text(json.dumps([f"http://{others[0].address.client}"]))
        Layout().data.mkdir()
        identity = {"cluster_id": f"{header.cluster_id:x}", "member_id": f"{header.member_id:x}"}
        (Layout().data / "identity.json").write_text(json.dumps(identity))

        names, problems = status(address, "--cluster")
        assert names == [one.name for one in others]
        assert problems.count(f"{own.name} ({address})") == 1
        assert f":{outdated}" not in problems
        assert status(address)[0] == []
        assert status(f"127.0.0.1:{outdated}", "--cluster")[0] == []
        (Layout().data / "identity.json").write_text(json.dumps(identity | {"cluster_id": "1"}))
        assert status(address, "--cluster")[0] == []
