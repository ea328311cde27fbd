"""One side of a soak test: a datastore, its control plane, the load, the kills and the final checks."""

from __future__ import annotations

import http.client
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from multiprocessing.synchronize import Barrier
from pathlib import Path

from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.version import PRODUCT_VERSION
from harness.pki import Authority, trusting_context
from harness.processes import ServerProcess, WaitTimeout, eventually
from harness.products import Dqlite, Etcd
from tests.interop.kubernetes.datastore import Datastore
from tests.interop.kubernetes.local_control_plane import ControlPlane
from tests.interop.kubernetes.programs import Programs
from tests.interop.kubernetes.soak import population, probes, sampling
from tests.interop.kubernetes.soak.backups import Backups
from tests.interop.kubernetes.soak.plan import WRITES_PER_S, Kill, Plan
from tests.interop.kubernetes.soak.records import DATE_FORMAT, OURS, Recorder

# Below the ranges of all other tests, so that the ports of a killed member stay free.
PORTS = {OURS: "11000-12000", "etcd": "12000-13000"}
SETTLE_TIMEOUT_S = 600.0
REQUEST_TIMEOUT_S = 120.0
SUPERVISE_S = 0.5
RECONNECT_S = 0.2
SAMPLES_PER_SCRAPE = 4
MAX_BACKLOG_S = 10.0
# Two control planes share the machine with the datastores. These settings trade memory for CPU time.
GO_SETTINGS = ("/usr/bin/env", "GOGC=300", "GOMAXPROCS=1")
NO_INITIAL_TAINT = "--disable-admission-plugins=TaintNodesByCondition"  # saves an update of every node
# On a busy machine, late renewals would mark nodes and their pods as not ready, and these updates would
# delay the renewals further. The request rate is the controller manager's default.
CONTROLLER_FLAGS = ("--node-monitor-grace-period=5m", "--kube-api-qps=20", "--kube-api-burst=30")


class Side:
    """The run on one datastore. The last member is never killed, and leads except around kills."""

    def __init__(self, plan: Plan, programs: Programs, etcd: Etcd | None, recorder: Recorder, folder: Path) -> None:
        self._plan = plan
        self._recorder = recorder
        self._has_sql = etcd is None
        self._ca = Authority(folder / "certificates")
        product = etcd or Dqlite()
        store = Datastore(product, product, self._ca, folder)
        self._cluster = store.cluster
        *self._victims, self._survivor = self._cluster.members
        self._killed: ServerProcess | None = None
        self._backups = Backups(store, etcd, plan, folder / "backups")
        self._plane = ControlPlane(programs, store.apiserver_flags(), folder / "plane")
        self._api = self._plane.apis[0]
        self._components = [self._plane.apiservers[0], *self._plane.workers]
        self._configure_components()
        self._timings = probes.Timings()
        self._stopped = threading.Event()  # the load has ended
        self._closed = threading.Event()  # the processes are being stopped
        pair = self._ca.issue("metrics")
        self._tls = trusting_context(self._ca.path)
        self._tls.load_cert_chain(pair.certificate, pair.key)

    def _configure_components(self) -> None:
        *in_go, kubelet = self._components
        interval = f"{self._plan.compaction_s:.0f}s"
        apiserver, controllers, _ = in_go
        apiserver.command += [f"--etcd-compaction-interval={interval}", f"--event-ttl={interval}", NO_INITIAL_TAINT]
        controllers.command += CONTROLLER_FLAGS
        for component in in_go:
            component.command[:0] = GO_SETTINGS
        kubelet.command[kubelet.command.index("tests.interop.kubernetes.kubelet")] = (
            "tests.interop.kubernetes.soak.kubelets"
        )
        kubelet.command.append(str(self._plan.nodes))

    @contextmanager
    def running(self) -> Iterator[None]:
        """Stop all threads and processes at the end of the block."""
        with self._cluster, self._plane:
            try:
                yield
            finally:
                self._closed.set()
                self._stopped.set()

    def set_up(self) -> None:
        """Start everything, and wait until all nodes and pods are ready."""
        began_s = time.monotonic()
        self._cluster.start()
        self._move_leader(self._survivor)
        self._plane.start_api_server(0)
        population.populate(self._api, self._plan)
        self._recorder.announce("populated", seconds=round(time.monotonic() - began_s))
        for worker in self._plane.workers:
            worker.start()
        self._wait_settled()
        self._recorder.announce("ready", seconds=round(time.monotonic() - began_s), survivor=self._survivor.name)

    def _wait_settled(self) -> None:
        def settled() -> bool:
            self._supervise()
            with suppress(*probes.REQUEST_ERRORS):
                return population.is_settled(self._api, self._plan)
            return False

        eventually(settled, "all nodes and pods are ready", SETTLE_TIMEOUT_S, poll_s=5.0)

    def measure(self) -> None:
        """Run the load and the kills for the planned time, and then make the final checks."""
        clients = [member.client for member in self._cluster.members]
        stores: list[probes.Slots] = [probes.KeySlots(clients), probes.ConfigMapSlots(self._api)]
        if self._has_sql:
            stores.append(probes.RowSlots(self._cluster.endpoints, self._ca))
        writers = [probes.SlotProbe(slots, self._timings, self._recorder.violation) for slots in stores]
        # The watch alternates between the victims in the order of the kills, so each kill breaks it.
        watch = probes.WatchProbe(clients[:-1], self._revision(), self._recorder)
        self._recorder.start_clock()
        self._recorder.announce("start")
        self._repeat(watch.follow, RECONNECT_S, self._closed)
        jobs = [
            (
                population.Churn(self._api, self._plan).delete_next,
                population.CHURN_BATCH / self._plan.replaced_pods_per_s,
            ),
            (self._backups.save_if_due, 1.0),
            (self._sample, self._plan.sample_s),
            (self._scrape, SAMPLES_PER_SCRAPE * self._plan.sample_s),
            *((writer.step, 1 / WRITES_PER_S[writer.slots.name]) for writer in writers),
        ]
        threads = [self._repeat(job, interval_s, self._stopped) for job, interval_s in jobs]
        for kill in self._plan.kills():
            with self._check("kills"):
                self._kill(kill)
        self._supervise_until(self._plan.duration_s)
        self._stopped.set()
        for thread in threads:
            thread.join(SETTLE_TIMEOUT_S)
            assert not thread.is_alive(), "a client is stuck"
        self._check_end_state(writers, watch)
        self._supervise()

    def _repeat(self, job: Callable[[], None], interval_s: float, stopped: threading.Event) -> threading.Thread:
        """Run a job at a fixed rate in a new thread. Requests may fail, because members are killed.

        The verdict fails a run in which too few of them succeeded.
        """

        def loop() -> None:
            due_s = time.monotonic()
            while not stopped.wait(max(0.0, due_s - time.monotonic())):
                with self._check("harness"), suppress(*probes.REQUEST_ERRORS):
                    job()
                due_s = max(due_s + interval_s, time.monotonic() - MAX_BACKLOG_S)

        thread = threading.Thread(target=loop, daemon=True)
        thread.start()
        return thread

    @contextmanager
    def _check(self, check: str) -> Iterator[None]:
        """Record an exception as a violation and continue, so that the run still yields its other results."""
        try:
            yield
        except Exception as error:
            if not self._closed.is_set():
                traceback.print_exc()
                self._recorder.violation(check, f"{type(error).__name__}: {error}"[:1000])

    def _sample(self) -> None:
        members = {}
        for member in self._cluster.running():
            if usage := sampling.process_usage(member.pid):
                members[member.name] = {**usage, "disk_mb": sampling.disk_mb(member.address.data_dir)}
        pids = {"harness": os.getpid()} | {component.name: component.pid for component in self._components}
        usages = {name: sampling.process_usage(pid) for name, pid in pids.items() if pid}
        self._recorder.add(
            "sample",
            members=members,
            others={name: {"pid": use["pid"], "cpu_s": use["cpu_s"]} for name, use in usages.items() if use},
            backups=[path.name for path in self._backups.files()],
            backups_mb=sampling.disk_mb(self._backups.folder),
            load=round(os.getloadavg()[0], 1),
            **self._timings.drain(),
        )

    def _scrape(self) -> None:
        members = {}
        for member in self._cluster.running():
            with suppress(OSError, http.client.HTTPException):  # it is being killed or restarted
                members[member.name] = sampling.member_metrics(member, self._tls)
        calls = sampling.apiserver_calls(self._api.text("GET", "/metrics").decode())
        self._recorder.add("scrape", members=members, **calls)

    def _supervise(self) -> None:
        """Record and restart every process that has exited by itself."""
        for member in self._cluster.members:
            if member is not self._killed and not member.running:
                tail = member.log()[-500:].decode(errors="replace")
                self._recorder.violation("member exit", f"{member.name}: exit code {member.wait_exit()}: {tail}")
                member.start()
        for component in self._components:
            if component.pid is None:
                self._recorder.violation("component exit", component.name)
                component.restart_if_exited()

    def _supervise_until(self, at_s: float) -> None:
        while (remaining_s := at_s - self._recorder.elapsed_s()) > 0:
            self._supervise()
            time.sleep(min(SUPERVISE_S, remaining_s))

    def _move_leader(self, member: ServerProcess) -> None:
        def leads() -> bool:
            with suppress(WaitTimeout):
                self._cluster.move_leader_to(member)
                return True
            return False

        eventually(leads, f"{member.name} leads", REQUEST_TIMEOUT_S, poll_s=1.0)

    def _kill(self, kill: Kill) -> None:
        victim = self._victims[kill.victim]
        self._supervise_until(kill.prepare_s)
        self._move_leader(victim if kill.as_leader else self._survivor)
        self._supervise_until(kill.kill_s)
        was_leader = self._cluster.wait_leader() is victim
        self._supervise()
        self._killed = victim
        victim.kill()
        self._recorder.announce("kill", member=victim.name, leader=was_leader)
        self._supervise_until(kill.restart_s)
        self._killed = None
        victim.start(wait=False)
        victim.wait_ready()
        eventually(lambda: victim.client.range(b"/soak"), f"{victim.name} has caught up", REQUEST_TIMEOUT_S, 0.1)
        self._recorder.announce("restart", member=victim.name, seconds=round(time.monotonic() - victim.started_s, 1))
        self._move_leader(self._survivor)

    def _revision(self) -> int:
        return eventually(lambda: self._survivor.client.range(b"/soak").header.revision, "a read", REQUEST_TIMEOUT_S)

    def _check_end_state(self, writers: list[probes.SlotProbe], watch: probes.WatchProbe) -> None:
        with self._check("lost write"):
            for writer in writers:
                writer.verify_all()
        with self._check("watch"):
            revision = self._revision()
            eventually(lambda: watch.order.revision >= revision, "the watch is complete", REQUEST_TIMEOUT_S)
            self._recorder.announce("watch", events=watch.order.events, streams=watch.streams)
        with self._check("hash"):
            hashes = eventually(self._hashes, "HashKV at one compact revision", REQUEST_TIMEOUT_S, poll_s=1.0)
            self._recorder.announce("hashes", hashes=hashes)
        with self._check("population"):
            self._wait_settled()
            ready = {kind: population.count_ready(self._api, kind) for kind in ("nodes", "pods")}
            pods = self._survivor.client.prefix(b"/registry/pods/", limit=500).kvs
            self._recorder.announce("population", **ready, pod_bytes=sum(len(kv.value) for kv in pods) // len(pods))

    def _hashes(self) -> list[int]:
        """Return each member's hash at one revision, or nothing if a compaction came in between."""
        request = rpc.HashKVRequest(revision=self._revision())
        responses = [member.client.call(request, REQUEST_TIMEOUT_S) for member in self._cluster.members]
        comparable = len({response.compact_revision for response in responses}) == 1
        return [response.hash for response in responses] if comparable else []

    def verify_backups(self) -> None:
        """Verify the backups. The members must have stopped, so that retention deletes none meanwhile."""
        try:
            self._backups.verify()
        except AssertionError as error:
            self._recorder.violation("backups", str(error))
        else:
            self._recorder.announce("backups verified", files=len(self._backups.files()))


def run_side(name: str, plan: Plan, programs: Programs, etcd: Etcd, samples: Path, ready: Barrier) -> None:
    """Run one side, as the main function of its own process, with its files next to ``samples``.

    The measurement starts when the other side is ready too, or has failed.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the child processes are stopped
    os.environ.update(KIT_PORTS=PORTS[name], KIT_STARTS="whole")
    recorder = Recorder(samples, name)
    versions = {"version": PRODUCT_VERSION if name == OURS else etcd.version, "kubernetes": programs.version}
    recorder.announce("plan", plan=asdict(plan), **versions, cores=os.cpu_count(), date=time.strftime(DATE_FORMAT))
    try:
        side = Side(plan, programs, None if name == OURS else etcd, recorder, samples.parent / name)
        with side.running():
            side.set_up()
            with suppress(threading.BrokenBarrierError):
                ready.wait(SETTLE_TIMEOUT_S)
            side.measure()
        side.verify_backups()
        recorder.announce("end")
    except Exception as error:
        recorder.violation("harness", f"{type(error).__name__}: {error}"[:1000])
        raise
    finally:
        ready.abort()
