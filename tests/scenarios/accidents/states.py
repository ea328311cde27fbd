"""The cluster's objects as the API server lists them, by the labels that ``snapshot restore`` prints."""

from __future__ import annotations

import copy
from collections.abc import Callable

from harness.processes import WaitTimeout, eventually
from tests.interop.kubernetes.api_client import ApiClient
from tests.scenarios.accidents.manifests import RBAC, Object

State = dict[str, Object]

CLAIMS = "persistentvolumeclaims"
DEFINITIONS = "customresourcedefinitions.apiextensions.k8s.io"
RESOURCES = {
    "api/v1": "namespaces configmaps secrets services serviceaccounts pods persistentvolumeclaims persistentvolumes",
    "apis/apps/v1": "deployments replicasets statefulsets daemonsets",
    "apis/batch/v1": "jobs cronjobs",
    f"apis/{RBAC}/v1": "rolebindings clusterroles clusterrolebindings",
    "apis/apiextensions.k8s.io/v1": DEFINITIONS,
}
NOT_BUILT_IN = "labelSelector=!kubernetes.io/bootstrapping"
CONTROLLERS_ANNOTATIONS = ("deployment.kubernetes.io/", "pv.kubernetes.io/", "deprecated.daemonset.")
SETTLE_TIMEOUT_S = 120.0


def read_state(api: ApiClient) -> State:
    """Return the objects of all namespaces, and the cluster-wide ones. Raises ApiError."""
    state = {}

    def read(group: str, resource: str) -> None:
        for one in api.get(f"/{group}/{resource.partition('.')[0]}?{NOT_BUILT_IN}")["items"]:
            label = "/".join(filter(None, (resource, one["metadata"].get("namespace"), one["metadata"]["name"])))
            state[label] = one

    for group, resources in RESOURCES.items():
        for resource in resources.split():
            read(group, resource)
    for definition in [one for label, one in state.items() if label.startswith(DEFINITIONS)]:
        read(f"apis/{definition['spec']['group']}/v1", definition["metadata"]["name"])
    return state


def settled_state(read: Callable[[], State]) -> State:
    """Return the state once it is stable and the controllers have no work left. Raises WaitTimeout."""
    state, pending = {}, []

    def is_settled() -> bool:
        nonlocal state, pending
        previous, state = state, read()
        uids = {one["metadata"]["uid"] for one in state.values()}
        held = claims_in_use(state) & terminating(state)
        pending = [label for label, one in state.items() if not (label in held or _is_reconciled(label, one, uids))]
        return not pending and state == previous

    try:
        eventually(is_settled, "a stable state", SETTLE_TIMEOUT_S, 0.3)
    except WaitTimeout as error:
        raise WaitTimeout(f"unsettled: {[(one, state.get(one, {}).get('status')) for one in pending]}") from error
    return state


def _is_reconciled(label: str, one: Object, uids: set[str]) -> bool:
    metadata, status = one["metadata"], one.get("status", {})
    if "deletionTimestamp" in metadata or any(owner["uid"] not in uids for owner in owners(one)):
        return False
    match label.partition("/")[0]:
        case "deployments" | "statefulsets":
            counts = {status.get(field, 0) for field in ("replicas", "readyReplicas", "updatedReplicas")}
            return status.get("observedGeneration") == metadata["generation"] and counts == {one["spec"]["replicas"]}
        case "daemonsets":
            return status.get("numberReady") == 1
        case "jobs":
            return bool(status.get("completionTime") or status.get("ready") or one["spec"]["suspend"])
        case "pods" | "persistentvolumeclaims":
            return status["phase"] in ("Running", "Succeeded", "Bound")
    return True


def owners(one: Object) -> list[Object]:
    return one["metadata"].get("ownerReferences", [])


def running_pods(state: State) -> State:
    return {label: one for label, one in state.items() if one.get("status", {}).get("phase") == "Running"}


def terminating(state: State) -> set[str]:
    return {label for label, one in state.items() if "deletionTimestamp" in one["metadata"]}


def claims_in_use(state: State) -> set[str]:
    """Return the claims of running pods. Such a claim stays terminating if it is deleted."""
    return {
        f"{CLAIMS}/{pod['metadata']['namespace']}/{volume['persistentVolumeClaim']['claimName']}"
        for pod in running_pods(state).values()
        for volume in pod["spec"].get("volumes", ())
        if "persistentVolumeClaim" in volume
    }


def namespace_of(label: str) -> str:
    """Return the namespace of an object, or "" if it is cluster-wide."""
    return label.split("/")[1] if label.count("/") == 2 else ""


def job_of(pod: Object) -> str:
    """Return the name of the pod's Job, or "" if it has none."""
    return pod["metadata"].get("labels", {}).get("job-name", "")


def declared(state: State) -> State:
    """Return the objects and fields that Kubernetes' controllers do not derive from others."""
    return {
        label: _declared_fields(one)
        for label, one in state.items()
        if not label.endswith("/kube-root-ca.crt") and all(owner["kind"] == "Till" for owner in owners(one))
    }


def _declared_fields(one: Object) -> Object:
    fields = copy.deepcopy(one)
    metadata = fields.pop("metadata")
    fields.pop("status", None)
    for name in ("uid", "resourceVersion"):
        fields.get("spec", {}).get("claimRef", {}).pop(name, None)
    annotations = metadata.get("annotations", {}).items()
    return fields | {
        "labels": metadata.get("labels"),
        "annotations": {key: value for key, value in annotations if not key.startswith(CONTROLLERS_ANNOTATIONS)},
        "terminating": "deletionTimestamp" in metadata,
        "owners": [owner["name"] for owner in owners(one)],
    }
