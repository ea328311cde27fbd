"""One run of the suite: set up the clusters, run the phases, and check what was recorded."""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.ledger import ResourceLedger
from jepsen.checkers.set_full import check_sets
from jepsen.checkers.watches import check_watches
from jepsen.checkers.whole_store import KV_FUNCTIONS
from jepsen.history import Event, pair_events, read_history
from jepsen.nodes.cluster import LEADER_TIMEOUT_S, Cluster
from jepsen.nodes.machine import describe_machine
from jepsen.nodes.process import NodeProcess, NotReady
from jepsen.nodes.products import SERVER_OPTIONS, find_product
from jepsen.noisy import accounts, checks, phases
from jepsen.noisy.child import RESPONSE_TIMEOUT_S, Child, ChildFailed
from jepsen.noisy.cpu_usage import CpuMeter
from jepsen.noisy.kubernetes import store_objects
from jepsen.noisy.load import FINISH
from jepsen.noisy.machines import Disk, Server, observed
from jepsen.noisy.pressure import missing_pressure
from jepsen.noisy.recovery import RECOVERY_LIMIT_S, NotRecovered, recover
from jepsen.noisy.report import latencies
from jepsen.noisy.sandbox import PrivateLoopback
from jepsen.run import OUTCOME_FILE, copy_logs, last_commit, results_directory, verdict

MEMBERS = 3
TENANT_RATE_PER_S = 10.0
EXTENSION_S = 180.0
"""How much longer a phase may last while it has not yet exerted its pressure."""
SECOND_CLUSTER_EXTENSION_S = 600.0
"""The same for a second cluster, which gets less CPU time for the same work."""
POLL_S = 0.5
SETTLE_S = 0.5
CHECK_LIMIT_S = 300.0
LOADS = ("kubernetes", "tenant")
SLOW_MACHINE_FACTOR = 10
SLOW_MACHINE_ELECTION_MS = 30_000
"""The servers derive their request timeout from the election timeout."""


@dataclass(frozen=True)
class Options:
    """The parameters of a run. ``quiet`` and ``together`` last twice as long as other phases.

    With ``slow_machine``, the verdict does not depend on how much CPU time the run gets: all time
    limits are longer, and requests may fail from overload during an attack.

    ``second_cluster`` is the CPU weight of a second cluster on the same machines, which then serves
    all SQL users. With None, they share Kubernetes' cluster.
    """

    phases: tuple[str, ...] = ()
    phase_s: float = 15.0
    seed: int = 0
    product: str = "dqlite"
    rate_per_s: float = 100.0
    memory_mb: int = 512
    disk_mb: int = 800
    directory: Path | None = None
    slow_machine: bool = False
    second_cluster: str | None = None

    @property
    def time_factor(self) -> int:
        """The factor for every time limit of the suite and its clients."""
        return SLOW_MACHINE_FACTOR if self.slow_machine else 1


def execute(options: Options, progress: Callable[[str], None]) -> dict[str, Any]:
    """Run the suite inside the sandbox, and return the outcome that it also writes to a file."""
    title = f"{options.product}-{options.seed}{'-second-cluster' if options.second_cluster else ''}"
    directory = options.directory or results_directory() / "noisy" / title
    directory.mkdir(parents=True, exist_ok=True)
    for name in (OUTCOME_FILE, *(f"{load}.jsonl" for load in LOADS)):
        (directory / name).unlink(missing_ok=True)
    with closing(ResourceLedger.claim()) as ledger:
        suite = Suite(options, directory, ledger, progress)
        suite.run()
    outcome = suite.outcome()
    (directory / OUTCOME_FILE).write_text(json.dumps(outcome, indent=1) + "\n")
    return outcome


class Suite:
    """The order of events in one run. It stops early if a server exits or does not recover."""

    def __init__(
        self, options: Options, directory: Path, ledger: ResourceLedger, progress: Callable[[str], None]
    ) -> None:
        self._options = options
        self._directory = directory
        self._ledger = ledger
        self._progress = progress
        self._disks: dict[str, Disk] = {}  # by host
        self._clusters: list[list[Server]] = []  # Kubernetes uses the first, and the SQL users the last
        self._loads: list[Child] = []
        self._records: list[dict[str, Any]] = []
        self._errors: list[str] = []

    @property
    def _servers(self) -> list[Server]:
        return [server for cluster in self._clusters for server in cluster]

    @property
    def _sql_nodes(self) -> list[NodeProcess]:
        return _nodes(self._clusters[-1])

    def run(self) -> None:
        """Start the servers and the loads, run the phases, and stop everything."""
        members = Path(tempfile.mkdtemp(prefix="jepsen-"))
        self._ledger.add("folders", str(members))
        with ExitStack() as stack:
            try:
                stack.enter_context(self._cluster(members / "first", None))
                if weight := self._options.second_cluster:
                    stack.enter_context(self._cluster(members / "second", weight))
                    store_objects(self._sql_nodes[0].client, accounts.TIMEOUT_S)
                with observed(self._servers), ExitStack() as loads:
                    self._start_loads(loads)
                    loads.callback(self._finish_loads)
                    self._run_phases()
            except (NotReady, RpcFailed, ChildFailed) as error:
                self._errors.append(f"{type(error).__name__}: {error}")

    @contextmanager
    def _cluster(self, directory: Path, cpu_weight: str | None) -> Iterator[None]:
        """Run a cluster with the suite's accounts, and keep its logs even if it does not start."""
        servers: list[Server] = []
        network = PrivateLoopback(is_second=bool(self._clusters))
        self._clusters.append(servers)

        def prepare(node: NodeProcess) -> None:
            servers.append(Server(node, self._disk_of(node), self._options.memory_mb * 10**6, cpu_weight, self._ledger))

        parts = find_product(self._options.product, together=True), network, self._ledger, directory
        # The server lengthens its default election timeout under overload, but not an explicit one.
        settings = replace(SERVER_OPTIONS, election_ms=SLOW_MACHINE_ELECTION_MS if self._options.slow_machine else None)
        with Cluster(*parts, options=settings, prepare=prepare) as cluster:
            try:
                cluster.start(MEMBERS)
                accounts.set_up(cluster.wait_leader(LEADER_TIMEOUT_S * self._options.time_factor).client)
                yield
            finally:
                self._errors += [f"{log} contains a traceback" for log in copy_logs(cluster, self._directory)]

    def _disk_of(self, node: NodeProcess) -> Disk:
        """Return the disk of a node's machine, which is mounted for the machine's first node."""
        host = node.address.host
        if host not in self._disks:
            self._disks[host] = Disk(node.address.directory / "disk", self._options.disk_mb * 10**6, self._ledger)
        return self._disks[host]

    def _child(self, module: str) -> Child:
        return Child(module, self._ledger, RESPONSE_TIMEOUT_S * self._options.time_factor)

    def _start_loads(self, stack: ExitStack) -> None:
        self._loads = [stack.enter_context(self._child(name)) for name in LOADS]
        rates = self._options.rate_per_s, TENANT_RATE_PER_S
        targets = _nodes(self._clusters[0]), self._sql_nodes
        for name, load, rate_per_s, nodes in zip(LOADS, self._loads, rates, targets, strict=True):
            history = str(self._directory / f"{name}.jsonl")
            config = {"members": _addresses(nodes), "history": history, "rate_per_s": rate_per_s}
            load.call({**config, "seed": self._options.seed, "time_factor": self._options.time_factor})

    def _run_phases(self) -> None:
        leaderships = [self._leadership(cluster) for cluster in self._clusters]
        for phase in (phases.QUIET, *phases.schedule(self._options.phases, self._options.seed)):
            self._progress(phase)
            record, observations = self._run_phase(phase)
            before, leaderships = leaderships, [self._leadership(cluster) for cluster in self._clusters]
            for cluster, observation, *views in zip(self._clusters, observations, before, leaderships, strict=True):
                members = {server.node.name: server.end_period() for server in cluster}
                observation.update(phase=phase, leadership=views, members=members)
            second = {checks.SECOND_CLUSTER: observations[1]} if self._options.second_cluster else {}
            self._records.append(observations[0] | record | second)
            if not _have_recovered(observations) or not self._all_run():
                break

    def _finish_loads(self) -> None:
        """Let the loads read the final state and complete their histories."""
        for load in self._loads:
            load.call(FINISH)
        self._errors += [f"{node.name} is not running at the end" for node in _nodes(self._servers) if not node.running]

    def _run_phase(self, phase: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
        """Attack, then recover; return what was observed of the clients, and of each cluster."""
        record: dict[str, Any] = {"missing": []}
        databases = {} if phase == phases.QUIET else phases.written_databases(phase)
        with ExitStack() as stack:
            for database in databases:
                accounts.create_database(self._sql_nodes[0].client, database, phases.SCHEMA)
            attackers = self._start_attackers(phase, stack)
            self._announce("start", phase)
            began_s = time.monotonic()
            meters = [CpuMeter([server.node.pid for server in cluster]) for cluster in self._clusters]
            clients_meter = CpuMeter([child.pid for child in (*self._loads, *attackers)])
            if phase == phases.QUIET:
                time.sleep(2 * self._options.phase_s)
            else:
                try:
                    record |= self._attack(phase, attackers)
                except ChildFailed as error:
                    record["missing"] = [str(error)]
            record["seconds"] = round(time.monotonic() - began_s, 1)
            record["clients_cpu_percent"] = clients_meter.percentages()["cpu_percent"]
            usages = [meter.percentages() for meter in meters]
            record["scheduler_lag_ms"] = self._announce("stop", phase)
        recoveries = self._recover(databases)
        if _have_recovered(recoveries):
            self._announce("recovered", phase)
            time.sleep(SETTLE_S)
        return record, [recovery | usage for recovery, usage in zip(recoveries, usages, strict=True)]

    def _recover(self, databases: Mapping[str, str]) -> list[dict[str, Any]]:
        """Recover all clusters within one time limit, and return the result for each.

        The SQL users' cluster recovers first, because their databases may fill the shared disks.
        """
        began_s = time.monotonic()
        deadline = began_s + RECOVERY_LIMIT_S * self._options.time_factor
        for disk in self._disks.values():
            disk.delete_filler()
        results: list[dict[str, Any]] = []
        for cluster in reversed(self._clusters):
            failure = None
            try:
                recover(_nodes(cluster), databases if cluster is self._clusters[-1] else {}, deadline)
            except NotRecovered as error:
                failure = str(error)
            results.insert(0, {"recovery_error": failure, "recovery_s": round(time.monotonic() - began_s, 1)})
        return results

    def _start_attackers(self, phase: str, stack: ExitStack) -> list[Child]:
        """Start one process for the statements and one for each flood, so that none waits."""
        if phase == phases.QUIET:
            return []
        roles = [phase, *([phases.CONNECTIONS, phases.LOGINS] if phase == phases.TOGETHER else [])]
        attackers = [stack.enter_context(self._child("attacker")) for _ in roles]
        addresses = [node.address.client for node in self._sql_nodes]
        for role, attacker in zip(roles, attackers, strict=True):
            attacker.call({"phase": role, "addresses": addresses, "seed": self._options.seed})
        return attackers

    def _attack(self, phase: str, attackers: list[Child]) -> dict[str, Any]:
        """Attack until there is evidence of the pressure, and then for the phase's time."""
        for attacker in attackers:
            attacker.call("start")
        if phase == phases.TOGETHER:
            # The statements need free space at first, or they would all be refused at once.
            self._wait(1.5 * self._options.phase_s)
        for disk in self._disks.values():
            disk.is_filling = phases.FILL_BY_PROGRAM in phases.parts(phase)
        extension_s = SECOND_CLUSTER_EXTENSION_S if self._options.second_cluster else EXTENSION_S
        deadline = time.monotonic() + extension_s * self._options.time_factor
        while self._observe(phase, attackers)["missing"] and time.monotonic() < deadline:
            if not self._wait(POLL_S):
                break
        self._wait(self._options.phase_s * (0.5 if phase == phases.TOGETHER else 1))
        return self._observe(phase, attackers)

    def _observe(self, phase: str, attackers: list[Child]) -> dict[str, Any]:
        tallies = {name: tally for each in attackers for name, tally in each.call("report").items()}
        free = [server.sample().min_free_bytes for server in self._clusters[-1]]
        missing = missing_pressure(phase, tallies, free, self._options.disk_mb * 10**6)
        return {"attacks": tallies, "missing": missing}

    def _wait(self, seconds: float) -> bool:
        """Wait unless a server exits; return whether all servers run."""
        deadline = time.monotonic() + seconds
        while self._all_run() and (left_s := deadline - time.monotonic()) > 0:
            time.sleep(min(left_s, POLL_S))
        return self._all_run()

    def _all_run(self) -> bool:
        return all(server.node.running for server in self._servers)

    def _announce(self, event: str, phase: str) -> float:
        """Mark an event in the histories; return the schedulers' lag since the last one in ms."""
        return round(max(load.call([event, phase]) for load in self._loads), 1)

    def _leadership(self, cluster: Sequence[Server]) -> dict[str, list[int]]:
        """Return the term and the leader according to each running member."""
        views = {}
        for node in _nodes(cluster):
            try:
                status = node.client.call(rpc.StatusRequest(), accounts.TIMEOUT_S)
            except RpcFailed as error:
                if self._all_run():
                    self._errors.append(f"{node.name} did not report its term: {error}")
            else:
                views[node.name] = [status.raftTerm, status.leader]
        return views

    def outcome(self) -> dict[str, Any]:
        """Check the histories and the observations, and return the outcome."""
        etcd_events, tenant_events = (self._history(name) for name in LOADS)
        etcd, tenant = pair_events(etcd_events), pair_events(tenant_events)
        replayed = [operation for operation in etcd if operation.f in KV_FUNCTIONS or operation.f == "watch"]
        checked = [
            checks.check_servers(self._records, self._options.memory_mb * 10**6),
            checks.check_requests(etcd, etcd_events, allows_overload=self._options.slow_machine),
            check_watches(replayed, etcd_events, time_limit_s=CHECK_LIMIT_S * self._options.time_factor),
            check_sets([operation for operation in tenant if operation.f != "lookup"]),
            checks.check_pressure(self._records),
        ]
        if self._options.second_cluster:
            checked.append(checks.check_second_cluster(self._records, self._options.memory_mb * 10**6))
        results = [result.to_json() for result in checked]
        return {
            **asdict(self._options),
            "directory": str(self._directory),
            "verdict": verdict(results, self._errors, []),
            "commit": last_commit(),
            "machine": describe_machine(),
            "cores": len(os.sched_getaffinity(0)),
            "load_average": round(os.getloadavg()[0], 1),
            "memory_cap": "; ".join(sorted({server.cap for server in self._servers})),
            "file_system": ", ".join(sorted({disk.file_system for disk in self._disks.values()})),
            "errors": self._errors,
            "results": results,
            "etcd": latencies(etcd, etcd_events),
            "tenant": latencies(tenant, tenant_events),
            "phases": self._records,
        }

    def _history(self, name: str) -> list[Event]:
        with suppress(FileNotFoundError):  # the load never started, which is among the errors
            return read_history(str(self._directory / f"{name}.jsonl"))
        return []


def _nodes(servers: Sequence[Server]) -> list[NodeProcess]:
    return [server.node for server in servers]


def _addresses(nodes: Sequence[NodeProcess]) -> dict[str, dict[str, str]]:
    return {
        node.name: {"client": node.address.client, "metrics": f"{node.address.host}:{node.address.metrics_port}"}
        for node in nodes
    }


def _have_recovered(observations: Sequence[Mapping[str, Any]]) -> bool:
    return all(observation["recovery_error"] is None for observation in observations)
