"""The two datastores, and the state of their members."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from harness.processes import eventually
from harness.systemd.k3s import K3S_DATA, START_TIMEOUT_S
from harness.systemd.machine import SystemdMachine

ETCDCTL_DIRECTORY = "/srv/etcd"


class Datastore(NamedTuple):
    name: str
    unit: str  # the service that contains the member
    other_units: Sequence[str]
    directory: str
    ca_file: str  # client.crt and client.key lie beside it


DQLITE_PY = Datastore(
    "dqlite_py", "dqlite-py", ["dqlite-py.proxy", "k3s"], "var/lib/dqlite-py", "/etc/dqlite-py/ca.crt"
)
ETCD = Datastore("etcd", "k3s", [], f"{K3S_DATA}/db", f"/{K3S_DATA}/tls/etcd/server-ca.crt")


class Members:
    """The members of a datastore. Each query waits until they respond, and raises WaitTimeout otherwise."""

    def __init__(self, datastore: Datastore, machines: Sequence[SystemdMachine]) -> None:
        self.datastore = datastore
        self.machines = machines

    def common_revision(self) -> int:
        """Return a revision that all members have applied, after a linearizable read from each."""
        return min(self._query(machine, "get health")["header"]["revision"] for machine in self.machines)

    def term(self) -> int:
        return max(self._status(machine)["raftTerm"] for machine in self.machines)

    def leader(self) -> SystemdMachine:
        def leads(machine: SystemdMachine) -> bool:
            status = self._status(machine)
            return status.get("leader") == status["header"]["member_id"]

        return eventually(lambda: next(filter(leads, self.machines), None), "a member leads", START_TIMEOUT_S, 1.0)

    def checksums(self) -> tuple[int, list[int]]:
        """Return a revision, and each member's checksum of all keys and their history up to it."""

        def attempt() -> tuple[int, list[int]] | None:
            revision = self.common_revision()
            found = [self._query(one, f"endpoint hashkv --rev={revision}")[0]["HashKV"] for one in self.machines]
            are_comparable = len({one.get("compact_revision") for one in found}) == 1
            return (revision, [one["hash"] for one in found]) if are_comparable else None

        return eventually(attempt, "the members have the same compacted revision", START_TIMEOUT_S, 1.0)

    def restarts(self) -> dict[str, int]:
        """Return how often systemd has restarted each service after it exited, on all machines together."""
        return {
            unit: sum(int(one.check_output(f"systemctl show --value -p NRestarts {unit}")) for one in self.machines)
            for unit in (self.datastore.unit, *self.datastore.other_units)
        }

    def _status(self, machine: SystemdMachine) -> Any:
        return self._query(machine, "endpoint status")[0]["Status"]

    def _query(self, machine: SystemdMachine, arguments: str) -> Any:
        directory, _, ca = self.datastore.ca_file.rpartition("/")
        options = f"--endpoints=https://127.0.0.1:2379 --cacert={ca} --cert=client.crt --key=client.key -w json"

        def attempt() -> Any:
            done = machine.run(f"cd {directory} && {ETCDCTL_DIRECTORY}/etcdctl {options} {arguments}")
            return done.returncode == 0 and json.loads(done.stdout)

        return eventually(attempt, f"{machine.name} responds to `etcdctl {arguments}`", START_TIMEOUT_S, 1.0)
