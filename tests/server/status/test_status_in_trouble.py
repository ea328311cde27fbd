"""The status page of real servers while other members are down or run a released version."""

from __future__ import annotations

import json
from pathlib import Path
from urllib.error import URLError

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from dqlite_py.pb import rpc_pb2 as rpc
from harness.mixed_versions import released_server, runs_as
from harness.processes import Cluster, ServerProcess, eventually
from harness.witness import WitnessCluster
from tests.kit.clients.scraping import page

pytestmark = [pytest.mark.process, pytest.mark.long]


def findings(member: ServerProcess) -> str:
    status, body = page(member, "/status/now")
    assert status == 200, body
    return "\n".join(f"{one['what']}: {one['remedy']}" for one in json.loads(body)["findings"])


def test_status_asks_for_credentials_without_a_quorum(capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(size=2) as cluster:
        first, second = cluster.start().members
        first.client.call(rpc.AuthUserAddRequest(name="root", password="password"))
        first.client.call(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        first.client.call(rpc.AuthEnableRequest())
        second.kill()
        for options in ([], ["--cluster"], ["--ok-to-stop"], ["--user=root:password"]):
            assert main(["status", "--endpoints", first.address.client, *options]) == 1
            assert {"quorum.", "--user"} <= {*capsys.readouterr().err.split()}, options


def test_the_page_names_dead_members_and_explains_a_lost_quorum() -> None:
    with Cluster() as cluster:
        first, second, third = cluster.start().members
        assert findings(third) == ""
        third.kill()
        eventually(lambda: "n3 (" in findings(first), "a dead member is named")
        assert "dqlite-py member remove" in findings(second)
        second.pause()
        try:
            eventually(lambda: findings(first).startswith("No leader"), "the lost majority is reported")
            assert "1 of 3 voters" in findings(first)
            assert "member remove" not in findings(first)
            assert "--cluster-reset" not in findings(first)
            assert "docs/disaster-recovery.md" in findings(first)
        finally:
            second.resume()
        second.kill()
        first.restart(wait=False)  # it does not serve clients yet
        eventually(lambda: _is_listening(first), "the page is there")
        assert "1 of 3 voters" in findings(first)
        for member in (second, third):
            member.restart()
        eventually(lambda: not findings(third), "all is well again")


def test_members_of_the_previous_release_are_shown(capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster() as cluster:
        oldest, older, current = cluster.members
        runs_as(cluster, oldest, released_server())
        runs_as(cluster, older, released_server())
        cluster.start()
        endpoint = f"--endpoints={current.address.client}"
        assert main(["leader", "move", "n1", endpoint]) == 0
        with dqlite_py.connect(f"dqlite://{current.address.client}/shop?create=true") as connection:
            connection.execute("CREATE TABLE item (name)")
        assert main(["sql", endpoint, "-c", ".quota shop 1"]) == 0
        eventually(lambda: "quota" in findings(current), "the full database is reported")
        overview = json.loads(page(current, "/status/now")[1])
        shown = [(one["role"], one["silent"], bool(one["figures"])) for one in overview["members"]]
        assert shown == [("leader", "", True), ("follower", "", True), ("follower", "", True)]
        assert overview["auth_enabled"] is False
        assert "n3" in page(older, "/status/now")[1]  # it understands this version's report
        capsys.readouterr()
        main(["status", "--cluster", f"--endpoints={oldest.address.client}"])
        printed = capsys.readouterr()
        assert "Authentication: disabled" in printed.out
        assert "shop (" in printed.err
        assert main(["top", "-1", f"--endpoints={older.address.client}"]) == 0
        assert "n3" in capsys.readouterr().out


def _is_listening(member: ServerProcess) -> bool:
    try:
        return page(member, "/")[0] == 200
    except URLError:
        return False


def test_a_witness_is_listed_and_its_loss_is_reported(tmp_path: Path) -> None:
    site = WitnessCluster(tmp_path)
    with site.servers as servers:
        first, _ = servers.start().members
        site.witness.start()
        try:
            eventually(lambda: not findings(first), "all is well")
            shown = json.loads(page(first, "/status/now")[1])["members"]
            (witness,) = [one for one in shown if one["name"] == "witness"]
            place = f"127.0.0.1:{site.witness.address.peer_port}"
            assert (witness["role"], witness["address"]) == ("witness", place)
        finally:
            site.witness.close()
        eventually(lambda: "witness (" in findings(first), "a dead witness is named")
