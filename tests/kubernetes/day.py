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

from tests.kit.processes import eventually
from tests.kubernetes.asking import APPLY, JSON, MERGE, Api, Refused
from tests.kubernetes.datastore import Datastore
from tests.kubernetes.plane import EVENT_TTL_S, Plane

THREADS = 8
TIMEOUT_S = 600.0
A_FEW = 60  # writes while a member is down
SECRET_BYTES = 675_000  # 900 kB in base 64
DEFAULT = "/api/v1/namespaces/default"
WIDGETS = "/apis/example.com/v1/namespaces/default/widgets"
Say = Callable[[str], None]


@dataclass(frozen=True)
class Size:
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

    def told(self, title: str) -> str:
        """Return a step's title with the numbers of this size filled in."""
        return title.format(**{name: f"{count:,}" for name, count in vars(self).items()})


SHORT = Size(5, 40, 20, 20, 50, 100, 3, 300, 10, 30, page=50)


@dataclass
class Row:
    """The duration and errors of one step. ``slowest_s`` is the latency of its slowest call."""

    seconds: float = 0.0
    slowest_s: float = 0.0
    errors: list[str] = field(default_factory=list)


class Day:
    """One run of the workload, with one control plane on one datastore."""

    def __init__(self, plane: Plane, store: Datastore, size: Size, say: Say) -> None:
        self.plane = plane
        self.store = store
        self.size = size
        self.rows: dict[str, Row] = {}
        self.row = Row()
        self._say = say

    @property
    def api(self) -> Api:
        return self.plane.apis[0]

    def live(self, steps: Mapping[str, Callable[[Day], None]]) -> None:
        """Run the steps in order, timing each. A step's exception ends the run."""
        for title, step in steps.items():
            self.row = self.rows[title] = Row()
            began_s = time.monotonic()
            try:
                step(self)
            finally:
                self.row.seconds = time.monotonic() - began_s
            errors = f", {len(self.row.errors)} errors" if self.row.errors else ""
            self._say(
                f"{self.store.name}: {self.size.told(title)}: {self.row.seconds:.1f} s{errors}"
            )

    def call(self, method: str, path: str, body: Any = None, kind: str = JSON, api: int = 0) -> Any:
        """Make an API call and record its latency; record an error and return None if it fails."""
        began_s = time.monotonic()
        try:
            return self.plane.apis[api].call(method, path, body, kind)
        except Refused as error:
            self.row.errors.append(str(error))
            return None
        finally:
            self.row.slowest_s = max(self.row.slowest_s, time.monotonic() - began_s)

    def refused(self, status: int, method: str, path: str, body: Any, kind: str) -> None:
        """Assert that the API server rejects a request with ``status``."""
        try:
            self.api.call(method, path, body, kind)
        except Refused as error:
            assert error.status == status, error
        else:
            raise AssertionError(f"{method} {path} was not refused")

    def count(self, path: str) -> int:
        return len(self.api.get(path)["items"])


def spread(work: Callable[[int], object], count: int, threads: int = THREADS) -> None:
    """Call ``work`` with each number below ``count``, in several threads."""
    with ThreadPoolExecutor(threads) as pool:
        for _ in pool.map(work, range(count)):
            pass


def config_map(name: str, data: str = "value") -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name},
        "data": {"k": data},
    }


class Writers:
    """Background writers, which check at the end that every acknowledged write is stored."""

    def __init__(self, day: Day, name: str, apis: Iterable[int] = (0,)) -> None:
        self._day = day
        self._name = name
        self._ended = threading.Event()
        self._told: list[str] = []
        turns = [api for api in apis for _ in range(2)]
        self._threads = [
            threading.Thread(target=self._write, args=(number, api))
            for number, api in enumerate(turns)
        ]

    def __enter__(self) -> Writers:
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
            lost = {*self._told} - {item["metadata"]["name"] for item in there}
            assert not lost, f"acknowledged, and not there: {sorted(lost)[:5]}"

    def wait_for_more(self) -> None:
        """Wait until some more writes have been acknowledged."""
        wanted = len(self._told) + A_FEW
        eventually(lambda: len(self._told) >= wanted, "writes go on", TIMEOUT_S)

    def _write(self, number: int, api: int) -> None:
        count = 0
        while not self._ended.is_set():
            count += 1
            name = f"{self._name}-{number}-{count}"
            if self._day.call("POST", f"{DEFAULT}/configmaps", config_map(name), api=api):
                self._told.append(name)


# --- the steps ------------------------------------------------------------------------------
def starts(day: Day) -> None:
    day.plane.start()


def upgraded(day: Day) -> None:
    with Writers(day, "upgrade") as writers:
        for member in day.store.cluster.members:
            day.store.upgrade(member)
            writers.wait_for_more()


def nodes(day: Day) -> None:
    ready = {"type": "Ready", "status": "True", "reason": "KubeletReady"}
    room = {"cpu": "1000", "memory": "1000Gi", "pods": "100000"}
    status = {"capacity": room, "allocatable": room, "conditions": [ready]}

    def add(number: int) -> None:
        day.call("POST", "/api/v1/nodes", {"metadata": {"name": f"node{number}"}, "status": status})

    def all_ready() -> bool:
        items = day.api.get("/api/v1/nodes")["items"]
        return sum("taints" not in item["spec"] for item in items) == day.size.nodes

    spread(add, day.size.nodes)
    day.plane.until(all_ready, "nodes are ready", TIMEOUT_S)


def pods(day: Day) -> None:
    labels = {"app": "web"}
    template = {
        "metadata": {"labels": labels},
        "spec": {"containers": [{"name": "web", "image": "web"}]},
    }
    spec = {"replicas": day.size.pods, "selector": {"matchLabels": labels}, "template": template}
    path = "/apis/apps/v1/namespaces/default/deployments"
    day.call("POST", path, {"metadata": {"name": "web"}, "spec": spec})

    def all_run() -> bool:
        status = day.api.get(f"{path}/web")["status"]
        return bool(status.get("readyReplicas") == day.size.pods)

    day.plane.until(all_run, "pods run", TIMEOUT_S)


def custom(day: Day) -> None:
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    names = {"plural": "widgets", "singular": "widget", "kind": "Widget"}
    spec = {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]}
    path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    day.call("POST", path, {"metadata": {"name": "widgets.example.com"}, "spec": spec})
    day.plane.until(lambda: day.api.get(WIDGETS), "widgets are served")

    def live(number: int) -> None:
        name = f"w{number}"
        head = {"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}}
        day.call("POST", WIDGETS, {**head, "spec": {"size": 1}})
        day.call("PATCH", f"{WIDGETS}/{name}", {"spec": {"size": 2}}, MERGE)
        if number % 2:
            day.call("DELETE", f"{WIDGETS}/{name}")

    spread(live, day.size.custom)
    sizes = [item["spec"]["size"] for item in day.api.get(WIDGETS)["items"]]
    assert sizes == [2] * (day.size.custom - day.size.custom // 2), sizes


def applied(day: Day) -> None:
    def live(number: int) -> None:
        path = f"{DEFAULT}/configmaps/applied-{number}"
        for manager, data in (("one", {"a": "1"}), ("two", {"b": "2"}), ("one", {"a": "3"})):
            body = {**config_map(f"applied-{number}"), "data": data}
            found = day.call("PATCH", f"{path}?fieldManager={manager}", body, APPLY)
        assert found is None or found["data"] == {"a": "3", "b": "2"}, found
        taken = {**config_map(f"applied-{number}"), "data": {"a": "4"}}
        day.refused(409, "PATCH", f"{path}?fieldManager=two", taken, APPLY)

    spread(live, day.size.applied)


def leases(day: Day) -> None:
    path = "/apis/coordination.k8s.io/v1/namespaces/default/leases"

    def hold(number: int) -> None:
        head = {"metadata": {"name": f"lease-{number}"}}
        held = day.call("POST", path, {**head, "spec": {"holderIdentity": "0"}})
        for turn in range(day.size.renewals // THREADS):
            former = held
            renewed = {**held, "spec": {"holderIdentity": str(turn)}}
            held = day.call("PUT", f"{path}/lease-{number}", renewed) or held
        day.refused(409, "PUT", f"{path}/lease-{number}", former, JSON)

    spread(hold, THREADS)


def events(day: Day) -> None:
    def tell(number: int) -> None:
        about = {"kind": "Pod", "namespace": "default", "name": f"pod-{number}"}
        body = {"metadata": {"name": f"event-{number}"}, "involvedObject": about, "reason": "Told"}
        day.call("POST", f"{DEFAULT}/events", body)

    spread(tell, day.size.events)
    assert day.count(f"{DEFAULT}/events?fieldSelector=reason%3DTold") > 0


def large_secrets(day: Day) -> None:
    def keep(number: int) -> None:
        content = base64.b64encode(random.Random(number).randbytes(SECRET_BYTES)).decode()
        name = f"large-{number}"
        body = {"metadata": {"name": name}, "data": {"k": content}}
        day.call("POST", f"{DEFAULT}/secrets", body)
        found = day.call("GET", f"{DEFAULT}/secrets/{name}")
        assert found is None or found["data"]["k"] == content

    spread(keep, day.size.secrets, threads=4)
    assert_encrypted(day, b"first")


def assert_encrypted(day: Day, key: bytes) -> None:
    """Assert that the datastore has every secret encrypted with this key."""
    client = day.store.cluster.wait_leader().client
    for number in range(day.size.secrets):
        stored = client.get(b"/registry/secrets/default/large-%d" % number)
        assert stored is not None
        assert stored.startswith(b"k8s:enc:aescbc:v1:%s:" % key), stored[:40]


def many(day: Day) -> None:
    day.call("POST", "/api/v1/namespaces", {"metadata": {"name": "full"}})
    path = "/api/v1/namespaces/full/configmaps"
    day.plane.until(lambda: day.api.get(f"{path}/kube-root-ca.crt"), "the namespace is ready")

    def add(number: int) -> None:
        day.call("POST", path, config_map(f"object-{number:05}", "v" * 1000))

    spread(add, day.size.objects)


def pages(day: Day) -> None:
    """List in pages during writes, and assert that all pages have the same revision."""
    path = "/api/v1/namespaces/full/configmaps?labelSelector=%21late"

    def change(name: str) -> None:
        late = config_map(name)
        late["metadata"]["labels"] = {"late": "yes"}
        day.call("POST", "/api/v1/namespaces/full/configmaps", late)

    for turn in range(3):
        names, revisions, more = [], set(), ""
        while True:
            page = day.call("GET", f"{path}&limit={day.size.page}{more}")
            names += [item["metadata"]["name"] for item in page["items"]]
            revisions.add(page["metadata"]["resourceVersion"])
            change(f"late-{turn}-{len(names)}")
            if not page["metadata"].get("continue"):
                break
            more = f"&continue={page['metadata']['continue']}"
        assert len(names) == len({*names}) == day.size.objects + 1, len(names)
        assert len(revisions) == 1, revisions


def watches(day: Day) -> None:
    path = f"{DEFAULT}/configmaps"
    start = day.api.get(f"{path}?limit=1")["metadata"]["resourceVersion"]
    wanted = 2 * day.size.changes
    seen: list[list[tuple[str, str]]] = [[] for _ in range(day.size.watchers)]

    def look(number: int) -> None:
        with day.api.watch(f"{path}?resourceVersion={start}", TIMEOUT_S) as told:
            for event in told:
                if event["object"]["metadata"].get("name", "").startswith("watched-"):
                    version = event["object"]["metadata"]["resourceVersion"]
                    seen[number].append((event["type"], version))
                if len(seen[number]) == wanted:
                    return

    def change(number: int) -> None:
        day.call("POST", path, config_map(f"watched-{number}"))
        day.call("DELETE", f"{path}/watched-{number}")

    with ThreadPoolExecutor(day.size.watchers) as pool:
        looking = [pool.submit(look, number) for number in range(day.size.watchers)]
        spread(change, day.size.changes)
        for one in looking:
            one.result(TIMEOUT_S)
    assert len(seen[0]) == wanted
    assert all(one == seen[0] for one in seen), "watchers saw different things"
    versions = [int(version) for _, version in seen[0]]
    assert versions == sorted(versions)


def doubled(day: Day) -> None:
    """Start a second API server, and assert that each reads the other's writes immediately."""
    day.plane.serve(1)

    def cross(number: int) -> None:
        path = f"{DEFAULT}/configmaps"
        here, there = number % 2, 1 - number % 2
        name = f"crossed-{number}"
        day.call("POST", path, config_map(name), api=here)
        found = day.call("GET", f"{path}/{name}", api=there)
        if found:
            day.call("PUT", f"{path}/{name}", {**found, "data": {"k": "changed"}}, api=there)
            found = day.call("GET", f"{path}/{name}", api=here)
            assert found is None or found["data"] == {"k": "changed"}, found

    spread(cross, day.size.changes)


def restarted(day: Day) -> None:
    """Restart both API servers with a new encryption key, and rewrite the secrets."""
    day.plane.encrypt_with("second", "first")
    for number in (0, 1):
        with Writers(day, f"restart-{number}", apis=(1 - number,)) as writers:
            day.plane.end(number)
            day.plane.serve(number)
            writers.wait_for_more()
    for number in range(day.size.secrets):
        path = f"{DEFAULT}/secrets/large-{number}"
        day.call("PUT", path, day.call("GET", path))
    assert_encrypted(day, b"second")


def killed(day: Day) -> None:
    with Writers(day, "kill", apis=(0, 1)) as writers:
        victim = day.store.kill_leader()
        writers.wait_for_more()
        victim.start()
        writers.wait_for_more()


def replaced(day: Day) -> None:
    with Writers(day, "replace", apis=(0, 1)) as writers:
        day.store.replace(day.store.cluster.members[2])
        writers.wait_for_more()


def emptied(day: Day) -> None:
    day.call("DELETE", "/api/v1/namespaces/full")

    def gone() -> bool:
        items = day.api.get("/api/v1/namespaces")["items"]
        return all(item["metadata"]["name"] != "full" for item in items)

    day.plane.until(gone, "the namespace is gone", TIMEOUT_S)


def expired(day: Day) -> None:
    path = f"{DEFAULT}/events?fieldSelector=reason%3DTold"
    day.plane.until(lambda: day.count(path) == 0, "events are gone", 2 * EVENT_TTL_S + TIMEOUT_S)


STEPS: dict[str, Callable[[Day], None]] = {
    "the control plane starts": starts,
    "{nodes} nodes": nodes,
    "the datastore's members upgraded, one by one": upgraded,
    "{pods} pods": pods,
    "{custom} custom resources": custom,
    "{applied} objects applied by two managers": applied,
    "{renewals} leases renewed": leases,
    "{events} events": events,
    "{secrets} secrets of 900 kB, encrypted": large_secrets,
    "a namespace of {objects} objects": many,
    "read three times in pages of {page}": pages,
    "{changes} objects come and go before {watchers} watches": watches,
    "a second API server": doubled,
    "both restarted, with another key for secrets": restarted,
    "the datastore's leader killed": killed,
    "a member replaced": replaced,
    "the namespace deleted": emptied,
    "all events expired": expired,
}
