"""The matrix of lasting faults: how long creates pause, and which k3s servers exit."""

from __future__ import annotations

import math
import shutil
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from bench.k3s.cluster import K3sCluster, copy_of_cluster, write_settings
from bench.k3s.faults import ALL, FAULTS, FOLLOWER, LEADER, ROLES, Target
from bench.k3s.rounds import FAILURES, OUTAGE_TIMEOUT_S, Plan, creating
from bench.report import Result
from harness.disks import mount_disk
from harness.faults.syncs import SyncDelay
from harness.ledger import ResourceLedger
from harness.processes import eventually
from harness.systemd.k3s import API, CALL_TIMEOUT_S, CURL, START_TIMEOUT_S, invocation_id
from harness.systemd.machine import SystemdMachine

ROWS_PER_BOOT: Final = 7  # each row leaves about 2,000 objects, which slow down the restarts of k3s
WRITER_PAUSE_S: Final = 0.1
LONG_PAUSE_S: Final = 1.0
LOGS: Final = "var/log/units"
TMPFS_BYTES: Final = 2**30
LEASES: Final = f"{API}/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"


class FaultPlan(NamedTuple):
    """The rows of the matrix, and their duration."""

    faults: Sequence[str] = tuple(FAULTS)
    roles: Sequence[str] = ROLES
    fault_seconds: float = 60.0
    recovery_seconds: float = 10.0

    def rows(self, datastore: str) -> list[Result]:
        """Return the selected rows that apply to a datastore, without measurements."""
        return [
            {"datastore": datastore, "fault": name, "role": role, "seconds": self.fault_seconds}
            for name in self.faults
            for role in FAULTS[name].roles
            if role in self.roles and datastore in FAULTS[name].datastores
        ]


def row_name(row: Result) -> str:
    return "{datastore}-{fault}-{role}-{seconds:g}s".format_map(row)


def measure(
    plan: FaultPlan, disks: Mapping[str, Path], logs: Path, results: Result, on_progress: Callable[[str], None]
) -> None:
    """Measure all rows, and call ``on_progress`` after adding each to ``results``.

    A row that fails gets the key "failed", and the next row gets a new cluster.
    """
    for datastore, images in disks.items():
        pending = deque(plan.rows(datastore))
        while pending:
            row = pending[0]
            try:
                with booted(datastore, images) as (cluster, targets):
                    for row in list(pending)[:ROWS_PER_BOOT]:
                        with keeping_logs(cluster.machines, row, logs):
                            row.update(measure_row(cluster, targets, row, plan.recovery_seconds))
                        results["faults"].append(pending.popleft())
                        on_progress(str(row))
            except FAILURES as error:
                row["failed"] = f"{row_name(row)}: {type(error).__name__}: {error}"
                results["failed"].append(row["failed"])
                if row in pending:  # otherwise, the shutdown has failed
                    results["faults"].append(pending.popleft())
                on_progress(f"FAILED: {row['failed']}")


@contextmanager
def booted(datastore: str, images: Path) -> Iterator[tuple[K3sCluster, list[Target]]]:
    """Yield a running cluster whose machines are prepared for all faults."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-k3s-") as controls,
        closing(ResourceLedger.claim()) as ledger,
        copy_of_cluster(datastore, images) as cluster,
    ):
        targets = []
        for machine, link in zip(cluster.machines, cluster.links, strict=True):
            for directory in ("run", LOGS):  # like a real machine's /run and journal, they survive a sick disk
                mount_disk(machine.path / directory, TMPFS_BYTES, ledger)
                (machine.path / directory).chmod(0o755)
            # Only a k3s that holds a lease exits during an outage, so each scheduler gets a lease of its own.
            write_settings(machine, "lease", f"kube-scheduler-arg+: [leader-elect-resource-name={machine.name}]")
            syncs = SyncDelay(Path(controls, machine.name))
            machine.launcher = syncs.launcher
            targets.append(Target(machine, syncs, link, [peer for peer in cluster.links if peer != link]))
        cluster.boot(Plan().compaction_seconds)
        yield cluster, targets


def wait_for_leases(machines: Sequence[SystemdMachine]) -> None:
    """Wait until every k3s holds its lease.

    Deleting the leases proves that their holders run, and saves a restarted k3s the wait for its old lease.
    """
    curl = f"{CURL} --max-time {CALL_TIMEOUT_S} {' '.join(f'{LEASES}/{machine.name}' for machine in machines)}"
    machines[0].check_output(f"{curl} --request DELETE")
    all_exist = f"{curl} --fail --fail-early"
    eventually(lambda: machines[0].run(all_exist).returncode == 0, "each k3s holds a lease", START_TIMEOUT_S, 0.5)


def measure_row(cluster: K3sCluster, targets: Sequence[Target], row: Result, recovery_s: float) -> Result:
    """Inject a row's fault under a writer on each server, and return the measurements after the recovery."""
    cluster.reset_proxies()
    wait_for_leases(cluster.machines)
    machines = {machine.name: machine for machine in cluster.machines}
    invocations = {name: invocation_id(machine) for name, machine in machines.items()}
    with ExitStack() as clients:
        writers = {
            name: clients.enter_context(creating(machine, 1, math.inf, WRITER_PAUSE_S, OUTAGE_TIMEOUT_S))
            for name, machine in machines.items()
        }
        term, sick = cluster.term(), choose_sick(targets, cluster.leader(), row["role"])
        with ExitStack() as faults:
            for target in sick:
                faults.enter_context(FAULTS[row["fault"]].inject(target))
            began, began_s = time.strftime("%H:%M:%S", time.gmtime()), time.monotonic()
            time.sleep(row["seconds"])
        cluster.wait_until_healthy()
        recovered_s = time.monotonic()
        time.sleep(recovery_s)
        cluster.wait_for_local_connections()
        loads = {name: result() for name, result in writers.items()}
    cluster.wait_until_healthy()
    return {
        "sick": [target.machine.name for target in sick],
        "pause_s": {name: round(load["longest_pause_s"], 2) for name, load in loads.items()},
        "k3s_exited": [name for name, machine in machines.items() if invocation_id(machine) != invocations[name]],
        "had_election": cluster.term() != term,
        "recovery_s": round(recovered_s - began_s - row["seconds"], 1),
        "began_utc": began,
        "pause_began_s": {name: round(load["pause_began_s"] - began_s, 1) for name, load in loads.items()},
        "failed_creates": {name: load["failures"] for name, load in loads.items()},
    }


def choose_sick(targets: Sequence[Target], leader: SystemdMachine, role: str) -> Sequence[Target]:
    leader_first = sorted(targets, key=lambda target: target.machine is not leader)
    return {LEADER: leader_first[:1], FOLLOWER: leader_first[1:2], ALL: targets}[role]


@contextmanager
def keeping_logs(machines: Sequence[SystemdMachine], row: Result, directory: Path) -> Iterator[None]:
    """Copy the services' logs if the row has failed, or has an exit or a long pause. Empty them in any case."""
    try:
        yield
    finally:
        is_notable = "pause_s" not in row or row["k3s_exited"] or max(row["pause_s"].values()) > LONG_PAUSE_S
        for machine in machines:
            if is_notable:
                shutil.copytree(machine.path / LOGS, directory / row_name(row) / machine.name, dirs_exist_ok=True)
            for log in (machine.path / LOGS).iterdir():
                log.write_bytes(b"")
