"""The parts of ``--k3s`` that need no k3s: its refusals, the report of ``status``, and the proxy."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dqlite_py.admin.installer.credentials import split_token
from dqlite_py.admin.installer.k3s.configuration import derived_secret, secret_of
from dqlite_py.admin.installer.layout import PROXY_UNIT
from harness import REPOSITORY
from harness.processes import eventually
from harness.systemd.k3s import CONFIG, K3S_DATA
from harness.systemd.machine import INSTALL, UNITS, SystemdMachine, booted
from tests.admin.installer.idle_k3s import K3S, add_idle_k3s
from tests.admin.installer.k3s_page import PAGE
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.sandbox_paths import LONE
from tests.admin.installer.services import TOKEN, insert, refusal, rows
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import requires

PROXIED = "dqlite-py sql app --endpoints https://127.0.0.1:2378 -c 'INSERT INTO row VALUES (2)'"


def test_the_readme_has_the_commands_of_the_guide() -> None:
    recipe = [block.text for block in code_blocks(REPOSITORY / "README.md") if "k3s" in block.words]
    headings = ("1. Create the cluster", "2. Join the other machines")
    guide = [block.text for heading in headings for block in code_blocks(PAGE, heading)]
    assert recipe == [text.replace("dqlite-py service install", "sh install.sh") for text in guide]


def test_the_witness_page_begins_with_the_commands_of_the_guide() -> None:
    """The tests with real k3s take these commands from the guide."""
    headings = ("1. Create the cluster", "2. Join the other machines")
    guide = [block.text for heading in headings for block in code_blocks(PAGE, heading)]
    assert [block.text for block in code_blocks(DOCS / "witness.md", "1. Install the two servers")] == guide


def test_a_join_token_carries_both_secrets() -> None:
    assert split_token(f"K10{'0' * 64}::server:first::k3s:se:cond\n") == ("first", "se:cond")
    assert split_token("first") == ("first", "")
    assert secret_of(f"K10{'0' * 64}::server:se:cond\n") == secret_of("se:cond") == "se:cond"


def test_the_derived_token_of_k3s_never_changes() -> None:
    """Machines that install different releases must derive the same token."""
    assert derived_secret("secret") == "79ac0799eb231113fe72453f44973a3feab8a94cfbe05102ee71c08c82fc9aad"


@pytest.mark.process
@pytest.mark.long
def test_an_unsuitable_k3s_is_refused_before_anything_changes(machine: SystemdMachine) -> None:
    machine.link_program()
    add_idle_k3s(machine)
    database, join = f"touch /{K3S_DATA}/db/state.db", f"--server https://10.0.0.2:2379 {TOKEN}"
    for preparation, words, text in [
        (database, LONE, "--migrate"),
        (database, f"{join} --migrate", "separate Kubernetes cluster"),
        (f"echo 'datastore-endpoint: postgres://k3s:PASSWORD@db/k3s' >{CONFIG}", LONE, "docs/migration.md"),
        (f"echo 'datastore-keyfile: /key' >{CONFIG}.d/zz.yml", LONE, "zz.yml"),
        (f"printf '\\xef\\xbb\\xbfdisable-etcd: true\\r\\n' >{CONFIG}", LONE, "disable-etcd"),
        (f"echo 'token: \"PASSWORD' >{CONFIG}", LONE, CONFIG),
        ("", f"{LONE} --instance sql", "--instance"),
        ("", f"{join} --witness", "--witness"),
        ("", f"{join} --replica", "--replica"),
        ("", f"{LONE} --listen-client-urls http://127.0.0.1:2379", "http://"),
    ]:
        machine.check_output(f"rm -f /{K3S_DATA}/db/state.db {CONFIG} {CONFIG}.d/*\n{preparation}")
        message = refusal(machine, f"{INSTALL} {K3S} {words}")
        assert (text in message, "PASSWORD" in message) == (True, False), message
    add_idle_k3s(machine, "-d /mnt/k3s")
    machine.check_output("mkdir -p /mnt/k3s/server/db/etcd/member/wal")
    assert "embedded etcd" in refusal(machine, f"{INSTALL} {K3S} {LONE}")
    declined = machine.run(f"echo n | script --quiet --return --command '{INSTALL} {K3S} {LONE}' /dev/null")
    assert (declined.returncode, "[y/N]" in declined.stdout) == (1, True), declined
    assert not (machine.path / "etc/dqlite-py").exists()


@pytest.mark.process
@pytest.mark.long
def test_a_failed_import_returns_k3s_to_its_data(machine: SystemdMachine) -> None:
    machine.link_program()
    add_idle_k3s(machine)
    machine.check_output(f"echo damaged >/{K3S_DATA}/db/state.db")
    assert "started again" in refusal(machine, f"{INSTALL} {K3S} {LONE} --migrate")
    left = machine.check_output(f"find {CONFIG}.d /{UNITS} -name 'dqlite-py*'; cat /{K3S_DATA}/db/state.db")
    assert left == "damaged\n"
    assert not (machine.path / "etc/dqlite-py").exists()


@pytest.mark.process
@pytest.mark.long
def test_status_reports_a_k3s_that_uses_another_datastore(machine: SystemdMachine) -> None:
    def report() -> tuple[int, bool]:
        done = machine.run("dqlite-py status")
        return done.returncode, "k3s" in done.stderr

    machine.install_successfully(LONE)
    assert report() == (0, False)
    add_idle_k3s(machine)
    assert report() == (0, True)
    assert "k3s.service has stopped" in refusal(machine, f"{INSTALL} {K3S}")
    assert report() == (0, True)
    (machine.path / "local/k3s").write_text(
        '#!/bin/sh\n[ "$1" = server ] && systemd-notify --ready && exec sleep 999\n'
    )
    (machine.path / "local/k3s").chmod(0o755)
    unit = "[Service]\nType=notify\nNotifyAccess=all\nExecStart=/usr/local/bin/k3s server\n"
    (machine.path / UNITS / "k3s.service").write_text(unit)
    assert "has written nothing" in refusal(machine, f"systemctl daemon-reload && {INSTALL} {K3S}")
    assert report() == (0, False)
    machine.check_output(f"mkdir -p /{K3S_DATA}/db/etcd/member/wal")
    assert report() == (1, True)


@pytest.mark.process
@pytest.mark.long
def test_the_proxy_follows_the_members_while_the_local_one_is_down(tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    with booted(5, tmp_path) as (first, second, third, fourth, replica):
        first.link_program()
        add_idle_k3s(first)
        assert "k3s.service has stopped" in refusal(first, f"{INSTALL} {K3S} --cluster-init {TOKEN}")
        insert(first, 1)
        first.check_output(PROXIED)
        log = first.path / f"var/log/units/{PROXY_UNIT}.log"
        assert "passing new connections" in log.read_text()  # despite the sandboxes of both units

        cache = first.path / "var/lib/dqlite-py/proxy.json"

        def wait_until_known(*numbers: int) -> None:
            urls = {f"https://10.0.0.{n}:2379" for n in numbers}
            eventually(lambda: cache.exists() and urls <= {*json.loads(cache.read_text())}, "the proxy learns", 60.0)

        replica.install_successfully(f"--replica --server https://10.0.0.1:2379 {TOKEN}")
        assert rows(replica) == [1, 2]
        for machine in (second, third, fourth):
            machine.install_successfully(f"--server https://10.0.0.1:2379 {TOKEN}")
        wait_until_known(2, 3, 4)
        assert "10.0.0.5" not in cache.read_text()  # it would refuse k3s's calls
        first.check_output("systemctl disable dqlite-py")
        first.reboot()
        first.check_output(f"systemctl start {PROXY_UNIT}")
        wait_until_known(1)  # only another member lists this one
        first.check_output(PROXIED)
        third.check_output("dqlite-py member remove n2")
        second.power_off()
        eventually(lambda: first.run(PROXIED).returncode == 0, "a write through another member", 60.0)
        refusal(first, f"DQLITE_PY_CERT= DQLITE_PY_KEY= {PROXIED}")


@pytest.mark.process
@pytest.mark.long
def test_an_upgrade_leaves_one_endpoint_and_protects_the_running_units(machine: SystemdMachine) -> None:
    units, drop_in = f"dqlite-py.service {PROXY_UNIT}", machine.path / f"{CONFIG[1:]}.d/dqlite-py.yaml"
    machine.link_program()
    add_idle_k3s(machine)
    assert "k3s.service has stopped" in refusal(machine, f"{INSTALL} {K3S} --cluster-init {TOKEN}")
    text = drop_in.read_text()
    assert "datastore-endpoint: https://127.0.0.1:2378\n" in text
    drop_in.write_text(text.replace("endpoint: ", "endpoint: https://127.0.0.1:2379,"))
    machine.check_output(f"cd /etc/systemd/system && sed -i /^Slice=/d {units}")
    machine.check_output(f"systemctl daemon-reload && systemctl restart {units}")

    assert "systemctl restart k3s" in machine.check_output(INSTALL)
    assert drop_in.read_text() == text
    for unit in units.split():
        shown = machine.check_output(f"systemctl show -p ControlGroup,CPUWeight,IOWeight,OOMScoreAdjust {unit}")
        assert {*shown.split()} == {f"ControlGroup=/{unit}", "CPUWeight=1000", "IOWeight=1000", "OOMScoreAdjust=-999"}
    insert(machine, 1)
    machine.check_output(f"{PROXIED} && dqlite-py status")
