"""A cluster of real k3s nodes that follows the manual, and the checks after each procedure."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from harness.processes import eventually
from harness.systemd.k3s import CONFIG, invocation_id, wait_for_k3s
from harness.systemd.machine import SystemdMachine
from harness.systemd.networks import address_of
from tests.admin.installer.k3s_objects import (
    KINDS,
    NAMESPACE,
    Ledger,
    Writer,
    wait_for_writes,
    watch_differences,
    writing,
)
from tests.admin.installer.k3s_page import PAGE, UPGRADE_PAGE, members, type_block
from tests.admin.installer.k3s_pods import assert_containers_kept, assert_pods_start, deploy, wait_for_containers
from tests.admin.installer.k3s_servers import (
    SETTINGS,
    call,
    copy_k3s,
    install_agent,
    ready_nodes,
    watch,
    without_download,
)
from tests.admin.installer.packages import copy_package, install_deb
from tests.admin.installer.services import assert_cluster_recovered
from tests.docs.pages import code_blocks
from tests.interop.kubernetes.api_client import ApiError

TIMEOUT_S = 300.0
STRICT = "set -e\n"
DROP_IN = "/etc/rancher/k3s/config.yaml.d/dqlite-py.yaml"
CONFIGMAPS = f"{NAMESPACE}/configmaps"
DEPLOYMENT = "web"
PROXY_INVOCATION = "systemctl show --value -p InvocationID dqlite-py.proxy"
MIXED_VERSIONS = "dqlite-py: members run different versions: "


@dataclass
class Cluster:
    """The k3s servers in ``machines``, their agents, and the objects that they must have."""

    machines: list[SystemdMachine]
    k3s: Path
    package: Path
    ledger: Ledger = field(default_factory=Ledger)
    ledger_at_snapshot: Ledger | None = None
    agents: list[SystemdMachine] = field(default_factory=list)
    has_deployment: bool = False

    def type_section(self, heading: str, only_on: Sequence[SystemdMachine] = (), page: Path = PAGE) -> str:
        """Run a section of a page, optionally on other machines, and return the last output."""
        output = ""
        blocks = [block for block in code_blocks(page, heading) if "k3s" in block.words]
        assert blocks, heading
        for block in blocks:
            words = (",".join(machine.name for machine in only_on),) if only_on else block.words
            output = type_block(replace(block, words=words), self.machines, STRICT)
        return output

    def prepare(self, machines: Sequence[SystemdMachine]) -> None:
        """Give new machines the package, k3s's files and the operator's settings for k3s."""
        for machine in machines:
            copy_k3s(machine, self.k3s)
            install_deb(machine, self.package)
        self.type_section("Configure k3s", machines)

    def add_agent(self, machine: SystemdMachine, host: str = "10.0.0.1") -> None:
        """Add a node without a datastore, which registers at ``host``."""
        copy_k3s(machine, self.k3s)
        install_agent(machine, self.machines[0], host)
        self.agents.append(machine)

    def verify(self) -> None:
        """Assert that the datastore is healthy, and that Kubernetes works on all machines and has no other node."""
        assert_cluster_recovered(self.machines)
        self.verify_kubernetes(self.machines)
        nodes = self.type_section("3. Verify the cluster", self.machines[:1]).rpartition("NAME")[2].splitlines()[1:]
        assert [line.split()[0] for line in nodes] == sorted(node.name for node in (*self.machines, *self.agents))

    def verify_kubernetes(self, servers: Sequence[SystemdMachine]) -> None:
        """Assert that these servers and the agents are Ready, have kept their pods and objects, and accept new ones.

        The first call creates the Deployment whose containers the later ones expect.
        """
        nodes = [*servers, *self.agents]
        _wait_for_addresses(nodes)
        if not self.has_deployment:
            deploy(nodes, DEPLOYMENT)
            self.has_deployment = True
        wait_for_containers(nodes, DEPLOYMENT)
        for machine in servers:
            wait_for_k3s(machine)
        assert_pods_start(nodes)
        assert_containers_kept(nodes, DEPLOYMENT)
        self.ledger.verify(servers)
        for machine in servers:
            for kind in KINDS:
                self.ledger.create(machine, kind)
        self.ledger.verify(servers)

    def run(self, *steps: Callable[[Cluster], None]) -> None:
        """Run procedures, verify the cluster after each, and print their durations."""
        for step in steps:
            print(f"{time.strftime('%H:%M:%S')} {step.__name__}", flush=True)
            start = time.monotonic()
            step(self)
            self.verify()
            print(
                f"  verified {len(self.ledger.acknowledged)} objects after {time.monotonic() - start:.0f} s", flush=True
            )

    def versions(self) -> set[str]:
        return {row["dqlite_py_version"] for row in members(self.machines[0]).values()}


def _wait_for_addresses(nodes: Sequence[SystemdMachine]) -> None:
    """Wait until the nodes are Ready, and Kubernetes lists their current addresses."""
    expected = {node.name: address_of(node) for node in nodes}

    def are_listed() -> bool:
        with suppress(ApiError):  # k3s is starting
            return expected.items() <= ready_nodes(nodes[0]).items()
        return False

    eventually(are_listed, f"the nodes {expected} are Ready", TIMEOUT_S, 1.0)


def set_up(cluster: Cluster, flags: str = "") -> None:
    """Run one command on each machine. The first one, which also gets ``flags``, prints the others."""
    cluster.prepare(cluster.machines)
    first, *others = cluster.machines
    (create,) = code_blocks(PAGE, "1. Create the cluster")
    printed = first.check_output(without_download(f"{create.text.strip()} {flags}")).splitlines()[-1].strip()
    (documented,) = code_blocks(PAGE, "2. Join the other machines")
    token = first.check_output("cat /etc/dqlite-py/token").strip()
    assert printed == without_download(documented.text.strip()).replace("TOKEN", token)
    for machine in others:
        machine.check_output(printed)
    for machine in cluster.machines:
        assert machine.check_output(f"cat {CONFIG}") == f"{SETTINGS}secrets-encryption: true\n"
        assert machine.check_output(f"stat -c %a {DROP_IN}") == "600\n"
        assert not any(address_of(one) in machine.check_output(f"cat {DROP_IN}") for one in cluster.machines)
        assert "--snapshot-schedule=" in machine.check_output("systemctl cat dqlite-py")


@contextmanager
def uninterrupted(cluster: Cluster) -> Iterator[list[Writer]]:
    """Write and watch through all servers; no k3s may restart, and no watch may miss an event."""
    first = cluster.machines[0]
    invocations = [*map(invocation_id, cluster.machines)]
    begin = call(first, "GET", CONFIGMAPS)["metadata"]["resourceVersion"]
    with ExitStack() as stack:
        watches = [stack.enter_context(watch(machine, CONFIGMAPS, begin)) for machine in cluster.machines]
        with writing(cluster.ledger, cluster.machines) as writers:
            yield writers
        items = call(first, "GET", CONFIGMAPS)["items"]
        created = [item for item in items if int(item["metadata"]["resourceVersion"]) > int(begin)]
        for stream in watches:
            eventually(lambda stream=stream: len(stream.events()) >= len(created), "a watch catches up", TIMEOUT_S)
            assert watch_differences(stream.events(), created) == []
    assert [*map(invocation_id, cluster.machines)] == invocations


def install_package(cluster: Cluster, package: Path) -> None:
    """Upgrade or roll back one machine at a time to a package, as the manual does, while k3s serves."""
    (block,) = (block for block in code_blocks(UPGRADE_PAGE, "1. Install the new version") if "k3s" in block.words)
    for machine in cluster.machines:
        machine.check_output("rm -f /var/tmp/*.deb")
        copy_package(machine, package)
    with uninterrupted(cluster) as writers:
        for machine in cluster.machines:
            old_proxy = machine.check_output(PROXY_INVOCATION)
            machine.check_output(f"{STRICT}cd /var/tmp\n{block.text}")
            assert machine.check_output(PROXY_INVOCATION) != old_proxy, "the old version's proxy still runs"
            _check_before_next_machine(machine, [] if machine is cluster.machines[-1] else [MIXED_VERSIONS])
            wait_for_writes(writers)


def replace_files_of_running_members(cluster: Cluster, package: Path) -> None:
    """Install a package whose restarts the policy forbids. The old members must serve k3s, also after it restarts."""
    paths = [copy_package(machine, package) for machine in cluster.machines]
    with uninterrupted(cluster) as writers:
        for machine, path in zip(cluster.machines, paths, strict=True):
            machine.check_output("echo 'exit 101' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d")
            machine.check_output(f"dpkg --install {path} && rm /usr/sbin/policy-rc.d")
            wait_for_writes(writers)
    for machine in cluster.machines:
        machine.check_output("systemctl restart k3s")
        wait_for_k3s(machine)


def _check_before_next_machine(machine: SystemdMachine, expected: Sequence[str]) -> None:
    """Repeat the manual's check until its findings begin with the expected texts, and print any others."""
    (block,) = code_blocks(UPGRADE_PAGE, "2. Check before the next machine")

    def is_as_expected() -> bool:
        done = machine.run(block.text)
        findings = [line for line in done.stderr.splitlines() if not line.startswith("dqlite-py: note: ")]
        if len(findings) == len(expected) and all(map(str.startswith, findings, expected)):
            return done.returncode == bool(expected)
        print(f"  {machine.name} reports {findings}")
        return False

    eventually(is_as_expected, f"{machine.name} reports only {expected}", TIMEOUT_S, 2.0)
