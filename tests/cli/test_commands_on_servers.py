"""The client commands against a cluster. KIT_PRODUCT=etcd validates the tests themselves."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.cli.main import main
from dqlite_py.pb import rpc_pb2
from dqlite_py.version import PRODUCT_VERSION, SERVER_VERSION
from harness.ports import free_ports
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import TOKEN, Address, under_test

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(under_test()) as running:
        yield running.start()


def rows(capsys: Any, *arguments: str, expected_code: int = 0) -> list[dict[str, Any]]:
    assert main([*arguments, "-o", "json"]) == expected_code
    printed: list[dict[str, Any]] = json.loads(capsys.readouterr().out)
    return printed


@pytest.mark.core
def test_status_has_one_row_per_server_and_one_leader(cluster: Cluster, capsys) -> None:
    endpoints = ",".join(cluster.endpoints)
    found = rows(capsys, "status", "--endpoints", endpoints)
    assert [row["endpoint"] for row in found] == cluster.endpoints
    assert sorted(row["role"] for row in found) == ["follower", "follower", "leader"]
    assert len({row["leader_id"] for row in found}) == 1


def test_status_continues_past_an_unreachable_server(cluster: Cluster, capsys) -> None:
    endpoints = f"127.0.0.1:1,{cluster.endpoints[0]}"
    found = rows(capsys, "status", "--endpoints", endpoints, expected_code=1)
    assert [row["endpoint"] for row in found] == cluster.endpoints[:1]


def test_status_distinguishes_servers_of_different_clusters(cluster: Cluster, capsys) -> None:
    with Cluster(under_test(), size=1) as other:
        endpoints = ",".join((cluster.endpoints[0], *other.start().endpoints))
        assert main(["status", "--endpoints", endpoints]) == 1
    assert "different clusters" in capsys.readouterr().err


def test_one_endpoint_lists_every_member(cluster: Cluster, capsys, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert main(["status", "--endpoints", cluster.endpoints[0]]) == 0
    heading, *lines = capsys.readouterr().out.splitlines()
    assert heading.split()[:4] == ["name", "id", "endpoint", "role"]
    assert sorted(line.split()[0] for line in lines[:3]) == ["n1", "n2", "n3"]
    assert sorted(line.split()[2] for line in lines[:3]) == sorted(cluster.endpoints)
    assert any("--cluster" in line for line in lines[3:])
    assert max(map(len, [heading, *lines])) <= 80


def test_status_with_cluster_queries_every_member(cluster: Cluster, capsys) -> None:
    found = rows(capsys, "status", "--cluster", "--endpoints", cluster.endpoints[0])
    assert sorted(row["endpoint"] for row in found) == sorted(cluster.endpoints)
    assert sorted(row["name"] for row in found) == ["n1", "n2", "n3"]


@pytest.mark.dqlite_only
def test_status_shows_the_product_version_and_the_etcd_version(cluster: Cluster, capsys) -> None:
    found = rows(capsys, "status", "--cluster", "--endpoints", cluster.endpoints[0])
    assert {(row["version"], row["dqlite_py_version"]) for row in found} == {(SERVER_VERSION, PRODUCT_VERSION)}


def test_an_alarm_is_shown_until_it_is_disarmed(cluster: Cluster, capsys) -> None:
    first = cluster.members[0]
    alarm = rpc_pb2.AlarmRequest(
        action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=first.client.status().header.member_id, alarm=rpc_pb2.NOSPACE
    )
    first.client.call(alarm)
    try:
        assert main(["status", "--cluster", "--endpoints", first.address.client]) == 1
        (line,) = capsys.readouterr().err.splitlines()
        assert "NOSPACE on n1" in line
        assert "dqlite-py reclaim" in line
    finally:
        alarm.action = rpc_pb2.AlarmRequest.DEACTIVATE
        first.client.call(alarm)
    assert main(["status", "--endpoints", first.address.client]) == 0


@pytest.mark.dqlite_only
def test_the_metrics_port_and_the_peer_port_are_diagnosed(cluster: Cluster, capsys) -> None:
    address = cluster.members[0].address
    for port, words in (
        (address.metrics_port, "metrics port"),
        (address.peer_port, "peer port"),
    ):
        assert main(["member", "list", "--endpoints", f"127.0.0.1:{port}"]) == 1
        (line,) = capsys.readouterr().err.splitlines()
        assert words in line
        assert "--listen-client-urls" in line
    assert main(["member", "list", "--endpoints", f"https://{address.client}"]) == 1
    assert f"http://{address.client}" in capsys.readouterr().err


def test_member_list_names_every_member(cluster: Cluster, capsys) -> None:
    found = rows(capsys, "member", "list", "--endpoints", cluster.endpoints[1])
    assert sorted(row["name"] for row in found) == ["n1", "n2", "n3"]
    assert all(row["status"] == "started" and not row["learner"] for row in found)


def test_member_list_prints_a_table(cluster: Cluster, capsys) -> None:
    assert main(["member", "list", "--endpoints", cluster.endpoints[0]]) == 0
    assert "peer urls" in capsys.readouterr().out


@pytest.mark.core
def test_a_member_is_added_moved_and_removed(cluster: Cluster, capsys) -> None:
    # As when a dead machine is removed.
    dead = f"127.0.0.1:{next(free_ports())}"
    endpoint, url = f"--endpoints={dead},{cluster.endpoints[0]}", "http://127.0.0.1:9"
    add = ["member", "add", "n 4", "--learner", "--peer-urls", url, endpoint]
    eventually(lambda: main(add) == 0, "etcd lets members be added some seconds after the start")
    printed = capsys.readouterr().out
    command = printed.partition("dqlite-py server")[2].partition("\n\n")[0]
    flags = run(["sh", "-c", f"printf '%s\\n' {command}"]).stdout.splitlines()
    assert flags == [
        "--name=n 4",
        flags[1],
        "--initial-cluster-state=existing",
        f"--initial-advertise-peer-urls={url}",
        f"--listen-peer-urls={url}",
        "--token=TOKEN",
    ]
    everybody = flags[1].removeprefix("--initial-cluster=").split(",")
    assert sorted(one.partition("=")[0] for one in everybody) == ["n 4", "n1", "n2", "n3"]
    added = printed.partition("as member ")[2].partition(".")[0]
    assert main(["status", "--cluster", endpoint]) == 1
    message = capsys.readouterr().err
    assert str(added) in message
    assert url in message
    moved = rows(capsys, "member", "update", added, "--peer-urls", f"{url}9", endpoint)
    assert [row["peer_urls"] for row in moved if row["id"] == added] == [[f"{url}9"]]
    assert main(["member", "remove", added, endpoint]) == 0
    assert "3 voters" in capsys.readouterr().out


@pytest.mark.dqlite_only
def test_the_printed_command_starts_the_added_member(capsys, tmp_path: Path) -> None:
    with Cluster(under_test(), 1) as cluster:
        (first,) = cluster.start().members
        peer_port, client_port = islice(free_ports(), 2)
        url, endpoint = f"http://127.0.0.1:{peer_port}", f"--endpoints={first.address.client}"
        (added,) = rows(capsys, "member", "add", "n2", "--peer-urls", url, endpoint)
        command = [
            *first.command[: first.command.index("server") + 1],
            *added["server_flags"],
            f"--token={TOKEN}",
            f"--data-dir={tmp_path / 'data'}",
            f"--listen-client-urls=http://127.0.0.1:{client_port}",
            f"--advertise-client-urls=http://127.0.0.1:{client_port}",
            "--listen-metrics-urls=",
        ]
        place = Address("n2", tmp_path, client_port, peer_port, peer_port, 0)
        cluster.members.append(ServerProcess(place, command))
        cluster.members[1].start()
        members = rows(capsys, "member", "list", endpoint)
        assert {row["id"]: row["name"] for row in members}[added["id"]] == "n2"
        assert rows(capsys, "status", "--cluster", endpoint)


def test_a_name_that_is_taken_is_not_added(cluster: Cluster, capsys) -> None:
    endpoint = f"--endpoints={cluster.endpoints[0]}"
    assert main(["member", "add", "n1", "--peer-urls=http://127.0.0.1:9", endpoint]) == 1
    message = capsys.readouterr().err
    assert "n1" in message
    assert "dqlite-py member remove" in message


@pytest.mark.parametrize("stranger", ["abc", "nobody"])
def test_removing_an_unknown_member_lists_the_known_ones(cluster: Cluster, stranger: str, capsys) -> None:
    assert main(["member", "remove", stranger, "--endpoints", cluster.endpoints[0]]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "member not found" in line
    assert all(f"({name})" in line for name in ("n1", "n2", "n3"))


@pytest.mark.dqlite_only
def test_removing_a_member_that_has_left_succeeds_even_after_a_restart(capsys) -> None:
    with Cluster(under_test(), size=2) as pair:
        survivor = pair.start().members[0]
        endpoint = f"--endpoints={survivor.address.client}"
        ids = {row["name"]: row["id"] for row in rows(capsys, "member", "list", endpoint)}
        remaining = rows(capsys, "member", "remove", "n2", endpoint)
        assert rows(capsys, "member", "remove", ids["n2"], endpoint) == remaining
        assert survivor.terminate() == 0
        survivor.start()
        assert rows(capsys, "member", "remove", "n2", endpoint) == remaining
        assert main(["member", "remove", "n3", endpoint]) == main(["member", "promote", "n2", endpoint]) == 1


def test_a_voter_is_not_promoted(cluster: Cluster, capsys) -> None:
    assert main(["member", "promote", "n2", "--endpoints", cluster.endpoints[0]]) == 1
    assert "voter" in capsys.readouterr().err


@pytest.mark.core
def test_leadership_moves_to_the_named_member(cluster: Cluster, capsys) -> None:
    before = cluster.wait_leader()
    (moved,) = rows(capsys, "leader", "move", "--endpoints", cluster.endpoints[0])
    after = eventually(lambda: cluster.leader(), "a leader")
    assert after is not None
    assert after.name != before.name
    assert moved["to"] == f"{after.client.status().header.member_id:x}"


def test_a_dead_member_and_a_lost_quorum_are_reported(capsys, monkeypatch) -> None:
    with Cluster(under_test()) as cluster:
        cluster.start()
        follower = next(one for one in cluster.members if one is not cluster.wait_leader())
        rest = [one for one in cluster.members if one is not follower]
        # The command waits for the election, which can take long on a busy machine.
        monkeypatch.setattr("dqlite_py.cli.status.TRANSIENT_GRACE_S", 60)
        rest[0].kill()
        assert main(["status", "--cluster", "--endpoints", follower.address.client]) == 1
        (line,) = capsys.readouterr().err.splitlines()
        assert f"{rest[0].name} ({rest[0].address.client})" in line
        assert "dqlite-py member remove" in line
        rest[1].kill()
        eventually(lambda: not follower.client.status().leader, "the survivor has no leader")
        monkeypatch.setattr("dqlite_py.cli.status.TRANSIENT_GRACE_S", 0)
        assert main(["status", "--cluster", "--endpoints", follower.address.client]) == 1
        message = capsys.readouterr().err
        assert "no leader" in message
        assert "1 of 3" in message


@pytest.mark.dqlite_only
def test_a_healthy_endpoint_reports_a_dead_member_without_failing(capsys) -> None:
    with Cluster(under_test()) as cluster:
        first, *_, last = cluster.start().members
        last.kill()
        assert main(["status", "--endpoints", first.address.client]) == 0
        assert f"{last.name} (http://127.0.0.1:" in capsys.readouterr().err


def test_a_command_without_credentials_gets_a_hint(capsys) -> None:
    with Cluster(under_test(), 1) as cluster:
        client = cluster.start().members[0].client
        for name in ("root", "reader"):
            client.call(rpc_pb2.AuthUserAddRequest(name=name, password="secret"))
        client.call(rpc_pb2.AuthRoleAddRequest(name="root"))
        client.call(rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
        client.call(rpc_pb2.AuthEnableRequest())
        endpoint = f"--endpoints={cluster.endpoints[0]}"
        add = ["member", "add", "n2", "--peer-urls=http://127.0.0.1:9", endpoint]
        for arguments, words in (
            (["status", endpoint], "user name is empty"),
            (["status", endpoint, "--user=root:x"], "invalid user ID or password"),
            ([*add, "--user=reader:secret"], "permission denied"),
        ):
            assert main(arguments) == 1
            (line,) = capsys.readouterr().err.splitlines()
            assert words in line
            assert "--user" in line
        for user in ("root", "reader"):
            assert main(["status", endpoint, f"--user={user}:secret"]) == 0
