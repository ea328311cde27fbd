"""The label selectors with which workloads find their pods."""

from __future__ import annotations

from collections.abc import Mapping

from dqlite_py.etcd.kubernetes.stored import StoredObject
from dqlite_py.pb import kubernetes_pb2 as pb


def selector_of(content: StoredObject) -> pb.Selector | None:
    """Return the selector of a built-in workload, or None for another kind. Raises DecodeError."""
    match content.built_in_kind:
        case "Deployment" | "ReplicaSet" | "StatefulSet":
            return content.read(pb.Workload).spec.selector
        case "DaemonSet":
            return content.read(pb.DaemonSet).spec.selector
        case "Job":
            return content.read(pb.Job).spec.selector
        case "ReplicationController":
            return pb.Selector(match_labels=content.read(pb.ReplicationController).spec.selector)
    return None


def matches(selector: pb.Selector, labels: Mapping[str, str]) -> bool:
    """Return whether a workload's selector matches labels. An empty selector matches nothing."""
    return (
        bool(selector.match_labels or selector.match_expressions)
        and all(labels.get(name) == value for name, value in selector.match_labels.items())
        and all(_holds(one, labels) for one in selector.match_expressions)
    )


def _holds(requirement: pb.Selector.Requirement, labels: Mapping[str, str]) -> bool:
    is_found = requirement.key in labels and (not requirement.values or labels[requirement.key] in requirement.values)
    return is_found == (requirement.operator in ("In", "Exists"))
