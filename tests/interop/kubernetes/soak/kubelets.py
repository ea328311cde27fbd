"""The kubelets of many simulated nodes in one process, with the write pattern of real ones.

``python -m tests.interop.kubernetes.soak.kubelets PORT CA_FILE TOKEN_FILE NODES`` renews each node's lease
every ten seconds and reports its status every five minutes. It starts and stops pods with two status
updates and the usual events. It keeps no state that it cannot read from the API server, so it can be
restarted.

Two measures halve the CPU time that the whole machine spends on a renewal. Nodes renew in groups,
which both datastores commit in batches. A lease has an annotation in place of its managed fields, so
it has the usual size, but the API server does not track its fields.
"""

from __future__ import annotations

import http.client
import itertools
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.interop.kubernetes.api_client import MERGE, ApiClient, ApiError
from tests.interop.kubernetes.kubelet import LEASES, ON_NODES, RETRY_S, WATCH_S, is_ready, now
from tests.interop.kubernetes.soak import objects
from tests.interop.kubernetes.soak.objects import Object
from tests.interop.kubernetes.soak.plan import LEASE_RENEWAL_S

GROUP_SIZE = 25
LEASE_PADDING = {"padding": "x" * 300}
POD_THREADS = 10
LEASE_DURATION_S = 40
RENEWALS_PER_STATUS = 30
MAX_ATTEMPTS = 60


def log(error: object) -> None:
    print(time.strftime("%H:%M:%S"), error, file=sys.stderr, flush=True)


class NodeHeartbeat:
    """The lease and the status reports of one node."""

    def __init__(self, api: ApiClient, number: int) -> None:
        self._api = api
        self.number = number
        self._name = objects.node_name(number)
        self._lease: Object | None = None
        self._renewed_s = time.monotonic()

    def beat(self, cycle: int) -> None:
        """Renew the lease. Report the status if that is due, or if the lease may have expired."""
        lease, self._lease = self._lease or self._fetch_lease(), None  # after an error, fetch it again
        lease["spec"]["renewTime"] = now()
        if "managedFields" in lease["metadata"]:
            lease["metadata"].update(managedFields=[{}], annotations=LEASE_PADDING)
        self._lease = self._api.call("PUT", f"{LEASES}/{self._name}", lease)
        expired = time.monotonic() - self._renewed_s > LEASE_DURATION_S
        if expired or (cycle + self.number) % RENEWALS_PER_STATUS == 0:
            patch = {"status": {"conditions": objects.node_conditions()}}
            self._api.text("PATCH", f"/api/v1/nodes/{self._name}/status", patch, MERGE)
        self._renewed_s = time.monotonic()

    def _fetch_lease(self) -> Object:
        try:
            return self._api.get(f"{LEASES}/{self._name}")
        except ApiError as error:
            if error.status != http.HTTPStatus.NOT_FOUND:
                raise
        spec = {"holderIdentity": self._name, "leaseDurationSeconds": LEASE_DURATION_S}
        return self._api.create(LEASES, {"metadata": {"name": self._name}, "spec": spec})


def beat_forever(nodes: list[NodeHeartbeat], total: int, began_s: float) -> None:
    """Send each node's heartbeat in its group's slot of every cycle. Skip those that are a cycle late."""
    for cycle in itertools.count():
        for node in nodes:
            first_of_group = node.number - node.number % GROUP_SIZE
            wait_s = began_s + (cycle + first_of_group / total) * LEASE_RENEWAL_S - time.monotonic()
            if wait_s > -LEASE_RENEWAL_S:
                time.sleep(max(0.0, wait_s))
                try:
                    node.beat(cycle)
                except ApiError as error:
                    log(error)


def advance_pod(api: ApiClient, pod: Object) -> None:
    """Take a pod one step further. The watch event for that step triggers the next one."""
    path, metadata = objects.pod_path(pod), pod["metadata"]
    reasons: tuple[str, ...] = ()
    if "deletionTimestamp" not in metadata:
        created = "containerStatuses" in pod["status"]
        patch = objects.pod_status(pod, running=created)
        reasons = ("Pulled", "Created", "Started") if created else ()
    elif pod["status"]["phase"] == "Running":
        patch, reasons = {"status": {"phase": "Succeeded"}}, ("Killing",)
    else:
        api.text("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}})
        return
    api.text("PATCH", f"{path}/status", patch, MERGE)
    for reason in reasons:
        api.text("POST", f"/api/v1/namespaces/{metadata['namespace']}/events", objects.pod_event(pod, reason))


def advance_with_retries(api: ApiClient, pod: Object) -> None:
    for _ in range(MAX_ATTEMPTS):
        try:
            advance_pod(api, pod)
        except ApiError as error:
            if error.status == http.HTTPStatus.NOT_FOUND:
                return
            log(error)
            time.sleep(RETRY_S)
        else:
            return


def needs_work(event: Object) -> bool:
    pod = event["object"]
    if event["type"] == "MODIFIED" and pod["metadata"].get("deletionGracePeriodSeconds") == 0:
        return False  # the first half of our own final deletion
    return event["type"] != "DELETED" and ("deletionTimestamp" in pod["metadata"] or not is_ready(pod))


def follow_pods(api: ApiClient, pool: ThreadPoolExecutor) -> None:
    """Watch the scheduled pods forever. A watch resumes where the previous one ended, if it can."""
    version = 0
    while True:
        try:
            with api.watch(ON_NODES + (f"&resourceVersion={version}" if version else ""), WATCH_S) as events:
                for event in events:
                    if event["type"] == "ERROR":
                        raise ApiError(event["object"]["code"], event["object"]["message"])
                    # The initial events are not ordered by version, so the watch cannot resume from them.
                    if version or event["type"] != "ADDED":
                        version = int(event["object"]["metadata"]["resourceVersion"])
                    if needs_work(event):
                        pool.submit(advance_with_retries, api, event["object"])
        except (ApiError, OSError, ValueError, http.client.HTTPException) as error:
            log(error)
            version = 0
            time.sleep(RETRY_S)


def main() -> None:
    port, authority, token, count = sys.argv[1:]
    api = ApiClient(int(port), Path(authority), Path(token).read_text().split(",")[0])
    nodes = [NodeHeartbeat(api, number) for number in range(int(count))]
    began_s = time.monotonic()
    for first in range(min(GROUP_SIZE, len(nodes))):
        arguments = (nodes[first::GROUP_SIZE], len(nodes), began_s)
        threading.Thread(target=beat_forever, args=arguments, daemon=True).start()
    with ThreadPoolExecutor(POD_THREADS) as pool:
        follow_pods(api, pool)


if __name__ == "__main__":
    main()
