"""The nodes and pods of a soak test: their creation, their churn, and the final count."""

from __future__ import annotations

import http
import itertools
import time
from typing import Any

from tests.interop.kubernetes.api_client import JSON, MERGE, ApiClient, ApiError
from tests.interop.kubernetes.kubelet import RETRY_S, is_ready
from tests.interop.kubernetes.soak import objects
from tests.interop.kubernetes.soak.plan import REPLICAS, Plan
from tests.interop.kubernetes.workload import run_parallel

THREADS = 40
CHURN_BATCH = 10
MAX_ATTEMPTS = 10


def _call(api: ApiClient, method: str, path: str, body: Any, kind: str = JSON) -> Any:
    """Call the API server, and retry if it fails, as it may during an election on a busy machine.

    A retry can create a surplus pod, which the controller manager deletes when it starts.
    """
    for attempt in itertools.count(1):
        try:
            return api.call(method, path, body, kind)
        except ApiError as error:
            if attempt > 1 and error.status == http.HTTPStatus.CONFLICT and "name" in body.get("metadata", ()):
                return api.get(f"{path}/{body['metadata']['name']}")
            if attempt == MAX_ATTEMPTS:
                raise
            time.sleep(RETRY_S)
    raise AssertionError("unreachable")


def populate(api: ApiClient, plan: Plan) -> None:
    """Create all nodes and running pods. The controllers must not run yet, or they create pods too."""

    def add_node(number: int) -> None:
        _call(api, "POST", "/api/v1/nodes", objects.node(objects.node_name(number)))

    def add_deployment(number: int) -> None:
        namespace = objects.namespace_of(number)
        apps = f"/apis/apps/v1/namespaces/{namespace}"
        owner = _call(api, "POST", f"{apps}/deployments", objects.deployment(objects.deployment_name(number)))
        replica_set = _call(api, "POST", f"{apps}/replicasets", objects.replica_set(owner))
        for index in range(number * REPLICAS, (number + 1) * REPLICAS):
            bound = objects.bound_pod(replica_set, objects.node_name(index % plan.nodes))
            pod = _call(api, "POST", f"/api/v1/namespaces/{namespace}/pods", bound)
            _call(api, "PATCH", f"{objects.pod_path(pod)}/status", objects.pod_status(pod, running=True), MERGE)

    deployments = plan.pods // REPLICAS
    for name in sorted({objects.namespace_of(number) for number in range(deployments)}):
        _call(api, "POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        _call(api, "POST", f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})
    run_parallel(add_node, plan.nodes, THREADS)
    run_parallel(add_deployment, deployments, THREADS)


def is_settled(api: ApiClient, plan: Plan) -> bool:
    """Return whether the controllers consider all pods ready and all nodes schedulable."""
    deployments = api.get("/apis/apps/v1/deployments")["items"]
    if sum(item["status"].get("readyReplicas", 0) for item in deployments) != plan.pods:
        return False
    return not any("taints" in node["spec"] for node in api.get("/api/v1/nodes")["items"])


def count_ready(api: ApiClient, resource: str) -> int:
    """Return the number of nodes or pods that are ready and are not being deleted."""
    items = api.get(f"/api/v1/{resource}")["items"]
    return sum(is_ready(item) and "deletionTimestamp" not in item["metadata"] for item in items)


class Churn:
    """Deletes the pods of one Deployment after another. The real controllers replace them."""

    def __init__(self, api: ApiClient, plan: Plan) -> None:
        self._api = api
        self._deployments = itertools.cycle(range(plan.pods // REPLICAS))
        self._paths: list[str] = []

    def delete_next(self) -> None:
        """Delete ``CHURN_BATCH`` pods gracefully, like one step of a rollout. Raises ApiError."""
        for _ in range(CHURN_BATCH):
            self._delete_one()

    def _delete_one(self) -> None:
        if not self._paths:
            number = next(self._deployments)
            selector = f"labelSelector=app%3D{objects.deployment_name(number)}"
            pods = self._api.get(f"/api/v1/namespaces/{objects.namespace_of(number)}/pods?{selector}")["items"]
            self._paths = [objects.pod_path(pod) for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        if self._paths:
            self._api.text("DELETE", self._paths.pop())
