"""The manifests and the Helm chart of the applications."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path
from typing import Any

Object = dict[str, Any]

PASSWORD = "swordfish"  # every Secret's value begins with it; its length is a multiple of base64's 3 bytes
SHARED_GROUP = "example.test"
BUNDLED = "bundled"  # the name of a Bundle, and of its Secret and its claim
PROVISIONED = "provisioned"  # a storage class, and the prefix of the volumes that the provisioner creates
RBAC = "rbac.authorization.k8s.io"
CONTAINERS = [{"name": "main", "image": "main:1"}]
JOB = {"template": {"spec": {"containers": CONTAINERS, "restartPolicy": "Never"}}}


def new(api_version: str, kind: str, name: str, **fields: Any) -> Object:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **fields}


def config_map(name: str, value: str = "1") -> Object:
    return new("v1", "ConfigMap", name, data={"value": value})


def secret(name: str, value: str = PASSWORD) -> Object:
    return new("v1", "Secret", name, stringData={"value": value})


def claim(name: str, storage_class: str) -> Object:
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": storage_class}
    return new("v1", "PersistentVolumeClaim", name, spec=spec | {"resources": {"requests": {"storage": "1Gi"}}})


def volume(name: str, storage_class: str) -> Object:
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": storage_class, "capacity": {"storage": "1Gi"}}
    spec |= {"hostPath": {"path": f"/{name}"}, "persistentVolumeReclaimPolicy": "Retain"}
    return new("v1", "PersistentVolume", name, spec=spec)


def bundle(target: str, delay_s: float) -> Object:
    """Return a Bundle whose objects are in the namespace ``target``, and are deleted ``delay_s`` after it."""
    one = new(f"{SHARED_GROUP}/v1", "Bundle", BUNDLED, spec={"target": target, "delay": delay_s})
    one["metadata"]["finalizers"] = [f"{SHARED_GROUP}/uninstall"]
    return one


def service(name: str, kind: str) -> Object:
    return new("v1", "Service", name, spec={"type": kind, "selector": {"app": name}, "ports": [{"port": 80}]})


def workload(kind: str, name: str, **spec: Any) -> Object:
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": CONTAINERS}}
    return new("apps/v1", kind, name, spec={"selector": {"matchLabels": {"app": name}}, "template": template, **spec})


def binding(kind: str, name: str, role: str) -> Object:
    reference = {"apiGroup": RBAC, "kind": "ClusterRole", "name": role}
    return new(f"{RBAC}/v1", kind, name, roleRef=reference, subjects=[{"kind": "User", "name": name}])


def cluster_role(name: str) -> Object:
    return new(f"{RBAC}/v1", "ClusterRole", name, rules=[{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}])


def definition(kind: str, group: str) -> Object:
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": name, "served": True, "storage": name == "v1", "schema": schema} for name in ("v1", "v1beta1")]
    spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions}
    return new("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.{group}", spec=spec)


def application(name: str, due: datetime) -> list[Object]:
    """Return the objects for the namespace ``name``. The CronJob runs daily at the time of ``due``."""
    daily = {"schedule": f"{due.minute} {due.hour} * * *", "timeZone": "Etc/UTC", "jobTemplate": {"spec": JOB}}
    return [
        cluster_role(name),
        binding("ClusterRoleBinding", name, name),
        volume(name, name),
        new("v1", "ServiceAccount", "robot"),
        config_map("settings"),
        secret("password"),
        service("web", "NodePort"),
        workload("Deployment", "web", replicas=2),
        workload("StatefulSet", "database", serviceName="database", volumeClaimTemplates=[claim("data", name)]),
        workload("DaemonSet", "agent"),
        new("v1", "Pod", "toolbox", spec={"containers": CONTAINERS}),
        new("batch/v1", "Job", "migration", spec=JOB),
        new("batch/v1", "CronJob", "invoices", spec=daily),
        new(f"{SHARED_GROUP}/v1", "Till", "front", spec={"value": "1"}),
        *(new(f"{name}.test/v1", "Cart", cart, spec={"value": "1"}) for cart in ("one", "two")),
    ]


def obsolete(name: str) -> list[Object]:
    """Return objects that the operator may delete on purpose."""
    return [
        binding("RoleBinding", "obsolete", name),
        cluster_role(f"{name}-obsolete"),
        config_map("obsolete"),
        secret("obsolete"),
        workload("Deployment", "obsolete"),
        new(f"{name}.test/v1", "Cart", "obsolete"),
    ]


def write_chart(folder: Path) -> None:
    """Write a chart whose ConfigMap ``blog`` has the chart's value ``value``."""
    (folder / "templates").mkdir(parents=True)
    (folder / "Chart.yaml").write_text("apiVersion: v2\nname: blog\nversion: 1.0.0\n")
    for one in (
        config_map("blog", "{{ .Values.value }}"),
        secret("blog"),
        service("blog", "ClusterIP"),
        workload("Deployment", "blog"),
        cluster_role("{{ .Release.Namespace }}-blog"),
    ):
        (folder / f"templates/{one['kind']}.yaml").write_text(json.dumps(one, indent=1))
