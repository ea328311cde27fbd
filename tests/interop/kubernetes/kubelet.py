"""A fake kubelet for all nodes, which runs no containers.

``python -m tests.interop.kubernetes.kubelet PORT CA_FILE TOKEN_FILE`` renews each node's lease, reports
pods as running as soon as they are scheduled, and completes their deletion.
"""

from __future__ import annotations

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from tests.interop.kubernetes.api_client import MERGE, ApiClient, ApiError

RENEW_S = 10.0  # as kubelets do
RETRY_S = 1.0
ATTEMPTS = 30
WATCH_S = 600.0
THREADS = 4
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
ON_NODES = "/api/v1/pods?fieldSelector=spec.nodeName!%3D"


def now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def renew(api: ApiClient, node: str) -> None:
    """Renew a node's lease, creating it if necessary."""
    spec = {"holderIdentity": node, "leaseDurationSeconds": 40, "renewTime": now()}
    try:
        api.call("PATCH", f"{LEASES}/{node}", {"spec": spec}, MERGE)
    except ApiError as error:
        if error.status != 404:
            raise
        api.create(LEASES, {"metadata": {"name": node}, "spec": spec})


def is_ready(one: dict[str, Any]) -> bool:
    """Return whether a node or pod has the condition Ready."""
    conditions = one["status"].get("conditions", ())
    return any(said["type"] == "Ready" and said["status"] == "True" for said in conditions)


def mark_ready(api: ApiClient, node: dict[str, Any]) -> None:
    """Mark a node as ready again if the controllers have marked it as not ready."""
    if not is_ready(node):
        ready = {"type": "Ready", "status": "True", "reason": "KubeletReady"}
        path = f"/api/v1/nodes/{node['metadata']['name']}/status"
        api.call("PATCH", path, {"status": {"conditions": [ready]}}, MERGE)


def renew_all(api: ApiClient) -> None:
    """Renew the leases of all nodes periodically, forever."""
    while True:
        began_s = time.monotonic()
        try:
            for node in api.get("/api/v1/nodes")["items"]:
                renew(api, node["metadata"]["name"])
                mark_ready(api, node)
        except ApiError as error:
            print(error, file=sys.stderr, flush=True)
        time.sleep(max(RETRY_S, began_s + RENEW_S - time.monotonic()))


def sync_pod(api: ApiClient, pod: dict[str, Any]) -> None:
    """Complete a pod's deletion, or report the pod as running."""
    head = pod["metadata"]
    path = f"/api/v1/namespaces/{head['namespace']}/pods/{head['name']}"
    for attempt in range(ATTEMPTS):  # a failed write causes no event that would repeat it
        try:
            _advance_pod(api, path, api.get(path) if attempt else pod)
            return
        except ApiError as error:
            if error.status in (404, 409):  # the pod is gone, or another one has its name
                return
            print(error, file=sys.stderr, flush=True)
        time.sleep(RETRY_S)


def _advance_pod(api: ApiClient, path: str, pod: dict[str, Any]) -> None:
    if "deletionTimestamp" in pod["metadata"]:
        api.call("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}})
    elif pod["spec"].get("nodeName") and not is_ready(pod):
        kinds = ("Initialized", "Ready", "ContainersReady", "PodScheduled")
        conditions = [{"type": kind, "status": "True"} for kind in kinds]
        status = {"phase": "Running", "conditions": conditions, "startTime": now()[:19] + "Z"}
        api.call("PATCH", f"{path}/status", {"status": status}, MERGE)


def main() -> None:
    port, authority, token = sys.argv[1:]
    api = ApiClient(int(port), Path(authority), Path(token).read_text().split(",")[0])
    threading.Thread(target=renew_all, args=(api,), daemon=True).start()
    with ThreadPoolExecutor(THREADS) as pool:
        while True:
            try:
                with api.watch(ON_NODES, WATCH_S) as events:
                    for event in events:
                        if event["type"] in ("ADDED", "MODIFIED"):
                            pool.submit(sync_pod, api, event["object"])
            # The API server is stopping or restarting.
            except (ApiError, OSError, ValueError) as error:
                print(error, file=sys.stderr, flush=True)
            time.sleep(RETRY_S)


if __name__ == "__main__":
    main()
