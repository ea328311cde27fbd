"""One run: starts a cluster, drives clients and a nemesis, and checks the recorded history."""

from __future__ import annotations

import json
import math
import os
import resource
import shutil
import subprocess
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from random import Random
from typing import Any

from harness import REPOSITORY, aging
from harness.ledger import ResourceLedger
from jepsen.availability import availability, operation_counts
from jepsen.checkers.result import Result
from jepsen.checkers.rewind import RESTORED
from jepsen.convergence import check_convergence
from jepsen.history import OK, HistoryWriter, pair_events
from jepsen.invalid_clients import check_invalid_clients
from jepsen.nemesis import all_nemeses
from jepsen.nemesis.nemesis import Nemesis
from jepsen.nemesis.no_fault import NoFault
from jepsen.net.network import Network, choose_network
from jepsen.nodes.certificates import Certificates
from jepsen.nodes.cluster import Cluster
from jepsen.nodes.node_setup import NO_BACKUPS, NOT_ONLY_SQL, WRITES_LOST, NemesisNeeds, NodeSetup, why_cannot_run
from jepsen.nodes.process import NotReady
from jepsen.nodes.products import SERVER_OPTIONS, SystemUnderTest, find_product
from jepsen.report.page import write_report
from jepsen.workloads import find_workload, under_tls
from jepsen.workloads.session import Session
from jepsen.workloads.workload import RunSize, Workload

RESULTS = "JEPSEN_RESULTS"
OUTCOME_FILE = "outcome.json"
CANNOT_RUN_EXIT = 3
"""The exit code for CannotRun: the run is impossible on this machine or product."""
RECOVERY_LIMIT_S = 45.0
JOIN_LIMIT_S = 30.0
SERVICE_LIMIT_S = 30.0
"""How long the next fault waits for the cluster to serve again.

With six cells on two cores, servers that were all killed need up to 17 s to start.
"""
REPLICA_OUTAGE_SHARE = 0.3
"""The share of faults during which the idle replica of an aged cluster is down."""
NEMESES_ALLOWING_EXITS = frozenset({"corrupt", "corrupt-db"})
"""The nemeses under which a server may exit, because continuing would be the bug."""


class CannotRun(Exception):
    """This workload and nemesis cannot run here. The message gives the reason."""


@dataclass(frozen=True)
class Options:
    """The parameters of a run.

    Without ``report``, the page, plots and EDN are written only if the run is not valid. With
    ``aged``, the cluster starts in the state of ``harness.aging``. After the last fault, the clients
    continue until ``min_successes`` operations of the run have succeeded, or for RECOVERY_LIMIT_S.
    """

    workload: str
    nemesis: str = "none"
    product: str = "dqlite"
    time_limit_s: float = 60.0
    seed: int = 0
    clients: int = 12
    rate_per_s: float = 120.0
    loopback: bool = False
    fault: str | None = None
    report: bool = True
    directory: Path | None = None
    aged: bool = False
    min_successes: int = 0

    @property
    def title(self) -> str:
        """The name of the run's directory."""
        what = self.product if self.fault is None else self.fault
        return f"{what}-{self.workload}-{self.nemesis}-{self.seed}{'-aged' * self.aged}"


def results_directory() -> Path:
    """Return the directory for results: ``$JEPSEN_RESULTS``, or one below /var/tmp."""
    given = os.environ.get(RESULTS)
    return Path(given) if given else Path("/var/tmp") / f"jepsen-results-{os.getuid()}"


def last_commit(part: str = "dqlite_py") -> str:
    """Return the last commit that changed ``part``, with ``+`` for uncommitted changes."""
    git = ["git", "-C", str(REPOSITORY)]
    last = [*git, "log", "-1", "--format=%h", "--abbrev=12", "--", part]
    log = subprocess.run(last, capture_output=True, text=True, check=False)
    changes = [*git, "status", "--porcelain", "--", part]
    changed = subprocess.run(changes, capture_output=True, check=False)
    return (log.stdout.strip() or "unknown") + ("+" if changed.stdout.strip() else "")


def execute(options: Options, progress: Callable[[str], None] = lambda _: None) -> dict[str, Any]:
    """Perform one run and return its outcome, which is also written to ``outcome.json``.

    Raises CannotRun before any server is started.
    """
    directory = options.directory or results_directory() / "runs" / options.title
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    ledger = ResourceLedger.claim()
    try:
        outcome = Run(options, directory, ledger, progress).execute()
    finally:
        ledger.close()
    (directory / OUTCOME_FILE).write_text(json.dumps(outcome, indent=1) + "\n")
    return outcome


class Run:
    """Sets up, drives and checks one run."""

    def __init__(
        self, options: Options, directory: Path, ledger: ResourceLedger, progress: Callable[[str], None]
    ) -> None:
        self.options = options
        self.directory = directory
        self._ledger = ledger
        self._progress = progress
        self._random = Random(options.seed)
        self._stopping = threading.Event()
        self._errors: list[str] = []
        self._results: list[Result] = []
        self._age: aging.Age | None = None
        self._scale = RunSize(options.clients, options.rate_per_s, options.time_limit_s)
        self._workload: Workload = find_workload(options.workload)(Random(self._random.random()), self._scale)

    def execute(self) -> dict[str, Any]:
        """Perform the run and return its outcome."""
        options = self.options
        began_s = time.monotonic()
        began = {
            "commit": last_commit(),
            "tester_commit": last_commit("jepsen"),
            "date": datetime.now(UTC).isoformat(timespec="seconds"),
        }
        kind = all_nemeses()[options.nemesis]
        # The released version, recovered clusters and read replicas support only joining. In all other
        # runs, half of the seeds bootstrap from a shared list.
        joins = kind.needs.released or kind.needs.loses_writes or kind.needs.read_replica or options.aged
        together = options.seed % 2 == 1 and not joins
        lowered = self._workload.lowered_limits
        server = find_product(options.product, options.fault, together=together, lowered=lowered, seed=options.seed)
        network = choose_network(self._ledger, loopback=options.loopback)
        members = Path(tempfile.mkdtemp(prefix="jepsen-"))
        self._ledger.add("folders", str(members))
        equipment = self._plan_setup(kind.needs, server, network, members)
        snapshot_count = kind.needs.snapshot_count or SERVER_OPTIONS.snapshot_count
        if options.aged:
            snapshot_count = min(snapshot_count, aging.SNAPSHOT_COUNT)
        settings = replace(SERVER_OPTIONS, snapshot_count=snapshot_count, extra=self._workload.flags)
        with (
            HistoryWriter(str(self.directory / "history.jsonl")) as history,
            Cluster(server, network, self._ledger, members, options=settings, prepare=equipment.prepare) as cluster,
        ):
            try:
                self._start(cluster, kind.needs, equipment, history)
            except NotReady as late:
                self._errors.append(f"the cluster never started: {late}")
            else:

                def record(f: str, detail: object) -> None:
                    history.nemesis(f, options.nemesis, detail)

                random = Random(self._random.random())
                nemesis = kind(cluster, equipment, random, record)
                self._run_clients(cluster, history, nemesis)
            crashes = self._crashes(cluster)
            logs = copy_logs(cluster, self.directory)
            name = network.name
        return began | self._check_history(history, name, crashes, logs, began_s)

    def _start(self, cluster: Cluster, needs: NemesisNeeds, equipment: NodeSetup, history: HistoryWriter) -> None:
        """Bring the cluster into its starting state. Raises NotReady."""
        if self.options.aged:
            began_s = time.monotonic()
            self._age = cluster.start_aged(needs.members, equipment.aged_data_mib, uses_replica=needs.read_replica)
            history.nemesis(RESTORED, "none", aging.earlier_cluster_id(equipment.aged_data_mib))
            self._progress(f"aged in {time.monotonic() - began_s:.1f} s: {self._age}")
            return
        cluster.start(needs.members)
        cluster.wait_leader()
        if needs.read_replica:
            cluster.add_read_replica()

    def _plan_setup(self, needs: NemesisNeeds, server: SystemUnderTest, network: Network, members: Path) -> NodeSetup:
        """Return the setup that the members need. Raises CannotRun."""
        if self._workload.needs_sql and not server.serves_sql:
            network.close()
            raise CannotRun(f"{server.name} has no SQL")
        if self.options.aged and not server.has_read_replicas:
            network.close()
            raise CannotRun(f"{server.name} has no read replicas, which the aged state includes")
        if needs.loses_writes and not self._workload.may_lose_writes:
            network.close()
            raise CannotRun(WRITES_LOST)
        if needs.backups and not self._workload.archives:
            network.close()
            raise CannotRun(NO_BACKUPS)
        if needs.read_replica and not self._workload.uses_only_sql:
            network.close()
            raise CannotRun(NOT_ONLY_SQL)
        needs = needs.combined_with(NemesisNeeds(backups=self._workload.archives))
        package = self._workload.package
        if package is not None and find_spec(package) is None:
            network.close()
            raise CannotRun(f"{package} is not installed")
        secure = under_tls(self.options.workload)
        reason = why_cannot_run(needs, server, can_lose_packets=network.can_lose_packets, secure=secure)
        if reason is not None:
            network.close()
            raise CannotRun(reason)
        certificates = Certificates(members / "certificates") if secure else None
        return NodeSetup(needs, self._ledger, certificates, self._workload.login, self.options.aged)

    def _run_clients(self, cluster: Cluster, history: HistoryWriter, nemesis: Nemesis) -> None:
        sessions = [
            Session(number, self.options.clients, cluster, history, Random(self._random.random()), self._stopping)
            for number in range(self.options.clients)
        ]
        self._workload.open(sessions[0])
        threads = [threading.Thread(target=self._client, args=(session,), daemon=True) for session in sessions]
        for thread in threads:
            thread.start()
        try:
            self._inject_faults(cluster, history, nemesis)
            self._await_successes(history)
        finally:
            self._stopping.set()
            for thread in threads:
                thread.join(JOIN_LIMIT_S)
        self._stopping.clear()
        if self._recover(cluster):
            self._workload.close(sessions[0])
            if nemesis.equipment.certificates is not None:
                tls_result = check_invalid_clients(cluster.nodes, nemesis.equipment.certificates, history)
                self._results.append(tls_result)
            if self.options.aged:
                self._results.append(check_convergence(cluster, RECOVERY_LIMIT_S))
        for session in sessions:
            session.close()

    def _client(self, session: Session) -> None:
        try:
            while not self._stopping.is_set():
                self._workload.step(session)
                session.pace(self.options.rate_per_s)
        except Exception:
            # Any exception in a client ends the run with the verdict "failed".
            self._errors.append(traceback.format_exc())
            self._stopping.set()

    def _inject_faults(self, cluster: Cluster, history: HistoryWriter, nemesis: Nemesis) -> None:
        """Start and stop faults until the time limit, with a quiet period before each."""
        limit_s = self.options.time_limit_s
        end_s = time.monotonic() + limit_s
        longest_s = min(6.0, max(1.0, limit_s / 5))
        name, replica = self.options.nemesis, cluster.idle_replica
        if isinstance(nemesis, NoFault):
            self._pause(limit_s, end_s)
            return
        try:
            while self._pause(longest_s / 2, math.inf if nemesis.is_unfinished else end_s):
                history.nemesis("start", name)
                if replica is not None and self._random.random() < REPLICA_OUTAGE_SHARE:
                    replica.kill()
                    self._record_detail(f"the read replica {replica.name} is killed", history)
                self._record_detail(f"{name}: {nemesis.start()}", history)
                self._pause(nemesis.random.uniform(longest_s / 2, longest_s), end_s)
                self._record_detail(f"{name} ended: {nemesis.stop()}", history)
                if replica is not None and not replica.running:
                    replica.start(wait=False)
                history.nemesis("stop", name)
                self._await_service(cluster, end_s)
        except NotReady as late:
            self._errors.append(f"nemesis {name}: {late}")
        finally:
            for node in cluster.nodes:
                node.resume()
            nemesis.stop()
            cluster.network.heal()
            history.nemesis("stop", name)

    def _await_service(self, cluster: Cluster, end_s: float) -> None:
        """Wait for the cluster to serve. The final recovery check reports it if it never does."""
        end_s = min(end_s, time.monotonic() + SERVICE_LIMIT_S)
        while time.monotonic() < end_s and not self._stopping.is_set():
            if any(node.running and node.is_serving() for node in cluster.nodes):
                return
            self._stopping.wait(0.1)

    def _await_successes(self, history: HistoryWriter) -> None:
        end_s = time.monotonic() + RECOVERY_LIMIT_S
        while sum(event.type == OK for event in history.events) < self.options.min_successes:
            if not self._pause(0.1, end_s):
                return

    def _record_detail(self, text: str, history: HistoryWriter) -> None:
        history.nemesis("detail", self.options.nemesis, text[:600])
        self._progress(text)

    def _pause(self, seconds: float, end_s: float) -> bool:
        """Wait, but not beyond the end of the run. Return whether the run continues."""
        left_s = end_s - time.monotonic()
        return not self._stopping.wait(max(0.0, min(seconds, left_s))) and left_s > seconds

    def _recover(self, cluster: Cluster) -> bool:
        for node in cluster.everyone:
            if not node.running:
                node.start(wait=False)
        try:
            cluster.wait_all_ready(RECOVERY_LIMIT_S)
        except NotReady as late:
            self._errors.append(f"did not recover after all faults had ended: {late}")
            return False
        return True

    def _crashes(self, cluster: Cluster) -> list[str]:
        for node in cluster.everyone:
            node.record_crash()
        if self.options.nemesis in NEMESES_ALLOWING_EXITS:
            return []
        return [f"{node.name} {crash}" for node in cluster.all_nodes for crash in node.crashes]

    def _check_history(
        self, history: HistoryWriter, network: str, crashes: list[str], bad_logs: list[str], began_s: float
    ) -> dict[str, Any]:
        operations = pair_events(history.events)
        ran_s = time.monotonic() - began_s
        self._progress(f"checking {len(operations)} operations")
        checked = self._workload.check(operations, history.events) if operations else []
        results = [result.to_json() for result in (*checked, *self._results)]
        options = asdict(self.options)
        del options["directory"], options["report"], options["min_successes"]
        outcome = {
            **options,
            "network": network,
            "age": None if self._age is None else asdict(self._age),
            "verdict": verdict(results, self._errors, crashes),
            "operations": operation_counts(operations),
            "availability": availability(history.events, operations),
            "results": results,
            "errors": self._errors,
            "crashes": crashes,
            "logs_with_tracebacks": bad_logs,
            "ran_s": round(ran_s, 1),
            "cpu_s": cpu_s(),
            "load_average": round(os.getloadavg()[0], 1),
            "seconds": round(time.monotonic() - began_s, 1),
            "history": str(self.directory / "history.jsonl"),
        }
        if self.options.report or outcome["verdict"] != "valid":
            write_report(self.directory, history.events, outcome)
        return outcome


def copy_logs(cluster: Cluster, directory: Path) -> list[str]:
    """Copy the server logs to the results, and return those with a traceback or panic."""
    bad = []
    for node in cluster.all_nodes:
        for log in sorted(node.address.directory.glob("log.*")):
            kept = directory / f"{node.name}.{log.name}"
            shutil.copyfile(log, kept)
            text = kept.read_bytes()
            if b"Traceback (most recent call last)" in text or b"panic:" in text:
                bad.append(kept.name)
    return bad


def cpu_s() -> dict[str, float]:
    """Return the CPU seconds used so far by this process and by its exited children."""
    own = resource.getrusage(resource.RUSAGE_SELF)
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return {"tester": round(own.ru_utime + own.ru_stime, 1), "servers": round(children.ru_utime + children.ru_stime, 1)}


def verdict(results: list[dict[str, Any]], errors: list[str], crashes: list[str]) -> str:
    """Return ``violation``, ``failed`` (errors, crashes), ``unknown`` or ``valid``."""
    if any(result["violation_count"] for result in results):
        return "violation"
    if errors or crashes or not results:
        return "failed"
    if any(result["undecided"] is not None for result in results):
        return "unknown"
    return "valid"
