"""Protection of the pods that run now. Controllers find pods by their labels, and adopt those without an owner."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Final

from dqlite_py.admin.undo.kubernetes.controllers import Fate, controller_of
from dqlite_py.admin.undo.kubernetes.encryption import Keyring
from dqlite_py.admin.undo.kubernetes.steps import LeftToController, Step
from dqlite_py.etcd.kubernetes import ObjectKey, StoredObject, prefix_of
from dqlite_py.etcd.kubernetes.selectors import matches, selector_of
from dqlite_py.pb import kubernetes_pb2 as pb
from dqlite_py.pb.kv_pb2 import KeyValue

_ADOPTING_KINDS: Final = {
    "pods": ("daemonsets", "jobs", "replicasets", "replicationcontrollers"),
    "replicasets": ("deployments",),
}
_TEMPLATE_HASH: Final = "pod-template-hash"  # the label in which the selectors of a Deployment's ReplicaSets differ


class RunningPods:
    """The pods and their controllers, as one plan sees them. Methods raise DecodeError for a damaged object."""

    def __init__(self, source: Keyring, cluster: Keyring, selected: Mapping[bytes, KeyValue]) -> None:
        self._source = source
        self._cluster = cluster
        self._selected = selected
        self._pods = cache(self._read_pods)
        self._selectors = cache(self._read_selectors)

    def count_adopted(self, key: ObjectKey, workload: StoredObject) -> int:
        """Return the number of unfinished pods that a missing workload will control once it is back."""
        if (selector := selector_of(workload)) is None:
            return 0
        owners = [owner for labels, owner in self._pods(key.namespace) if matches(selector, labels)]
        if workload.kind == "Deployment":  # it adopts their ReplicaSets
            return len(owners)
        return sum(owner in ("", workload.metadata.uid) for owner in owners)

    def protect(self, step: Step, key: ObjectKey, content: StoredObject, fate: Fate, now_s: float) -> None:
        """Adapt a missing object so that it stops no pod, or raise LeftToController."""
        adopter = self._adopter(key, content) if fate is Fate.NO_OWNER else ""
        if adopter and content.kind == "Pod":
            raise LeftToController(f"{adopter} would adopt it, and stop another pod")
        adopted = self.count_adopted(key, content)
        if content.built_in_kind == "ReplicaSet" and (adopter or content.is_managed):
            if fate in (Fate.SURVIVED, Fate.RECREATED) or self._has_running_revision(key, content):
                with content.edit(pb.Workload) as fields:
                    fields.ClearField("status")
                    fields.spec.replicas = adopted
                    # Of two ReplicaSets with the same template, a Deployment uses the older one.
                    fields.metadata.creation_timestamp.seconds = int(now_s)
                step.notes.append(f"scaled to {adopted}, so that it displaces no running pod")
        elif adopted:
            step.notes.append(f"adopts running pods ({adopted}), to which its restored spec then applies")

    def _adopter(self, key: ObjectKey, content: StoredObject) -> str:
        for kind in _ADOPTING_KINDS.get(key.qualified_kind, ()):
            for name, selector in self._selectors(prefix_of(kind, key.namespace)):
                if matches(selector, content.metadata.labels):
                    return name
        return ""

    def _has_running_revision(self, key: ObjectKey, replica_set: StoredObject) -> bool:
        selector = replica_set.read(pb.Workload).spec.selector
        selector.match_labels.pop(_TEMPLATE_HASH, None)
        return any(_TEMPLATE_HASH in labels and matches(selector, labels) for labels, _ in self._pods(key.namespace))

    def _read_pods(self, namespace: str) -> list[tuple[dict[str, str], str]]:
        """Return the labels of each active pod, and the UID of its controller, if it has one."""
        return [
            (dict(pod.metadata.labels), owner.uid if (owner := controller_of(pod)) else "")
            for _, pod in self._cluster.objects(prefix_of("pods", namespace))
            if not (pod.is_terminating or pod.has_finished())
        ]

    def _read_selectors(self, prefix: bytes) -> list[tuple[str, pb.Selector]]:
        returning = (self._source.parse(one.value) for key, one in self._selected.items() if key.startswith(prefix))
        return [
            (f"{one.kind} {one.metadata.name}", selector)
            for one in (*dict(self._cluster.objects(prefix)).values(), *returning)
            if one and not one.is_terminating and (selector := selector_of(one))
        ]
