"""``python -m tests.interop.kubernetes.latency``: the latency of a real kube-apiserver's datastore calls, beside etcd.

Each datastore has an API server without a watch cache, so that every list reaches the datastore. Both stay
up and take turns. The latencies are the API server's own metric ``etcd_request_duration_seconds``.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness.pki import Authority
from harness.products import Dqlite, Product
from harness.toolchains import NotBuilt
from tests.interop.kubernetes.api_client import MERGE, ApiClient
from tests.interop.kubernetes.apiserver_stats import DatastoreCallStats, Latency
from tests.interop.kubernetes.datastore import Datastore, newest_etcd
from tests.interop.kubernetes.local_control_plane import ControlPlane
from tests.interop.kubernetes.programs import Programs, programs
from tests.interop.kubernetes.workload import DEFAULT, config_map, run_parallel

PATH = f"{DEFAULT}/configmaps"
PAGE = 500  # as kubectl and the controllers request
VALUE = "v" * 3000
LISTS = 20
Step = Callable[[ApiClient, int, int], None]  # receives the numbers of objects and of clients


def create(api: ApiClient, objects: int, clients: int) -> None:
    run_parallel(lambda number: api.create(PATH, config_map(f"object-{number}", VALUE)), objects, clients)


def update(api: ApiClient, objects: int, clients: int) -> None:
    change = {"data": {"changed": "yes"}}
    run_parallel(lambda number: api.call("PATCH", f"{PATH}/object-{number}", change, MERGE), objects, clients)


def list_once(api: ApiClient, objects: int, _clients: int) -> None:
    seen, more = 0, ""
    while True:
        page = api.get(f"{PATH}?limit={PAGE}{more}")
        seen += len(page["items"])
        if not page["metadata"].get("continue"):
            break
        more = f"&continue={page['metadata']['continue']}"
    assert seen == objects, seen


def list_again(api: ApiClient, objects: int, clients: int) -> None:
    for _ in range(LISTS):
        list_once(api, objects, clients)


def delete(api: ApiClient, objects: int, clients: int) -> None:
    run_parallel(lambda number: api.call("DELETE", f"{PATH}/object-{number}"), objects, clients)


# The row's title, the operation in the API server's metric, and the requests.
STEPS: tuple[tuple[str, str, Step], ...] = (
    ("Create", "create", create),
    ("Update", "update", update),
    (f"Page of {PAGE}, first list after the writes", "list", list_once),
    (f"Page of {PAGE}, repeated lists", "list", list_again),
    ("Delete", "delete", delete),
)


@contextmanager
def api_server(product: Product, found: Programs, folder: Path) -> Iterator[ControlPlane]:
    """Start three members of ``product``, and an API server without controllers."""
    store = Datastore(product, product, Authority(folder / "certificates"), folder)
    flags = [*store.apiserver_flags(), "--watch-cache=false"]
    with store.cluster, ControlPlane(found, flags, folder / "plane") as plane:
        store.cluster.start()
        plane.start_api_server(0)
        plane.wait_until(lambda: plane.apis[0].get(DEFAULT), "the default namespace")
        yield plane


def measure_round(plane: ControlPlane, objects: int, clients: int) -> list[Latency]:
    """Run all steps, and return the latency of each step's operation."""
    latencies = []
    for _, operation, step in STEPS:
        plane.calls = DatastoreCallStats()
        with plane.measuring_calls():
            step(plane.apis[0], objects, clients)
        measured = plane.calls.latencies()
        # Kubernetes 1.37 streams its lists, and counts them as another operation.
        latencies.append(measured.get(f"{operation}Stream") or measured[operation])
    return latencies


def format_table(ours: list[list[Latency]], etcd: list[list[Latency]]) -> list[str]:
    """Return the medians of the rounds' mean latencies, and the median of each round's ratio."""
    lines = ["| Datastore call | Calls | dqlite_py, ms | etcd, ms | Ratio |", "|---|---:|---:|---:|---:|"]
    for at, (title, _, _) in enumerate(STEPS):
        own, peer = ([latencies[at].mean_ms for latencies in side] for side in (ours, etcd))
        ratio = statistics.median(one / other for one, other in zip(own, peer, strict=True))
        calls = sum(latencies[at].calls for latencies in ours)
        means = " | ".join(f"{statistics.median(side):.1f}" for side in (own, peer))
        lines.append(f"| {title} | {calls:,} | {means} | {ratio:.2f} |")
    return lines


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.interop.kubernetes.latency", description=__doc__)
    parser.add_argument("--rounds", type=int, default=6, help="turns of each datastore")
    parser.add_argument("--objects", type=int, default=1000, help="ConfigMaps of 3 kB in each round")
    parser.add_argument("--clients", type=int, default=4, help="concurrent writers")
    given = parser.parse_args()
    try:
        found, etcd = programs(0, print), newest_etcd(build=True)
    except NotBuilt as missing:
        print(missing, file=sys.stderr)
        return 2
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dqlite-latency-")))
        planes = [stack.enter_context(api_server(one, found, folder / one.name)) for one in (Dqlite(), etcd)]
        rounds: list[list[list[Latency]]] = [[], []]
        for number in range(given.rounds):
            for side in (1, 0) if number % 2 else (0, 1):
                rounds[side].append(measure_round(planes[side], given.objects, given.clients))
    print("\n".join([*format_table(*rounds), "", f"Kubernetes {found.version}, etcd {etcd.version}"]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
