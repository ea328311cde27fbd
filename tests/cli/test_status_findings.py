"""The problems that ``dqlite-py status`` reports, tested with fake servers."""

from __future__ import annotations

import json
import re
import socket
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.admin.remote.endpoints import parse_endpoints
from dqlite_py.admin.remote.rpc import find_member
from dqlite_py.cli.main import main
from dqlite_py.pb import admin_pb2, rpc_pb2
from harness.pki import Authority
from harness.ports import free_ports
from tests.kit.fakes.status_servers import FakeStatus, fake_status_servers, member

DAY_S = 86_400


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give transient problems a fixed number of polls to clear, however long each poll takes."""
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr("dqlite_py.cli.status.TRANSIENT_GRACE_S", 0.3)
    pauses_s: list[float] = []
    clock = SimpleNamespace(time=time.time, sleep=pauses_s.append, monotonic=lambda: sum(pauses_s))
    monkeypatch.setattr("dqlite_py.cli.status.time", clock)


def status(capsys: Any, endpoints: str, *flags: str) -> tuple[int, str, list[str]]:
    """Return the exit code, the table, and the lines that report problems."""
    code = main(["status", "--cluster", "--endpoints", endpoints, *flags])
    printed = capsys.readouterr()
    return code, printed.out, printed.err.splitlines()


def test_a_healthy_cluster_has_no_findings(capsys) -> None:
    with fake_status_servers(FakeStatus(1, "n1"), FakeStatus(2, "n2"), FakeStatus(3, "n3")) as endpoints:
        code, table, lines = status(capsys, endpoints)
    assert (code, lines) == (0, [])
    assert [line.split()[0] for line in table.splitlines()] == ["name", "n1", "n2", "n3"]


def test_servers_of_etcd_are_shown_without_a_version_of_dqlite_py(capsys) -> None:
    with fake_status_servers(FakeStatus(1, "n1", version=None)) as endpoints:
        code, table, lines = status(capsys, endpoints)
    assert (code, lines) == (0, [])
    assert "3.6.14" in table


def test_one_cluster_id_with_two_histories(capsys) -> None:
    alone, first = member(1, "n1", 4), FakeStatus(1, "n1", leader_id=1, term=2)
    first.members = [alone]
    with fake_status_servers(first, FakeStatus(2, "n2", leader_id=2, term=5)) as endpoints:
        code, _, [line] = status(capsys, endpoints)
    assert code == 1
    assert "histories" in line
    assert re.search(r"n1 at 127.0.0.1:\d+, n2 at 127.0.0.1:\d+", line)
    assert "join" in line


def test_a_leader_that_has_not_heard_of_the_next_one(capsys) -> None:
    with fake_status_servers(
        FakeStatus(1, "n1", leader_id=1, term=2), FakeStatus(2, "n2", leader_id=2, term=3)
    ) as all_:
        code, _, [line] = status(capsys, all_)
    assert code == 1
    assert "two leaders: n1 at " in line
    assert "n1 has missed an election" in line
    assert "peer URLs" in line


def test_followers_of_different_leaders_of_one_term_are_of_two_histories(capsys) -> None:
    with fake_status_servers(FakeStatus(1, "n1", leader_id=8), FakeStatus(2, "n2", leader_id=9)) as endpoints:
        code, _, [line] = status(capsys, endpoints)
    assert code == 1
    assert "histories" in line


@pytest.mark.ci
def test_a_lagging_member_is_reported_with_an_estimate_if_possible(capsys) -> None:
    slow = FakeStatus(2, "n2", committed=100, applied=range(10, 60))
    stuck = FakeStatus(3, "n3", applied=[40])
    with fake_status_servers(FakeStatus(1, "n1"), slow, stuck) as endpoints:
        code, _, lines = status(capsys, endpoints)
    assert code == 1
    assert "n3" in lines[1]
    assert "60 entries" in lines[1]
    assert re.search(r"n2 .* about \d+ (s|min)", lines[0])


def test_a_member_that_catches_up_a_moment_later_is_healthy(capsys) -> None:
    with fake_status_servers(
        FakeStatus(1, "n1"), FakeStatus(2, "n2", applied=[90, 95, 100]), FakeStatus(3, "n3")
    ) as endpoints:
        assert status(capsys, endpoints)[::2] == (0, [])


@pytest.mark.ci
def test_a_member_with_an_unreachable_client_url_is_not_reported_as_lost(capsys) -> None:
    listed = [member(1, "n1", 4), member(2, "n2", next(free_ports()))]
    for connected, remedy in ((True, "--advertise-client-urls"), (False, "docs/disaster-recovery.md")):
        seen = admin_pb2.SeenMember(id=2, connected=connected)
        with fake_status_servers(FakeStatus(1, "n1", members=listed, others=[seen])) as endpoints:
            code, _, [_, line] = status(capsys, endpoints)
        assert code == 1
        assert "n2 (127.0.0.1:" in line
        assert remedy in line


@pytest.mark.ci
def test_a_hanging_member_is_not_mistaken_for_a_wrong_port(capsys, monkeypatch) -> None:
    for module in ("endpoints", "sockets", "diagnosis"):
        monkeypatch.setattr(f"dqlite_py.admin.remote.{module}.PROBE_TIMEOUT_S", 0.2)
    with closing(socket.create_server(("127.0.0.1", 0))) as hanging:
        listed = [member(1, "n1", 4), member(2, "n2", hanging.getsockname()[1])]
        with fake_status_servers(FakeStatus(1, "n1", members=listed)) as endpoints:
            code, _, [_, line] = status(capsys, endpoints)
    assert code == 1
    assert "frozen" in line
    assert "removed" in line


@pytest.mark.ci
def test_a_member_that_has_just_died_gets_no_advice_about_its_address(capsys) -> None:
    listed = [member(1, "n1", 4), member(2, "n2", next(free_ports())), member(3, "n3", 5)]
    first = FakeStatus(1, "n1", members=listed, others=[admin_pb2.SeenMember(id=2, connected=True)])
    described = first.described

    def noticing(request: Any, context: Any) -> admin_pb2.DescribeResponse:
        answer = described(request, context)
        first.others = [admin_pb2.SeenMember(id=2, connected=False)]
        return answer

    first.described = noticing  # type: ignore[method-assign]
    with fake_status_servers(first, FakeStatus(3, "n3", members=listed)) as endpoints:  # a quorum is up
        code, _, [line] = status(capsys, endpoints)
    assert code == 1
    assert "dqlite-py member remove 2" in line


@pytest.mark.ci
def test_a_learner_that_has_caught_up_and_does_not_vote(capsys) -> None:
    with fake_status_servers(FakeStatus(1, "n1"), FakeStatus(0xAB, "n2", is_learner=True)) as endpoints:
        code, _, [line] = status(capsys, endpoints)
    assert code == 1
    assert "n2" in line
    assert "learner" in line
    assert "dqlite-py member promote ab" in line


def test_a_permanent_learner_is_healthy(capsys) -> None:
    first = FakeStatus(1, "n1", standing_learners=[0xAB])
    with fake_status_servers(first, FakeStatus(0xAB, "n2", is_learner=True)) as endpoints:
        assert status(capsys, endpoints)[::2] == (0, [])


@pytest.mark.parametrize(
    "second",
    [
        FakeStatus(2, "n2", leader_id=2, term=3),
        FakeStatus(2, "n2", applied=[40]),
        FakeStatus(2, "n2", errors=["memberID:2 alarm:NOSPACE "]),
    ],
)
def test_problems_of_the_queried_servers_count_without_the_cluster_flag(second: FakeStatus) -> None:
    with fake_status_servers(FakeStatus(1, "n1"), second) as endpoints:
        assert main(["status", "--endpoints", endpoints]) == 1


@pytest.mark.parametrize(
    ("alarm", "remedies"),
    [
        ("NOSPACE", ["dqlite-py usage", "dqlite-py reclaim"]),
        ("CORRUPT", ["dqlite-py member compare --clear-alarm"]),
    ],
)
def test_an_alarm_is_reported_once_with_its_remedy(alarm: str, remedies: list[str], capsys) -> None:
    errors = [f"memberID:2 alarm:{alarm} "]
    poses = [FakeStatus(number, f"n{number}", errors=errors) for number in (1, 2)]
    with fake_status_servers(*poses) as endpoints:
        code, _, [line] = status(capsys, endpoints)
    assert code == 1
    assert f"{alarm} on n2" in line
    assert all(remedy in line for remedy in remedies)


def test_members_of_different_versions(capsys) -> None:
    poses = [FakeStatus(1, "n1"), FakeStatus(2, "n2", version="1.1.0"), FakeStatus(3, "n3", version="1.1.0")]
    with fake_status_servers(*poses) as endpoints:
        code, _, [line] = status(capsys, endpoints)
    assert code == 1
    assert "1.0.0 on n1" in line
    assert re.search(r"1\.1\.0 on n2.* n3", line)


@pytest.mark.parametrize(("days", "code", "words"), [(100, 0, []), (20, 1, ["expires in 19 days", "--cert-file"])])
def test_a_certificate_that_expires_within_30_days(
    days: int, code: int, words: list[str], tmp_path: Path, capsys
) -> None:
    ca = Authority(tmp_path)
    pair = ca.issue("n1", days=days)
    with fake_status_servers(FakeStatus(1, "n1", certificate=pair)) as endpoints:
        found, _, lines = status(capsys, endpoints, f"--cacert={ca.path}")
    assert found == code
    assert all(word in "\n".join(lines) for word in words)
    assert len(lines) == code


@pytest.mark.parametrize(
    ("port", "kind", "begins_days", "ends_days", "expected_finding"),
    [
        ("peer", "server", -300, 20, "expires in 19 days"),
        ("peer", "authority", -300, -1, "--peer-trusted-ca-file"),
        ("peer", "revocations", 0, 5, ""),
        ("client", "revocations", 0, -5, "--client-crl-file"),
        ("peer", "server", -3, 4, ""),  # valid for a week, so it is renewed automatically
        ("peer", "server", -6, 1, "within a day"),
    ],
)
def test_findings_about_the_certificates_that_a_server_reports(
    port: str, kind: str, begins_days: int, ends_days: int, expected_finding: str, capsys
) -> None:
    now_s = int(time.time())
    begins_s, ends_s = now_s + begins_days * DAY_S, now_s + ends_days * DAY_S
    file = admin_pb2.DatedFile(port=port, kind=kind, name="n1", begins_s=begins_s, ends_s=ends_s)
    with fake_status_servers(FakeStatus(1, "n1", files=[file])) as endpoints:
        code, _, lines = status(capsys, endpoints)
    assert (code, len(lines)) == (bool(expected_finding), bool(expected_finding))
    assert expected_finding in "".join(lines)


def test_an_expired_certificate_is_the_reason_given(tmp_path: Path, capsys) -> None:
    ca = Authority(tmp_path)
    with fake_status_servers(FakeStatus(1, "n1", certificate=ca.issue("n1", days=-1))) as endpoints:
        code, _, [line] = status(capsys, endpoints, f"--cacert={ca.path}")
    assert code == 1
    assert "expired" in line
    assert "--cert-file" in line


def test_a_column_that_is_too_wide_moves_below_its_row(capsys, monkeypatch) -> None:
    address, peers = "[0000:0000:0000:0000:0000:0000:0000:0001]:9", "http://[0000:000::0001]:2380"
    far = rpc_pb2.Member(ID=2, name="n2", clientURLs=[f"http://{address}"], peerURLs=[peers, "http://a:1"])
    pose = FakeStatus(2**64 - 1, "a-name-as-k3s-makes-them-8a4f2c11", leader_id=2)
    pose.members = [member(pose.member_id, pose.name, 9), far]
    monkeypatch.setenv("COLUMNS", "80")
    with fake_status_servers(pose) as endpoints:
        _, table, _ = status(capsys, endpoints)
        assert main(["member", "list", "--endpoints", endpoints]) == 0
        listed = capsys.readouterr().out
        monkeypatch.setenv("COLUMNS", "200")
        assert main(["member", "list", "--endpoints", endpoints]) == 0
        wide = capsys.readouterr().out
    assert address in table
    assert max(map(len, [*table.splitlines(), *listed.splitlines()])) <= 80
    assert listed.endswith(f"  peer urls    {peers}\n               http://a:1\n")
    assert wide.endswith(f"  http://{address}  {peers},http://a:1\n")


def test_control_characters_in_names_are_escaped(capsys) -> None:
    name = "[red]n1[/red]\x1b[2J\n\u202e"
    with fake_status_servers(FakeStatus(1, name)) as endpoints:
        _, table, _ = status(capsys, endpoints)
        assert "[red]n1[/red]\\x1b[2J\\n\\u202e" in table
        assert "\x1b" not in table
        assert main(["status", "--endpoints", endpoints, "-o", "json"]) == 0
    assert json.loads(capsys.readouterr().out)[0]["name"] == name


@pytest.mark.parametrize("text", ["ab", "AB", "0xab", "00000000000000ab", "n2"])
def test_a_member_is_found_by_its_id_however_that_is_written(text: str) -> None:
    with fake_status_servers(FakeStatus(1, "n1"), FakeStatus(0xAB, "n2")) as endpoints:
        assert find_member(parse_endpoints(endpoints), text)[1].ID == 0xAB


def test_removing_a_member_is_not_advised_without_a_quorum(capsys) -> None:
    members = [member(number, f"n{number}", port) for number, port in ((1, 1), (2, 4), (3, 5))]
    with fake_status_servers(FakeStatus(1, "n1", leader_id=0, members=members)) as endpoints:
        code, _, lines = status(capsys, endpoints)
    assert code == 1
    assert any("--cluster-reset" in line for line in lines)
    assert not any("member remove" in line for line in lines)
    assert all("docs/disaster-recovery.md" in line for line in lines)
    assert "no leader" in lines[0]


def test_a_table_names_the_columns_that_do_not_fit(capsys, monkeypatch) -> None:
    with fake_status_servers(FakeStatus(1, "n1")) as endpoints:
        wide_heading, _ = status(capsys, endpoints)[1].splitlines()
        monkeypatch.setenv("COLUMNS", "80")
        heading, _, *footer = status(capsys, endpoints)[1].splitlines()
    omitted = [column for column in re.split(r"  +", wide_heading) if column not in heading]
    assert omitted
    assert ", ".join(omitted) in " ".join(footer)
    assert max(map(len, footer)) <= 80


@pytest.mark.parametrize(("enabled", "shown"), [(True, ["enabled"]), (False, ["disabled"]), (None, [])])
def test_authentication_is_shown_if_any_server_reports_it(enabled: bool | None, shown: list[str], capsys) -> None:
    with fake_status_servers(FakeStatus(1, "n1"), FakeStatus(2, "n2", auth_enabled=enabled)) as endpoints:
        table = status(capsys, endpoints)[1]
        rows = json.loads(status(capsys, endpoints, "-o", "json")[1])
    assert re.findall(r"Authentication: (\w+)", table) == shown
    assert [row["auth_enabled"] for row in rows] == [None, enabled]


@pytest.mark.parametrize(("priorities", "shown"), [({}, []), ({1: 1, 2: 1}, []), ({1: 0, 2: 3}, ["n2=3", "n1=0"])])
def test_leader_priorities_are_listed_if_they_differ(capsys, priorities: dict[int, int], shown: list[str]) -> None:
    servers = [FakeStatus(number, f"n{number}", leader_priorities=priorities) for number in (1, 2)]
    with fake_status_servers(*servers) as endpoints:
        table = status(capsys, endpoints)[1]
        rows = json.loads(status(capsys, endpoints, "-o", "json")[1])
    assert re.findall(r"n\d=\d", table) == shown
    assert [row["leader_priority"] for row in rows] == [priorities.get(1), priorities.get(2)]


def test_full_databases_are_listed_without_failing_the_check(capsys) -> None:
    usage = [admin_pb2.DatabaseUsage(name=f"db{size}", size_bytes=size, quota_bytes=100) for size in range(99, 107)]
    with fake_status_servers(FakeStatus(1, "n1", auth_enabled=False, databases_near_quota=usage)) as endpoints:
        code, table, [full, near] = status(capsys, endpoints, "-o", "json")
    assert code == 0
    assert re.findall(r"db(\d+)", full) == ["106", "105", "104", "103", "102"]
    assert "2 more" in full
    assert "db99 (99 B of 100 B)" in near
    assert ".quota" in near
    assert json.loads(table)[0]["databases_near_quota"][0] == {"name": "db99", "size_bytes": 99, "quota_bytes": 100}


class JustJoinedServer(FakeStatus):
    """A fake server whose first response lists its newest member as not started."""

    def listed(self, _request: Any, _context: Any) -> rpc_pb2.MemberListResponse:
        *known, newest = self.members
        shown = newest if self.status_requests > 2 else member(newest.ID, "", 1)
        return rpc_pb2.MemberListResponse(members=[*known, shown])


def test_a_member_that_starts_meanwhile_is_queried_too(capsys) -> None:
    with fake_status_servers(JustJoinedServer(1, "n1"), FakeStatus(2, "n2"), FakeStatus(3, "n3")) as endpoints:
        code, table, lines = status(capsys, endpoints.partition(",")[0])
    assert (code, lines) == (0, [])
    assert [line.split()[0] for line in table.splitlines()] == ["name", "n1", "n2", "n3"]
    assert "not queried" not in table.lower()


def test_different_sqlite_versions_are_shown_but_are_no_problem(capsys) -> None:
    with fake_status_servers(
        FakeStatus(1, "n1"), FakeStatus(2, "n2", sqlite="3.51.0"), FakeStatus(3, "n3")
    ) as endpoints:
        code, table, lines = status(capsys, endpoints)
    assert (code, lines) == (0, [])
    assert table.splitlines()[-1].endswith("3.50.0 on n1, n3; 3.51.0 on n2.")
