"""Nodes, pods and their owners, with the fields and sizes that they have in a real cluster."""

from __future__ import annotations

import hashlib
from typing import Any

from tests.interop.kubernetes.kubelet import now
from tests.interop.kubernetes.soak.plan import REPLICAS

Object = dict[str, Any]
DEPLOYMENTS_PER_NAMESPACE = 10
IMAGE = "registry.example/shop/web:1.8.2"
NODE_CONDITIONS = {
    "MemoryPressure": ("False", "KubeletHasSufficientMemory"),
    "DiskPressure": ("False", "KubeletHasNoDiskPressure"),
    "PIDPressure": ("False", "KubeletHasSufficientPID"),
    "Ready": ("True", "KubeletReady"),
}


def node_name(number: int) -> str:
    return f"node-{number:04}"


def deployment_name(number: int) -> str:
    return f"web-{number:03}"


def namespace_of(deployment: int) -> str:
    return f"team-{deployment // DEPLOYMENTS_PER_NAMESPACE:02}"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _timestamp() -> str:
    return now()[:19] + "Z"


def _address(text: str) -> str:
    return "10.{}.{}.{}".format(*bytes.fromhex(_digest(text)[:6]))


def node_conditions() -> list[Object]:
    return [
        {"type": kind, "status": status, "reason": reason, "lastHeartbeatTime": _timestamp()}
        for kind, (status, reason) in NODE_CONDITIONS.items()
    ]


def node(name: str) -> Object:
    capacity = {"cpu": "16", "memory": "64Gi", "ephemeral-storage": "200Gi", "pods": "110"}
    images = [
        {"names": [f"registry.example/image-{number}@sha256:{_digest(str(number))}"], "sizeBytes": 50_000_000}
        for number in range(10)
    ]
    system = {"machineID": _digest(name)[:32], "operatingSystem": "linux", "architecture": "amd64"}
    status = {
        "capacity": capacity,
        "allocatable": capacity,
        "conditions": node_conditions(),
        "addresses": [{"type": "InternalIP", "address": _address(name)}, {"type": "Hostname", "address": name}],
        "nodeInfo": system,
        "images": images,
    }
    # The controller manager would otherwise update every node to add the beta labels and the annotation.
    platform = {"kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}
    labels = {"kubernetes.io/hostname": name, **platform, **{f"beta.{key}": platform[key] for key in platform}}
    metadata = {"name": name, "labels": labels, "annotations": {"node.alpha.kubernetes.io/ttl": "30"}}
    return {"metadata": metadata, "status": status}


def _template(labels: dict[str, str]) -> Object:
    container = {
        "name": "web",
        "image": IMAGE,
        "ports": [{"name": "http", "containerPort": 8080}],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
    }
    return {"metadata": {"labels": labels}, "spec": {"containers": [container]}}


def _owned_by(kind: str, owner: Object) -> list[Object]:
    identity = {key: owner["metadata"][key] for key in ("name", "uid")}
    return [{"apiVersion": "apps/v1", "kind": kind, **identity, "controller": True, "blockOwnerDeletion": True}]


def _replicated(labels: dict[str, str]) -> Object:
    return {"replicas": REPLICAS, "selector": {"matchLabels": labels}, "template": _template(labels)}


def deployment(name: str) -> Object:
    return {"metadata": {"name": name}, "spec": _replicated({"app": name})}


def replica_set(owner: Object) -> Object:
    """Return a ReplicaSet that the Deployment's controller accepts as the current one."""
    name = owner["metadata"]["name"]
    suffix = _digest(name)[:10]
    labels = {"app": name, "pod-template-hash": suffix}
    metadata = {"name": f"{name}-{suffix}", "labels": labels, "ownerReferences": _owned_by("Deployment", owner)}
    return {"metadata": metadata, "spec": _replicated(labels)}


def bound_pod(owner: Object, on_node: str) -> Object:
    """Return a pod of a ReplicaSet that needs no scheduler."""
    pod = _template(owner["metadata"]["labels"])
    pod["metadata"]["generateName"] = f"{owner['metadata']['name']}-"
    pod["metadata"]["ownerReferences"] = _owned_by("ReplicaSet", owner)
    pod["spec"]["nodeName"] = on_node
    return pod


def pod_status(pod: Object, *, running: bool) -> Object:
    """Return the patch with which a kubelet reports that a pod is starting or running."""
    uid, at = pod["metadata"]["uid"], _timestamp()
    states = {"Initialized": True, "Ready": running, "ContainersReady": running, "PodScheduled": True}
    container = {"name": "web", "image": IMAGE, "imageID": "", "ready": running, "restartCount": 0}
    status = {
        "phase": "Running" if running else "Pending",
        "conditions": [
            {"type": kind, "status": str(holds), "lastTransitionTime": at} for kind, holds in states.items()
        ],
        "hostIP": _address(pod["spec"]["nodeName"]),
        "startTime": at,
        "containerStatuses": [container],
    }
    if running:
        container["state"] = {"running": {"startedAt": at}}
        container["imageID"] = f"sha256:{_digest(IMAGE)}"
        container["containerID"] = f"containerd://{_digest(uid)}"
        status["podIP"] = _address(uid)
    else:
        container["state"] = {"waiting": {"reason": "ContainerCreating"}}
    return {"status": status}


def pod_event(pod: Object, reason: str) -> Object:
    identity = {key: pod["metadata"][key] for key in ("name", "namespace", "uid")}
    return {
        "metadata": {"generateName": f"{identity['name']}."},
        "involvedObject": {"apiVersion": "v1", "kind": "Pod", **identity, "fieldPath": "spec.containers{web}"},
        "reason": reason,
        "message": f"{reason}: container web with image {IMAGE}",
        "source": {"component": "kubelet", "host": pod["spec"]["nodeName"]},
        "firstTimestamp": _timestamp(),
        "lastTimestamp": _timestamp(),
        "count": 1,
        "type": "Normal",
    }


def pod_path(pod: Object) -> str:
    return "/api/v1/namespaces/{namespace}/pods/{name}".format(**pod["metadata"])
