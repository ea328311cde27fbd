"""The Kubernetes workload: the steps of an operator's day, each checked and timed."""

from __future__ import annotations

import base64
import random
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from harness.processes import eventually
from tests.interop.kubernetes.api_client import APPLY, JSON, MERGE, ApiClient, ApiError
from tests.interop.kubernetes.datastore import Datastore
from tests.interop.kubernetes.local_control_plane import EVENT_TTL_S, ControlPlane

THREADS = 8
TIMEOUT_S = 600.0
A_FEW = 60  # writes while a member is down
SECRET_BYTES = 675_000  # 900 kB in base 64
DEFAULT = "/api/v1/namespaces/default"
WIDGETS = "/apis/example.com/v1/namespaces/default/widgets"
Log = Callable[[str], None]


@dataclass(frozen=True)
class WorkloadSize:
    """The number of objects of each kind in the workload."""

    nodes: int = 50
    pods: int = 500
    custom: int = 200
    applied: int = 200
    renewals: int = 500
    events: int = 1000
    secrets: int = 10
    objects: int = 5000
    watchers: int = 50
    changes: int = 200
    page: int = 500

    def format_title(self, title: str) -> str:
        """Return a step's title with the numbers of this size filled in."""
        return title.format(**{name: f"{count:,}" for name, count in vars(self).items()})


SHORT = WorkloadSize(5, 40, 20, 20, 50, 100, 3, 300, 10, 30, page=50)


@dataclass
class StepResult:
    """The duration and errors of one step. ``slowest_s`` is the latency of its slowest call."""

    seconds: float = 0.0
    slowest_s: float = 0.0
    errors: list[str] = field(default_factory=list)


class WorkloadRun:
    """One run of the workload, with one control plane on one datastore."""

    def __init__(self, plane: ControlPlane, store: Datastore, size: WorkloadSize, say: Log) -> None:
        self.plane = plane
        self.store = store
        self.size = size
        self.rows: dict[str, StepResult] = {}
        self.row = StepResult()
        self._say = say

    @property
    def api(self) -> ApiClient:
        return self.plane.apis[0]

    def run_steps(self, steps: Mapping[str, Callable[[WorkloadRun], None]]) -> None:
        """Run the steps in order, timing each. A step's exception ends the run."""
        for title, step in steps.items():
            self.row = self.rows[title] = StepResult()
            began_s = time.monotonic()
            try:
                step(self)
            finally:
                self.row.seconds = time.monotonic() - began_s
            errors = f", {len(self.row.errors)} errors" if self.row.errors else ""
            self._say(f"{self.store.name}: {self.size.format_title(title)}: {self.row.seconds:.1f} s{errors}")

    def call(self, method: str, path: str, body: Any = None, kind: str = JSON, api: int = 0) -> Any:
        """Make an API call and record its latency; record an error and return None if it fails."""
        began_s = time.monotonic()
        try:
            return self.plane.apis[api].call(method, path, body, kind)
        except ApiError as error:
            self.row.errors.append(str(error))
            return None
        finally:
            self.row.slowest_s = max(self.row.slowest_s, time.monotonic() - began_s)

    def assert_rejected(self, status: int, method: str, path: str, body: Any, kind: str) -> None:
        """Assert that the API server rejects a request with ``status``."""
        try:
            self.api.call(method, path, body, kind)
        except ApiError as error:
            assert error.status == status, error
        else:
            raise AssertionError(f"{method} {path} was not refused")

    def count(self, path: str) -> int:
        return len(self.api.get(path)["items"])


def run_parallel(work: Callable[[int], object], count: int, threads: int = THREADS) -> None:
    """Call ``work`` with each number below ``count``, in several threads."""
    with ThreadPoolExecutor(threads) as pool:
        for _ in pool.map(work, range(count)):
            pass


def config_map(name: str, data: str = "value") -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": data}}


class BackgroundWriters:
    """Background writers, which check at the end that every acknowledged write is stored."""

    def __init__(self, run: WorkloadRun, name: str, apis: Iterable[int] = (0,)) -> None:
        self._day = run
        self._name = name
        self._ended = threading.Event()
        self._acknowledged: list[str] = []
        turns = [api for api in apis for _ in range(2)]
        self._threads = [threading.Thread(target=self._write, args=(number, api)) for number, api in enumerate(turns)]

    def __enter__(self) -> BackgroundWriters:
        for thread in self._threads:
            thread.start()
        self.wait_for_more()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join()
        if kind is None:
            there = self._day.api.get(f"{DEFAULT}/configmaps")["items"]
            lost = {*self._acknowledged} - {item["metadata"]["name"] for item in there}
            assert not lost, f"acknowledged, and not there: {sorted(lost)[:5]}"

    def wait_for_more(self) -> None:
        """Wait until some more writes have been acknowledged."""
        wanted = len(self._acknowledged) + A_FEW
        eventually(lambda: len(self._acknowledged) >= wanted, "writes go on", TIMEOUT_S)

    def _write(self, number: int, api: int) -> None:
        count = 0
        while not self._ended.is_set():
            count += 1
            name = f"{self._name}-{number}-{count}"
            if self._day.call("POST", f"{DEFAULT}/configmaps", config_map(name), api=api):
                self._acknowledged.append(name)


# --- the steps ------------------------------------------------------------------------------
def start_control_plane(run: WorkloadRun) -> None:
    run.plane.start()


def upgrade_datastore(run: WorkloadRun) -> None:
    with BackgroundWriters(run, "upgrade") as writers:
        for member in run.store.cluster.members:
            run.store.upgrade(member)
            writers.wait_for_more()


def create_nodes(run: WorkloadRun) -> None:
    ready = {"type": "Ready", "status": "True", "reason": "KubeletReady"}
    room = {"cpu": "1000", "memory": "1000Gi", "pods": "100000"}
    status = {"capacity": room, "allocatable": room, "conditions": [ready]}

    def add(number: int) -> None:
        run.call("POST", "/api/v1/nodes", {"metadata": {"name": f"node{number}"}, "status": status})

    def all_ready() -> bool:
        items = run.api.get("/api/v1/nodes")["items"]
        return sum("taints" not in item["spec"] for item in items) == run.size.nodes

    run_parallel(add, run.size.nodes)
    run.plane.wait_until(all_ready, "nodes are ready", TIMEOUT_S)


def create_pods(run: WorkloadRun) -> None:
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}}
    spec = {"replicas": run.size.pods, "selector": {"matchLabels": labels}, "template": template}
    path = "/apis/apps/v1/namespaces/default/deployments"
    run.call("POST", path, {"metadata": {"name": "web"}, "spec": spec})

    def all_run() -> bool:
        status = run.api.get(f"{path}/web")["status"]
        return bool(status.get("readyReplicas") == run.size.pods)

    run.plane.wait_until(all_run, "pods run", TIMEOUT_S)


def use_custom_resources(run: WorkloadRun) -> None:
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    names = {"plural": "widgets", "singular": "widget", "kind": "Widget"}
    spec = {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]}
    path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    run.call("POST", path, {"metadata": {"name": "widgets.example.com"}, "spec": spec})
    run.plane.wait_until(lambda: run.api.get(WIDGETS), "widgets are served")

    def live(number: int) -> None:
        name = f"w{number}"
        head = {"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}}
        run.call("POST", WIDGETS, {**head, "spec": {"size": 1}})
        run.call("PATCH", f"{WIDGETS}/{name}", {"spec": {"size": 2}}, MERGE)
        if number % 2:
            run.call("DELETE", f"{WIDGETS}/{name}")

    run_parallel(live, run.size.custom)
    sizes = [item["spec"]["size"] for item in run.api.get(WIDGETS)["items"]]
    assert sizes == [2] * (run.size.custom - run.size.custom // 2), sizes


def use_server_side_apply(run: WorkloadRun) -> None:
    def live(number: int) -> None:
        path = f"{DEFAULT}/configmaps/applied-{number}"
        for manager, data in (("one", {"a": "1"}), ("two", {"b": "2"}), ("one", {"a": "3"})):
            body = {**config_map(f"applied-{number}"), "data": data}
            found = run.call("PATCH", f"{path}?fieldManager={manager}", body, APPLY)
        assert found is None or found["data"] == {"a": "3", "b": "2"}, found
        taken = {**config_map(f"applied-{number}"), "data": {"a": "4"}}
        run.assert_rejected(409, "PATCH", f"{path}?fieldManager=two", taken, APPLY)

    run_parallel(live, run.size.applied)


def renew_leases(run: WorkloadRun) -> None:
    path = "/apis/coordination.k8s.io/v1/namespaces/default/leases"

    def hold(number: int) -> None:
        head = {"metadata": {"name": f"lease-{number}"}}
        held = run.call("POST", path, {**head, "spec": {"holderIdentity": "0"}})
        for turn in range(run.size.renewals // THREADS):
            former = held
            renewed = {**held, "spec": {"holderIdentity": str(turn)}}
            held = run.call("PUT", f"{path}/lease-{number}", renewed) or held
        run.assert_rejected(409, "PUT", f"{path}/lease-{number}", former, JSON)

    run_parallel(hold, THREADS)


def create_events(run: WorkloadRun) -> None:
    def create_event(number: int) -> None:
        about = {"kind": "Pod", "namespace": "default", "name": f"pod-{number}"}
        body = {"metadata": {"name": f"event-{number}"}, "involvedObject": about, "reason": "Told"}
        run.call("POST", f"{DEFAULT}/events", body)

    run_parallel(create_event, run.size.events)
    assert run.count(f"{DEFAULT}/events?fieldSelector=reason%3DTold") > 0


def large_secrets(run: WorkloadRun) -> None:
    def keep(number: int) -> None:
        content = base64.b64encode(random.Random(number).randbytes(SECRET_BYTES)).decode()
        name = f"large-{number}"
        body = {"metadata": {"name": name}, "data": {"k": content}}
        run.call("POST", f"{DEFAULT}/secrets", body)
        found = run.call("GET", f"{DEFAULT}/secrets/{name}")
        assert found is None or found["data"]["k"] == content

    run_parallel(keep, run.size.secrets, threads=4)
    assert_encrypted(run, b"first")


def assert_encrypted(run: WorkloadRun, key: bytes) -> None:
    """Assert that the datastore has every secret encrypted with this key."""
    client = run.store.cluster.wait_leader().client
    for number in range(run.size.secrets):
        stored = client.get(b"/registry/secrets/default/large-%d" % number)
        assert stored is not None
        assert stored.startswith(b"k8s:enc:aescbc:v1:%s:" % key), stored[:40]


def fill_namespace(run: WorkloadRun) -> None:
    run.call("POST", "/api/v1/namespaces", {"metadata": {"name": "full"}})
    path = "/api/v1/namespaces/full/configmaps"
    run.plane.wait_until(lambda: run.api.get(f"{path}/kube-root-ca.crt"), "the namespace is ready")

    def add(number: int) -> None:
        run.call("POST", path, config_map(f"object-{number:05}", "v" * 1000))

    run_parallel(add, run.size.objects)


def list_in_pages(run: WorkloadRun) -> None:
    """List in pages during writes, and assert that all pages have the same revision."""
    path = "/api/v1/namespaces/full/configmaps?labelSelector=%21late"

    def change(name: str) -> None:
        late = config_map(name)
        late["metadata"]["labels"] = {"late": "yes"}
        run.call("POST", "/api/v1/namespaces/full/configmaps", late)

    for turn in range(3):
        names, revisions, more = [], set(), ""
        while True:
            page = run.call("GET", f"{path}&limit={run.size.page}{more}")
            names += [item["metadata"]["name"] for item in page["items"]]
            revisions.add(page["metadata"]["resourceVersion"])
            change(f"late-{turn}-{len(names)}")
            if not page["metadata"].get("continue"):
                break
            more = f"&continue={page['metadata']['continue']}"
        assert len(names) == len({*names}) == run.size.objects + 1, len(names)
        assert len(revisions) == 1, revisions


def watch_changes(run: WorkloadRun) -> None:
    path = f"{DEFAULT}/configmaps"
    start = run.api.get(f"{path}?limit=1")["metadata"]["resourceVersion"]
    wanted = 2 * run.size.changes
    seen: list[list[tuple[str, str]]] = [[] for _ in range(run.size.watchers)]

    def look(number: int) -> None:
        with run.api.watch(f"{path}?resourceVersion={start}", TIMEOUT_S) as watch_events:
            for event in watch_events:
                if event["object"]["metadata"].get("name", "").startswith("watched-"):
                    version = event["object"]["metadata"]["resourceVersion"]
                    seen[number].append((event["type"], version))
                if len(seen[number]) == wanted:
                    return

    def change(number: int) -> None:
        run.call("POST", path, config_map(f"watched-{number}"))
        run.call("DELETE", f"{path}/watched-{number}")

    with ThreadPoolExecutor(run.size.watchers) as pool:
        looking = [pool.submit(look, number) for number in range(run.size.watchers)]
        run_parallel(change, run.size.changes)
        for one in looking:
            one.result(TIMEOUT_S)
    assert len(seen[0]) == wanted
    assert all(one == seen[0] for one in seen), "watchers saw different things"
    versions = [int(version) for _, version in seen[0]]
    assert versions == sorted(versions)


def add_api_server(run: WorkloadRun) -> None:
    """Start a second API server, and assert that each reads the other's writes immediately."""
    run.plane.start_api_server(1)

    def cross(number: int) -> None:
        path = f"{DEFAULT}/configmaps"
        here, there = number % 2, 1 - number % 2
        name = f"crossed-{number}"
        run.call("POST", path, config_map(name), api=here)
        found = run.call("GET", f"{path}/{name}", api=there)
        if found:
            run.call("PUT", f"{path}/{name}", {**found, "data": {"k": "changed"}}, api=there)
            found = run.call("GET", f"{path}/{name}", api=here)
            assert found is None or found["data"] == {"k": "changed"}, found

    run_parallel(cross, run.size.changes)


def restart_api_servers(run: WorkloadRun) -> None:
    """Restart both API servers with a new encryption key, and rewrite the secrets."""
    run.plane.encrypt_with("second", "first")
    for number in (0, 1):
        with BackgroundWriters(run, f"restart-{number}", apis=(1 - number,)) as writers:
            run.plane.stop_api_server(number)
            run.plane.start_api_server(number)
            writers.wait_for_more()
    for number in range(run.size.secrets):
        path = f"{DEFAULT}/secrets/large-{number}"
        run.call("PUT", path, run.call("GET", path))
    assert_encrypted(run, b"second")


def kill_leader(run: WorkloadRun) -> None:
    with BackgroundWriters(run, "kill", apis=(0, 1)) as writers:
        victim = run.store.kill_leader()
        writers.wait_for_more()
        victim.start()
        writers.wait_for_more()


def replace_member(run: WorkloadRun) -> None:
    with BackgroundWriters(run, "replace", apis=(0, 1)) as writers:
        run.store.replace(run.store.cluster.members[2])
        writers.wait_for_more()


def delete_namespace(run: WorkloadRun) -> None:
    run.call("DELETE", "/api/v1/namespaces/full")

    def gone() -> bool:
        items = run.api.get("/api/v1/namespaces")["items"]
        return all(item["metadata"]["name"] != "full" for item in items)

    run.plane.wait_until(gone, "the namespace is gone", TIMEOUT_S)


def wait_for_event_expiry(run: WorkloadRun) -> None:
    path = f"{DEFAULT}/events?fieldSelector=reason%3DTold"
    run.plane.wait_until(lambda: run.count(path) == 0, "events are gone", 2 * EVENT_TTL_S + TIMEOUT_S)


STEPS: dict[str, Callable[[WorkloadRun], None]] = {
    "Start the control plane": start_control_plane,
    "Create {nodes} nodes": create_nodes,
    "Restart the datastore members for a rolling upgrade": upgrade_datastore,
    "Create {pods} pods": create_pods,
    "Create {custom} custom resources": use_custom_resources,
    "Apply {applied} objects with two field managers": use_server_side_apply,
    "Renew {renewals} leases": renew_leases,
    "Create {events} events": create_events,
    "Create {secrets} encrypted secrets of 900 kB": large_secrets,
    "Fill a namespace with {objects} objects": fill_namespace,
    "List them three times in pages of {page}": list_in_pages,
    "Create and delete {changes} objects under {watchers} watches": watch_changes,
    "Start a second API server": add_api_server,
    "Restart both with a new encryption key": restart_api_servers,
    "Kill the datastore's leader": kill_leader,
    "Replace a member": replace_member,
    "Delete the namespace": delete_namespace,
    "Wait for the events to expire": wait_for_event_expiry,
}
# The latencies of datastore calls leave out these steps. The first two run on the released version.
# The others have background writers, which make more calls the longer a step takes, so a datastore
# that restarts slowly would dilute its mean with thousands of calls at a low concurrency.
