"""An operator repeats the installer and runs k3s's own scripts, on real k3s servers.

See tests/scenarios/operators/README.md.
"""

from __future__ import annotations

import copy
import json
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from harness.processes import eventually
from harness.systemd.k3s import CONFIG, INSTALLER, K3S_DATA, SETTINGS_WITHOUT_AGENT, wait_for_k3s
from harness.systemd.machine import UNITS, SystemdMachine, booted
from tests.admin.installer.k3s_objects import Ledger, writing
from tests.admin.installer.k3s_releases import CURL, MOUNT_POINT, NEW, OLD, download_site
from tests.admin.installer.k3s_servers import K3S_NODES, call, copy_k3s, wait_for_nodes
from tests.admin.installer.recovery_pages import SNAPSHOT, follow
from tests.admin.installer.repetitions import K3S, MEMBER, PROXY, repeat
from tests.admin.installer.services import assert_cluster_recovered
from tests.docs.pages import DOCS, code_blocks

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(7200), pytest.mark.requires(*K3S_NODES)]

INSTALL = f"/opt/dqlite-py/bin/dqlite-py service install --k3s --k3s-installer {INSTALLER}"
CREATE = f"INSTALL_K3S_VERSION={OLD} {INSTALL} --cluster-init --election-timeout 3000"
PAGE = DOCS / "upgrading.md"


@contextmanager
def site(count: int, folder: Path, *, build: bool, has_nodes: bool = False) -> Iterator[list[SystemdMachine]]:
    """Yield machines without k3s, which its script can download."""
    releases = download_site(build=build)
    with booted(count, folder) as machines:
        for machine in machines:
            machine.shared[MOUNT_POINT] = releases
            machine.reboot()
            copy_k3s(machine, Path(__file__), registers_node=has_nodes)
            (machine.path / "local/k3s").unlink()
            (machine.path / "local/curl").write_text(CURL)
            (machine.path / "local/curl").chmod(0o755)
            machine.link_program()
        yield machines


def join_command(first: SystemdMachine) -> str:
    return f"{INSTALL} --server https://10.0.0.1:2379 --token {first.check_output('dqlite-py service token').strip()}"


def running_release(machine: SystemdMachine) -> str:
    wait_for_k3s(machine)
    return call(machine, "GET", "/version")["gitVersion"]


def type_section(machine: SystemdMachine, heading: str) -> None:
    text = "".join(block.text for block in code_blocks(PAGE, heading))
    assert text
    machine.check_output(f"set -e; cd /var/tmp; cp {MOUNT_POINT}/download/{NEW}/k3s* k3s\n{text}")


def go_back(machines: list[SystemdMachine]) -> None:
    """Return to the old release of k3s and to the snapshot from before the upgrade, as the page's text says."""
    for machine in machines:
        machine.check_output("systemctl stop k3s")
        machine.check_output(f"install -m 755 {MOUNT_POINT}/download/{OLD}/k3s* /usr/local/bin/k3s")
    follow("rollback", machines, {Path(SNAPSHOT).name: "~/before-upgrade.zip"})
    for machine in machines:
        machine.check_output("systemctl start k3s")


def configure_again(machine: SystemdMachine) -> None:
    machine.check_output(f"mkdir -p {Path(CONFIG).parent} && echo '{SETTINGS_WITHOUT_AGENT}' >{CONFIG}")


class Operator:
    """Each action returns the units that the next repetition must restart."""

    def __init__(self, random: Random) -> None:
        self.random = random

    def rewrite_files(self, machine: SystemdMachine) -> list[str]:
        machine.check_output(f"for f in {CONFIG} /usr/local/bin/k3s; do cp $f $f.new && mv $f.new $f; done")
        return []

    def edit_settings(self, machine: SystemdMachine) -> list[str]:
        path = self.random.choice([CONFIG, f"{CONFIG}.d/site.yaml"])
        machine.check_output(f"echo 'tls-san+: host{self.random.randrange(1 << 30)}' >>{path}")
        return [K3S]

    def edit_and_restart(self, machine: SystemdMachine) -> list[str]:
        machine.check_output(f"echo K3S_KUBECONFIG_MODE=640 >>/{UNITS}/{K3S}.env && systemctl restart k3s")
        return []

    def change_member(self, machine: SystemdMachine) -> list[str]:
        machine.check_output("echo DQLITE_PY_METRICS=extensive >>/etc/dqlite-py/environment")
        return [MEMBER]

    def lose_power(self, machine: SystemdMachine) -> list[str]:
        machine.reboot()
        wait_for_k3s(machine)
        return []

    def stop_proxy(self, machine: SystemdMachine) -> list[str]:
        machine.check_output(f"k3s-killall.sh && systemctl stop {PROXY}")
        return [K3S, PROXY]

    def run_script(self, machine: SystemdMachine) -> list[str]:
        machine.check_output(f"INSTALL_K3S_FORCE_RESTART=true sh {INSTALLER}")
        assert running_release(machine) == NEW
        return []

    def uninstall_k3s(self, machine: SystemdMachine) -> list[str]:
        token, release = machine.check_output("dqlite-py service token"), running_release(machine)
        machine.check_output("k3s-uninstall.sh")
        assert machine.check_output("dqlite-py service token") == token
        configure_again(machine)
        assert "start over" in str(repeat(machine, INSTALL, K3S)["warnings"])
        assert running_release(machine) == release
        return []


@pytest.mark.parametrize("seed", range(2))
def test_a_nightly_repetition_between_random_actions_restarts_exactly_what_has_changed(
    seed: int, tmp_path: Path, may_build: bool
) -> None:
    random, ledger = Random(seed), Ledger()
    actions = [name for name in vars(Operator) if name[0] != "_"]
    with site(3, tmp_path, build=may_build) as machines:
        first, *others = machines
        first.check_output(f"{'K3S_TOKEN=of-the-operator' * (seed % 2)} {CREATE}")
        commands = {first: CREATE, **dict.fromkeys(others, join_command(first))}
        for machine in others:
            machine.check_output(commands[machine])
        assert {*map(running_release, machines)} == {OLD}
        for action in random.sample(actions, len(actions)):
            machine = random.choice(machines)
            print(f"--- {action} on {machine.name}", flush=True)
            ledger.create(machine, "secrets")
            repeat(machine, commands[machine], *getattr(Operator(random), action)(machine))
            wait_for_k3s(machine)
            ledger.verify(machines)
        assert_cluster_recovered(machines)
        for machine, command in commands.items():
            started_s = time.monotonic()
            assert json.loads(machine.check_output(f"{command} -o json"))["changes"] == []
            print(f"an unchanged repetition on {machine.name} took {time.monotonic() - started_s:.1f} s")


def test_k3s_is_upgraded_by_its_script_and_by_its_binary_during_writes(tmp_path: Path, may_build: bool) -> None:
    ledger = Ledger()
    with site(3, tmp_path, build=may_build, has_nodes=True) as machines:
        first, second, third = machines
        assert "safer in" in first.check_output(f"INSTALL_K3S_EXEC=--secrets-encryption {CREATE} 2>&1")
        wait_for_nodes([first])
        first.check_output("rm /run/dqlite-py.k3s-version")  # now only the Node has the release
        for machine in (second, third):
            machine.check_output(join_command(first))
        wait_for_nodes(machines)
        assert {*map(running_release, machines)} == {OLD}
        ledger.create(first, "secrets")
        assert_cluster_recovered(machines)
        type_section(first, "Before you upgrade")
        ledger_at_snapshot = copy.deepcopy(ledger)
        members = [one.check_output(f"systemctl show -p InvocationID {MEMBER}") for one in machines]
        for machine, heading in zip(
            machines, ("With k3s's script", "By replacing the binary", "With k3s's script"), strict=True
        ):
            with writing(ledger, [one for one in machines if one is not machine]):
                type_section(machine, heading)
                assert running_release(machine) == NEW
            ledger.verify(machines)
        assert [one.check_output(f"systemctl show -p InvocationID {MEMBER}") for one in machines] == members
        eventually(lambda: first.check_output("kubectl get nodes").count(NEW) == 3, "the nodes are upgraded", 120.0)
        # system-upgrade-controller's job finds k3s in the process list, and needs exactly one match.
        first.check_output("dqlite-py service set --snapshot-dir /mnt/k3s")
        listed = first.check_output("ps -eww -o pid,args").splitlines()
        assert sum(bool(re.search("[ /]k3s .*(server|agent)", one)) and "init" not in one for one in listed) == 1
        go_back(machines)
        assert {*map(running_release, machines)} == {OLD}
        ledger_at_snapshot.verify(machines)


def test_a_lone_server_keeps_a_rotated_token_and_can_start_over(tmp_path: Path, may_build: bool) -> None:
    ledger, read_ca = Ledger(), f"cat /{K3S_DATA}/tls/server-ca.crt"
    with site(1, tmp_path, build=may_build) as (machine,):
        assert "warning" not in machine.check_output(f"INSTALL_K3S_TYPE=simple {CREATE} --snapshot-history 0 2>&1")
        (snapshot,) = json.loads(machine.check_output("dqlite-py snapshot list -o json"))
        machine.check_output(f"dqlite-py service restore --dry-run {snapshot['name']}")
        assert machine.check_output("stat -c %U /var/lib/dqlite-py/data-snapshots/*.zip") == "dqlite-py\n"
        wait_for_k3s(machine)
        ledger.create(machine, "secrets")
        old_ca = machine.check_output(read_ca)
        eventually(lambda: not machine.run("k3s token rotate --new-token rotated").returncode, "a rotation", 120.0, 2.0)
        machine.check_output("k3s-uninstall.sh")
        assert machine.check_output("dqlite-py service token").endswith("::k3s:rotated\n")
        configure_again(machine)
        assert "start over" in machine.check_output(f"{CREATE} 2>&1")
        ledger.verify([machine])

        machine.check_output(code_blocks(DOCS / "cluster-management.md", "Start over with k3s")[0].text)
        machine.link_program()
        configure_again(machine)
        assert "start over" not in machine.check_output(f"{CREATE} 2>&1")
        assert machine.check_output(read_ca) != old_ca
        Ledger().verify([machine])
