"""The part of an object that its author declares, as opposed to the part that controllers maintain."""

from __future__ import annotations

import json
from typing import Any, Final

from google.protobuf.message import Message

from dqlite_py.pb import kubernetes_pb2 as pb

# In other kinds, field 3 is content, such as the type of a Secret or the role of a RoleBinding.
_KINDS_WITH_STATUS: Final = frozenset((
    "APIService", "CertificateSigningRequest", "CronJob", "DaemonSet", "Deployment", "FlowSchema",
    "HorizontalPodAutoscaler", "Ingress", "Job", "Namespace", "NetworkPolicy", "Node", "PersistentVolume",
    "PersistentVolumeClaim", "Pod", "PodCertificateRequest", "PodDisruptionBudget", "PriorityLevelConfiguration",
    "ReplicaSet", "ReplicationController", "ResourceClaim", "ResourceQuota", "Service", "ServiceCIDR", "StatefulSet",
    "StorageVersion", "StorageVersionMigration", "ValidatingAdmissionPolicy", "VolumeAttachment",
))  # fmt: skip
# An edit of these kinds writes the fields that we describe first, whereas the API server orders them by number.
_EDITED_KINDS: Final[dict[str, type[Message]]] = {
    "CronJob": pb.CronJob,
    "Job": pb.Job,
    "PersistentVolumeClaim": pb.Claim,
    "Pod": pb.Pod,
    "Service": pb.Service,
}
_BOOKKEEPING: Final = (
    "autoscaling.alpha.kubernetes.io/conditions",
    "autoscaling.alpha.kubernetes.io/current-metrics",
    "batch.kubernetes.io/job-tracking",
    "control-plane.alpha.kubernetes.io/leader",
    "deployment.kubernetes.io/",
    "deprecated.daemonset.template.generation",
    "endpoints.kubernetes.io/",
    "kubernetes.io/legacy-token-last-used",
    "node.alpha.kubernetes.io/ttl",
    "pv.kubernetes.io/",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/",
)


def declared_metadata(metadata: pb.Metadata) -> bytes:
    """Return the labels, the annotations and the names of the owners, in a canonical form."""
    maps = (metadata.labels, metadata.annotations)
    declared = [[(name, one[name]) for name in sorted(one) if not name.startswith(_BOOKKEEPING)] for one in maps]
    return repr((declared, [(one.kind, one.name) for one in metadata.owner_references])).encode()


def declared_protobuf(kind: str, body: bytes) -> bytes:
    """Return the declared content of a built-in object, without its metadata."""
    fields = pb.RawObject.FromString(body)
    fields.ClearField("metadata")
    if kind == "Namespace" or (kind == "ClusterRole" and fields.third):  # finalizers, or aggregated rules
        fields.ClearField("second")
    if kind in _KINDS_WITH_STATUS:
        fields.ClearField("third")
    if kind in _EDITED_KINDS:
        return _EDITED_KINDS[kind].FromString(fields.SerializeToString()).SerializeToString(deterministic=True)
    return fields.SerializeToString()


def declared_json(document: dict[str, Any]) -> bytes:
    """Return the declared content of a JSON object, without its metadata."""
    ignored = ["apiVersion", "metadata", "status"]
    if (document["apiVersion"], document["kind"]) == ("v1", "Namespace"):
        ignored.append("spec")
    elif document["kind"] == "ClusterRole" and document.get("aggregationRule"):
        ignored.append("rules")
    return json.dumps({name: value for name, value in document.items() if name not in ignored}, sort_keys=True).encode()
