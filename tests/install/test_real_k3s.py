"""Real k3s servers, set up, upgraded and recovered by the commands of the manual.

``make k3s`` runs this module. ``K3S_STEPS=snapshot,rollback`` runs only these steps; without
``upgrade``, the cluster starts with the current version.
"""

from __future__ import annotations

import copy
import json
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from dqlite_py.version import PRODUCT_VERSION
from harness import REPOSITORY, released
from harness.processes import eventually
from tests.docs.pages import DOCS, code_blocks
from tests.install.k3s_objects import (
    KINDS,
    NAMESPACE,
    Ledger,
    Writer,
    list_objects,
    wait_for_writes,
    watch_differences,
    writing,
)
from tests.install.k3s_page import HEALTH, PAGE, find_leader, install_datastore, members, type_block
from tests.install.k3s_servers import K3S_DATA, call, install_k3s, invocation_id, k3s_program, wait_for_k3s, watch
from tests.install.roots import SYSTEMD_MACHINES, SystemdMachine, roots
from tests.install.services import assert_cluster_recovered
from tests.install.test_recovery_pages import SNAPSHOT, follow
from tests.kit.requirements import program
from tests.kubernetes.api_client import ApiError

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*SYSTEMD_MACHINES, program("curl", "curl")),
]

TIMEOUT_S = 300.0
STRICT = "set -e\n"
RELEASE = "srv/release"
RELEASE_VERSION = "0.3.0+gcb7bb6f"
CONFIGMAPS = f"{NAMESPACE}/configmaps"


@dataclass
class Cluster:
    """Three machines with k3s, and the objects that they must have."""

    machines: list[SystemdMachine]
    k3s: Path
    ledger: Ledger = field(default_factory=Ledger)
    ledger_at_snapshot: Ledger | None = None

    def type_section(self, heading: str, only_on: Sequence[SystemdMachine] = ()) -> str:
        """Run a section of the guide, optionally on other machines, and return the last output."""
        output = ""
        for block in code_blocks(PAGE, heading):
            if "k3s" in block.words or "unrun" not in block.words:
                words = (",".join(machine.name for machine in only_on),) if only_on else block.words
                output = type_block(replace(block, words=words), self.machines, STRICT)
        return output

    def set_up_k3s(self, machines: Sequence[SystemdMachine]) -> None:
        self.type_section("3. Configure k3s", machines)
        for machine in machines:
            install_k3s(machine, self.k3s)

    def verify(self) -> None:
        """Assert that all servers have exactly the expected objects, and accept new ones."""
        assert_cluster_recovered(self.machines)
        for machine in self.machines:
            wait_for_k3s(machine)
        self.ledger.verify(self.machines)
        for machine in self.machines:
            for kind in KINDS:
                self.ledger.create(machine, kind)
        self.ledger.verify(self.machines)
        nodes = self.type_section("4. Install k3s").splitlines()[1:]
        assert [line.split()[0] for line in nodes] == ["n1", "n2", "n3"]

    def versions(self) -> set[str]:
        return {row["dqlite_py_version"] for row in members(self.machines[0]).values()}


def set_up(cluster: Cluster, *, from_release: bool) -> None:
    preamble = STRICT
    if from_release:
        released.source(released.PREVIOUS)  # raises NotInClone
        for machine in cluster.machines:
            clone = machine.path / RELEASE
            subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", REPOSITORY, clone], check=True)
            subprocess.run(["git", "-C", clone, "checkout", "--quiet", released.PREVIOUS], check=True)
        preamble += f"cd /{RELEASE}\nunset INSTALL_DQLITE_PY_SOURCE\n"
    install_datastore(cluster.machines, preamble)
    cluster.set_up_k3s(cluster.machines)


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


def upgrade(cluster: Cluster) -> None:
    """Upgrade the datastore from the last release while k3s serves."""
    assert cluster.versions() == {RELEASE_VERSION}
    with uninterrupted(cluster):
        # The blocks run in this checkout, which stands in for `git pull`.
        for block in code_blocks(DOCS / "upgrading.md"):
            if block.language == "sh" and "unrun" not in block.words:
                type_block(block, cluster.machines, STRICT)
    assert cluster.versions() == {PRODUCT_VERSION}


def failover(cluster: Cluster) -> None:
    """Stop a member as the guide does, and then kill the leader."""
    cluster.type_section("5. Test a failure")
    assert_cluster_recovered(cluster.machines)
    with uninterrupted(cluster) as writers:
        leader = find_leader(cluster.machines)
        leader.kill("dqlite-py.service")
        wait_for_writes(writers)
        leader.check_output("systemctl start dqlite-py")


def snapshot(cluster: Cluster) -> None:
    cluster.machines[0].check_output(f"mkdir /mnt/backup && dqlite-py snapshot save /{SNAPSHOT}")
    cluster.ledger_at_snapshot = copy.deepcopy(cluster.ledger)


def encryption_key(cluster: Cluster) -> str:
    """Assert that all servers have one key, which encrypts every stored secret, and return its name."""
    files = {(machine.path / K3S_DATA / "cred/encryption-config.json").read_text() for machine in cluster.machines}
    assert len(files) == 1
    (key,) = json.loads(files.pop())["resources"][0]["providers"][0]["aescbc"]["keys"]
    prefix = f"k8s:enc:aescbc:v1:{key['name']}:".encode()
    query = f"SELECT DISTINCT hex(substr(value, 1, {len(prefix)})) FROM kv WHERE key GLOB '/registry/secrets/*'"
    rows = json.loads(cluster.machines[0].check_output(f'dqlite-py sql etcd -m json -c "{query}"'))
    assert [bytes.fromhex(value) for row in rows for value in row.values()] == [prefix]
    return key["name"]


def rotation(cluster: Cluster) -> None:
    """Rotate the key that encrypts secrets, while other objects are written."""
    old_key = encryption_key(cluster)
    # k3s's other servers cannot use secrets between the rotation and their restart.
    with writing(cluster.ledger, cluster.machines, ["configmaps"]):
        status = cluster.type_section("Rotate the secrets encryption key")
    assert "reencrypt_finished" in status
    assert "All hashes match" in status
    assert encryption_key(cluster) != old_key


def rollback(cluster: Cluster) -> None:
    """Restore the snapshot; neither lists, caches nor watches may show anything newer."""
    assert cluster.ledger_at_snapshot, "this step needs the step `snapshot`"
    first = cluster.machines[0]
    for kind in KINDS:
        changed, deleted, *_ = (key for key in cluster.ledger_at_snapshot.acknowledged if key.startswith(kind))
        cluster.ledger.update(first, changed)
        cluster.ledger.delete(first, deleted)
    cluster.ledger.verify(cluster.machines)
    lost_version = call(first, "GET", CONFIGMAPS)["metadata"]["resourceVersion"]

    follow("rollback", cluster.machines)

    cluster.ledger = cluster.ledger_at_snapshot
    encryption_key(cluster)
    for machine in cluster.machines:
        wait_for_k3s(machine)
        assert cluster.ledger.differences(list_objects(machine, "&resourceVersion=0")) == []
        assert int(call(machine, "GET", CONFIGMAPS)["metadata"]["resourceVersion"]) > int(lost_version)
        # A client that has seen the lost writes must be forced to list again.
        with watch(machine, CONFIGMAPS, lost_version) as stream:
            (event,) = eventually(stream.events, "the watch is refused", TIMEOUT_S)
        assert (event["type"], event["object"]["code"]) == ("ERROR", 410)
        with pytest.raises(ApiError) as refused:
            call(machine, "GET", f"{CONFIGMAPS}?resourceVersion={lost_version}&resourceVersionMatch=Exact")
        assert refused.value.status == 410


def assert_quorum_is_lost(cluster: Cluster) -> None:
    survivor = cluster.machines[0]
    with pytest.raises(ApiError):
        cluster.ledger.create(survivor, "configmaps")
    status = survivor.run("dqlite-py status --cluster")
    assert "quorum is lost" in status.stdout + status.stderr


def outage(cluster: Cluster) -> None:
    """Two machines lose power during writes. When they boot, everything recovers without a command."""
    survivor, *others = cluster.machines
    with writing(cluster.ledger, [survivor]):
        for machine in others:
            machine.power_off()
        assert_quorum_is_lost(cluster)
        for machine in others:
            machine.boot()
        wait_for_k3s(survivor)


def reset(cluster: Cluster) -> None:
    """Two machines, one of them the leader, are lost for good; reset the survivor and add new ones."""
    survivor, *others = cluster.machines
    if find_leader(cluster.machines) is survivor:
        survivor.check_output("dqlite-py leader move n2")
    # A reset keeps only the writes that reached the survivor. After this read, it has them all.
    survivor.check_output(HEALTH)
    for machine in others:
        machine.lose_disk()
    assert_quorum_is_lost(cluster)

    follow("reset", cluster.machines)

    wait_for_k3s(survivor)
    cluster.ledger.verify([survivor])
    survivor.check_output("kubectl delete node n2 n3")
    with writing(cluster.ledger, [survivor]):
        cluster.type_section("2. Join the other machines")
        cluster.set_up_k3s(others)


def replacement(cluster: Cluster) -> None:
    """Replace one machine while the other two serve."""
    *others, lost = cluster.machines
    lost.power_off()
    with writing(cluster.ledger, others):
        cluster.type_section("1. Remove the old machine")
        cluster.type_section("2. Join the new machine")
        cluster.set_up_k3s([lost])


STEPS = {step.__name__: step for step in (upgrade, failover, snapshot, rotation, rollback, outage, reset, replacement)}


def test_k3s_keeps_its_objects_through_upgrade_and_recovery(tmp_path: Path, may_build: bool) -> None:
    names = (os.environ.get("K3S_STEPS") or ",".join(STEPS)).split(",")
    assert set(names) <= set(STEPS), f"K3S_STEPS takes a list of {', '.join(STEPS)}"
    steps = [STEPS[name] for name in names]
    k3s = k3s_program(build=may_build)
    with roots(3, tmp_path) as machines:
        print("\nlogs:", tmp_path / "m*" / "root" / "var/log/units")
        cluster = Cluster(machines, k3s)
        set_up(cluster, from_release=upgrade in steps)
        cluster.verify()
        for step in steps:
            print(f"{time.strftime('%H:%M:%S')} {step.__name__}", flush=True)
            step(cluster)
            cluster.verify()
            print(f"  all servers have the {len(cluster.ledger.acknowledged)} acknowledged objects", flush=True)


def test_a_k3s_server_is_converted_from_sqlite(tmp_path: Path, may_build: bool) -> None:
    k3s = k3s_program(build=may_build)
    with roots(1, tmp_path) as machines:
        (machine,) = machines
        cluster = Cluster(machines, k3s)
        install_k3s(machine, k3s)
        for kind in KINDS:
            cluster.ledger.create(machine, kind)
        cluster.type_section("1. Import the data", machines)
        configure, _ = code_blocks(PAGE, "3. Configure k3s")
        token = (machine.path / K3S_DATA / "token").read_text().strip()
        text = configure.text.replace("K3S_TOKEN", token).replace(",https://10.0.0.2:2379,https://10.0.0.3:2379", "")
        machine.check_output(STRICT + text)
        cluster.type_section("2. Point k3s at the datastore", machines)
        key = cluster.ledger.create(machine, "configmaps").replace("/", "/default/")
        assert key in machine.check_output(f"dqlite-py sql etcd -c \"SELECT key FROM kv WHERE key GLOB '*/{key}'\"")
        cluster.ledger.verify(machines)
