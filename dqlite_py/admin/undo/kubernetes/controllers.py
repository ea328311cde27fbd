"""The objects that a restore leaves to their controllers.

A controller trusts a restored object's old status. A ReplicaSet, for example, would stop its running pods in
favour of older ones that claim to be ready.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from dqlite_py.admin.undo.kubernetes.steps import LeftToController
from dqlite_py.etcd.kubernetes import StoredObject
from dqlite_py.pb import kubernetes_pb2 as pb

NAMING_ADVICE: Final = "to restore it anyway, name it with --object"
_DATA_KINDS: Final = ("ConfigMap", "PersistentVolume", "PersistentVolumeClaim", "Secret")
# A controller cannot recreate its history, and a kubelet creates its CSINode only when it starts.
_RETURNING_WITH_OWNER: Final = ("ControllerRevision", "CSINode", "Job", "ReplicaSet")


class Fate(Enum):
    """The state of the owner that controls an object."""

    NO_OWNER = auto()
    SURVIVED = auto()
    RECREATED = auto()  # also by an earlier restore
    RETURNING = auto()
    GONE = auto()


def controller_of(content: StoredObject) -> pb.OwnerReference | None:
    """Return the reference to the owner that manages an object."""
    references = sorted(content.metadata.owner_references, key=lambda one: not one.controller)
    return references[0] if references and (references[0].controller or content.is_managed) else None


def leave_to_controller(content: StoredObject, fate: Fate, now_s: float) -> None:
    """Raise LeftToController unless the object was declared, holds data, or is the history of a deleted owner."""
    kind, owner = content.built_in_kind, controller_of(content)
    manager = f"{owner.kind} {owner.name}" if owner else "Kubernetes"
    if kind == "Pod" and owner:
        raise LeftToController(f"{manager} creates the pods that it needs")
    if kind == "Job" and _has_expired(content, now_s):
        raise LeftToController("it had finished, and its time to live has ended")
    if kind == "Job" and content.is_managed and not content.has_finished():
        raise LeftToController(f"it had not finished, and {manager} starts its own Jobs; {NAMING_ADVICE}")
    if not content.is_managed:
        is_wanted = fate is not Fate.SURVIVED or kind in _DATA_KINDS
    elif kind in _RETURNING_WITH_OWNER:
        # A HelmChart whose Job has finished does not install its release again.
        is_wanted = fate not in (Fate.SURVIVED, Fate.GONE) and not (owner and owner.kind == "HelmChart")
    else:
        is_wanted = kind in ("Endpoints", "PersistentVolume")  # their Service or claim decides
    if not is_wanted:
        raise LeftToController(f"{manager} manages it; {NAMING_ADVICE}")


def _has_expired(job: StoredObject, now_s: float) -> bool:
    fields = job.read(pb.Job)
    if not (fields.spec.HasField("ttl_seconds_after_finished") and job.has_finished()):
        return False
    finished_s = max(one.last_transition_time.seconds for one in fields.status.conditions)
    return finished_s + fields.spec.ttl_seconds_after_finished <= now_s
