"""The decisions of the Ansible collection, and its style. No test here runs a playbook."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import yaml

from deploy.ansible.plugins.module_utils.flags import flag_changes, unchanged_buckets
from deploy.ansible.plugins.plugin_utils.package_files import contents_sha256
from deploy.ansible.plugins.plugin_utils.planning import Host, Machine, Refused, Software, plan
from dqlite_py.admin.installer.arguments import parse_set
from dqlite_py.admin.installer.flags import name_of
from dqlite_py.admin.installer.k3s import health as k3s_health
from dqlite_py.version import RELEASE
from harness import REPOSITORY
from tests.admin.installer.packages import PACKAGE_TOOLS, package_of_checkout
from tests.kit.requirements import program, require_module

COLLECTION = REPOSITORY / "deploy/ansible"
SOFTWARE = Software(package="/files/dqlite-py_0.7.0_amd64.deb", k3s_version="v1", package_sha256="p")
MEMBER = Machine(
    has_program=True,
    package_version="0.7.0",
    package_sha256="p",
    cluster_id="a",
    is_member_running=True,
    k3s_version="v1",
    k3s_sha256="1",
    has_k3s_data=True,
    is_k3s_running=True,
)


def servers(*machines: Machine | None, software: Software = SOFTWARE) -> list[Host]:
    return [Host(f"n{number}", True, True, machine, software) for number, machine in enumerate(machines, 1)]


@pytest.mark.parametrize("seed", range(3))
def test_a_cluster_is_created_only_if_no_server_can_have_one(seed: int) -> None:
    random, outcomes = Random(seed), set()
    used = [MEMBER, replace(MEMBER, cluster_id=""), Machine(cluster_id="a", is_joining=True)]
    for _ in range(500):
        actual = [random.choice(used) if random.random() < 0.3 else Machine() for _ in range(random.randint(1, 4))]
        seen = [None if random.random() < 0.2 else machine for machine in actual]
        hosts = [replace(host, is_selected=random.random() < 0.7) for host in servers(*seen)]
        by_name = {host.name: host for host in hosts}
        may_create = all(machine == Machine() for machine in seen) and any(host.is_selected for host in hosts)
        if may_create:
            assert by_name[plan("site", hosts)["founder"]].is_selected
        elif MEMBER in seen:
            result = plan("site", hosts)
            assert (result["founder"], by_name[result["contact"]].machine) == ("", MEMBER)
        else:
            with pytest.raises(Refused):
                plan("site", hosts)
        outcomes.add((may_create, MEMBER in seen))
    assert len(outcomes) == 3


def test_an_interrupted_creation_continues_on_the_same_server() -> None:
    first, second = servers(Machine(), Machine(has_cluster_init=True))
    assert plan("site", [first, second])["founder"] == "n2"
    with pytest.raises(Refused, match="n2"):
        plan("site", [first, replace(second, is_selected=False)])


@pytest.mark.parametrize(
    ("playbook", "hosts", "named"),
    [
        ("site", [*servers(Machine()), Host("a1", False, True, Machine(has_k3s_agent=True), SOFTWARE)], "a1"),
        ("site", [*servers(MEMBER), Host("a1", False, True, Machine(has_k3s_server=True), SOFTWARE)], "a1"),
        ("site", servers(MEMBER, replace(MEMBER, cluster_id="b")), "n2"),
        ("site", servers(replace(MEMBER, k3s_version="v2"), Machine()), "k3s.upgrade"),
        ("site", servers(Machine(), software=Software(k3s_version="v1")), "dqlite_py_package"),
        ("site", servers(Machine(), software=Software(SOFTWARE.package)), "dqlite_py_k3s_version"),
        ("upgrade", servers(MEMBER, software=Software("/latest.deb")), "latest.deb"),
        ("upgrade", servers(MEMBER, software=Software("/dqlite-py_0.6.0_amd64.deb")), "0.6.0"),
        ("upgrade", servers(MEMBER, replace(MEMBER, package_version="0.6.0")), "n2.*docs/upgrading.md"),
        ("site", servers(Machine(), Machine(is_member_running=True)), "n2"),
        ("site", servers(Machine(), Machine(is_k3s_active=True)), "n2"),
        ("reboot", servers(MEMBER, None), "n2"),
    ],
)
def test_a_refusal_names_its_cause(playbook: str, hosts: list[Host], named: str) -> None:
    with pytest.raises(Refused, match=named):
        plan(playbook, hosts)


@pytest.mark.parametrize("name", ["dqlite-py_0.7.0~dev0+g1_arm64.deb", "dqlite-py-0.7.0~dev0+g1-1.x86_64.rpm"])
def test_only_an_upgrade_replaces_the_software_of_a_member(name: str) -> None:
    current = replace(MEMBER, package_version="0.7.0~dev0+g1", k3s_version="v2")
    hosts = servers(current, MEMBER, Machine(), software=Software(f"/files/{name}", "v2", package_sha256="p"))
    for playbook, expected in (("site", ["n3"]), ("upgrade", ["n2"]), ("reboot", [])):
        for need in ("needs_package", "needs_k3s"):
            assert [host for host, needs in plan(playbook, hosts)["hosts"].items() if needs[need]] == expected


@pytest.mark.parametrize(
    ("recorded", "contents", "is_installed", "is_reported"),
    [
        ("p", ("c", "c"), False, False),
        ("q", ("c", "c"), True, True),
        ("", ("c", "c"), False, False),
        ("", ("c", "d"), True, False),
        ("", ("", ""), True, False),
    ],
)
def test_an_upgrade_installs_a_package_unless_the_machine_is_known_to_have_it(
    recorded: str, contents: tuple[str, str], is_installed: bool, is_reported: bool
) -> None:
    member = replace(MEMBER, package_sha256=recorded, contents_sha256=contents[0])
    hosts = servers(member, Machine(), software=replace(SOFTWARE, contents_sha256=contents[1]))
    assert plan("upgrade", hosts)["hosts"]["n1"]["needs_package"] == is_installed
    site = plan("site", hosts)  # another build of the same version does not prevent a join
    assert [needs["needs_package"] for needs in site["hosts"].values()] == [False, True]
    assert any("n1" in text and "k3s.upgrade" in text for text in site["notices"]) == is_reported


@pytest.mark.long
@pytest.mark.requires(*PACKAGE_TOOLS, program("rpm", "rpm"))
def test_the_contents_of_a_package_have_the_digest_that_its_package_manager_reports(tmp_path: Path) -> None:
    deb, rpm = (str(package_of_checkout(kind)) for kind in ("deb", "rpm"))
    checksums = subprocess.check_output(["dpkg-deb", "--info", deb, "md5sums"])
    assert contents_sha256(deb) == hashlib.sha256(checksums).hexdigest()
    query = ["rpm", f"--dbpath={tmp_path}", "--query", "--queryformat=%{SHA256HEADER}", "--package", rpm]
    assert contents_sha256(rpm) == subprocess.check_output(query, text=True)


@pytest.mark.parametrize("name", ["a.deb", "a.rpm"])
@pytest.mark.parametrize("content", [b"", b"<html>Not found</html>" * 4])
def test_a_file_that_is_no_package_has_no_digest_of_its_contents(name: str, content: bytes, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(content)
    assert contents_sha256(str(tmp_path / name)) == ""


@pytest.mark.parametrize("playbook", ["site", "upgrade", "reboot"])
@pytest.mark.parametrize(
    "fault", [{"is_k3s_running": False}, {"is_member_running": False}, {"is_package_incomplete": True}]
)
def test_a_machine_that_is_down_is_changed_first_or_reported(playbook: str, fault: dict[str, bool]) -> None:
    broken, *others = servers(replace(MEMBER, **fault), MEMBER, MEMBER)
    agent = Machine(has_k3s_agent=True, k3s_version="v1")
    others += [Host(name, False, True, replace(agent, is_k3s_running=name == "a1"), SOFTWARE) for name in ("a1", "a2")]
    result = plan(playbook, [broken, *others])
    assert result["stages"] == {"n1": "first", "n2": "main", "n3": "main", "a1": "main", "a2": "first"}
    assert (result["contact"], result["notices"]) == ("n2", [])
    (notice,) = plan(playbook, [replace(broken, is_selected=False), *others])["notices"]
    assert "n1" in notice


def test_an_upgrade_may_repair_a_failing_member_but_does_not_begin_beside_a_stopped_one() -> None:
    stopped = replace(MEMBER, is_member_running=False)
    failing = replace(stopped, is_member_failing=True)
    assert not plan("upgrade", servers(MEMBER, MEMBER, failing))["needs_all_members"]
    assert plan("upgrade", servers(MEMBER, MEMBER, stopped))["needs_all_members"]
    assert plan("reboot", servers(MEMBER, MEMBER, failing))["needs_all_members"]


def test_a_server_joins_early_if_it_is_the_third_or_its_k3s_has_failed() -> None:
    failed = Machine(is_joining=True, has_k3s_server=True)
    assert plan("site", servers(Machine(), MEMBER, MEMBER))["stages"]["n1"] == "early_join"
    assert plan("site", servers(Machine(), MEMBER, MEMBER), allow_downtime=True)["stages"]["n1"] == "late_join"
    assert plan("site", servers(Machine(), MEMBER, MEMBER, MEMBER))["stages"]["n1"] == "late_join"
    assert plan("site", servers(failed, MEMBER, MEMBER, MEMBER))["stages"]["n1"] == "early_join"


def test_the_collection_has_the_installers_definition_of_a_running_k3s() -> None:
    copy = COLLECTION / "plugins/module_utils/k3s_health.py"
    assert copy.read_bytes() == Path(k3s_health.__file__).read_bytes(), f"run `cp {k3s_health.__file__} {copy}`"


def test_flags_converge_and_others_stay() -> None:
    saved = ["--cluster-init", "--tls-san=a", "--log-level=debug", "--strict-reconfig-check"]
    wanted = {"tls-san": ["a", "b"], "log-level": None, "strict-reconfig-check": True, "election-timeout": 5000}
    request = parse_set(flag_changes(wanted, saved), {})
    assert request.flags == ("--tls-san=a", "--tls-san=b", "--election-timeout=5000")
    assert request.unset == ("log-level",)
    kept = [word for word in saved if name_of(word) not in ("tls-san", "log-level")]
    assert flag_changes(wanted, [*kept, *request.flags]) == []


def test_the_buckets_that_stay_are_named_so_that_new_credentials_are_stored() -> None:
    saved = ["--cluster-init", "--snapshot-dir=s3://a", "--snapshot-mirror=s3://b"]
    assert unchanged_buckets([], saved) == saved[1:]
    for value in (None, "/mnt/share"):
        assert unchanged_buckets(flag_changes({"snapshot-dir": value}, saved), saved) == saved[2:]


@pytest.mark.parametrize("name", ["cluster-init", "--cluster-init", "initial-cluster", "token", "instance"])
def test_flags_cannot_select_another_cluster(name: str) -> None:
    with pytest.raises(ValueError, match=name):
        flag_changes({name: True}, [])


def test_the_schedule_cannot_be_removed_because_it_would_return_in_every_run() -> None:
    with pytest.raises(ValueError, match="no backups"):
        flag_changes({"snapshot-schedule": None}, [])
    assert flag_changes({"snapshot-schedule": ""}, ["--snapshot-schedule="]) == []


def test_the_collection_has_the_version_and_the_variables_of_the_manual() -> None:
    assert yaml.safe_load((COLLECTION / "galaxy.yml").read_text())["version"] == RELEASE.partition(".dev")[0]
    defaults = yaml.safe_load((COLLECTION / "roles/dqlite_py/defaults/main.yml").read_text())
    software = {f"dqlite_py_{name}" for name in vars(SOFTWARE) if not name.endswith("_sha256")}
    documented = re.findall(r"^\| `(dqlite_py_\w+)`", (REPOSITORY / "docs/ansible.md").read_text(), re.MULTILINE)
    assert {*documented} == {*defaults, *software}


@pytest.mark.extended
@pytest.mark.timeout(840)
def test_ansible_lint_passes(tmp_path: Path) -> None:
    require_module("ansiblelint")
    installed = shutil.copytree(COLLECTION, tmp_path / "collections/ansible_collections/dqlite_py/k3s")
    variables = {
        "ANSIBLE_HOME": str(tmp_path),
        "ANSIBLE_COLLECTIONS_PATH": str(tmp_path / "collections"),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    done = subprocess.run(
        [sys.executable, "-m", "ansiblelint", "--offline", "--nocolor"],
        cwd=installed,
        env=os.environ | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=780,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Error loading plugin" not in done.stderr
