"""Seeded faults of one member at a time: it is killed, or its disk stalls or fills."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from random import Random
from typing import NamedTuple

from harness.faults import file_systems
from harness.faults.injection import NotInjected
from harness.faults.syncs import SyncDelay, slow_sync_program
from harness.processes import WaitTimeout
from harness.systemd.k3s import wait_for_k3s
from harness.systemd.machine import UNITS, SystemdMachine
from tests.interop.kubernetes.conformance.datastore import Members

KILL, STALLED_DISK, FULL_DISK = KINDS = ("kill", "stalled disk", "full disk")
LEADER, FOLLOWER = ROLES = ("leader", "follower")
SYNC_CONTROL = "var/lib/sync-delay"


class FaultFailed(Exception):
    """A fault had no effect, or the cluster has not recovered from it. The text names the fault."""


class Planned(NamedTuple):
    kind: str
    role: str
    follower: int  # which of the two, if the role is FOLLOWER
    pause_s: float  # before the fault
    duration_s: float  # of a disk's fault; systemd restarts a killed member


@dataclass(frozen=True)
class Fault:
    """An injected fault. It ends when all members and API servers serve again. Times are Unix times."""

    kind: str
    role: str
    member: str
    start_s: float
    end_s: float


def schedule(seed: int) -> Iterator[Planned]:
    """Yield faults without end, in rounds that have each kind once for each role."""
    random, cases = Random(seed), list(product(KINDS, ROLES))
    while True:
        for kind, role in random.sample(cases, len(cases)):
            yield Planned(kind, role, random.randrange(2), random.uniform(5, 15), random.uniform(10, 25))


class Injector:
    """Injects faults into a cluster with data disks. Creating it restarts each member once."""

    def __init__(self, members: Members) -> None:
        self._members = members
        self._syncs = {machine: self._control_syncs(machine) for machine in members.machines}

    def _control_syncs(self, machine: SystemdMachine) -> SyncDelay:
        """Run only the member's service under slow_sync.c, whose filter would break containers."""
        unit = self._members.datastore.unit
        syncs = SyncDelay(machine.path / SYNC_CONTROL)
        shutil.copy(slow_sync_program(), machine.path / "local/slow_sync")
        file = machine.path / UNITS / f"{unit}.service"
        start = f"\nExecStart=/usr/local/bin/slow_sync /{SYNC_CONTROL} "
        # ReadWritePaths= would give a unit without a sandbox its own mounts, and k3s must share them.
        text = file.read_text().replace("\nProtectSystem=", f"\nReadWritePaths=/{SYNC_CONTROL}\nProtectSystem=")
        file.write_text(text.replace("\nExecStart=", start))
        machine.check_output(f"chmod 666 /{SYNC_CONTROL} && systemctl daemon-reload && systemctl restart {unit}")
        self._wait_for_recovery()
        return syncs

    def inject(self, planned: Planned) -> Fault:
        """Inject a fault, end it, and wait until the cluster recovers by itself. Raises FaultFailed or WaitTimeout."""
        machine = self._members.leader()
        if planned.role == FOLLOWER:
            machine = [one for one in self._members.machines if one is not machine][planned.follower]
        start_s = time.time()
        try:
            self._apply(planned, machine)
            self._wait_for_recovery()
        except (NotInjected, WaitTimeout) as error:
            start = time.strftime("%H:%M:%S UTC", time.gmtime(start_s))
            raise FaultFailed(f"{planned.kind} of the {planned.role} {machine.name} at {start}: {error}") from error
        return Fault(planned.kind, planned.role, machine.name, start_s, time.time())

    def _apply(self, planned: Planned, machine: SystemdMachine) -> None:
        datastore = self._members.datastore
        if planned.kind == KILL:
            machine.check_output(f"systemctl kill --signal=KILL --kill-who=main {datastore.unit}")
        else:
            disk = machine.path / datastore.directory
            with self._syncs[machine].stalled() if planned.kind == STALLED_DISK else file_systems.full(disk):
                time.sleep(planned.duration_s)

    def _wait_for_recovery(self) -> None:
        self._members.common_revision()
        for machine in self._members.machines:
            wait_for_k3s(machine)
