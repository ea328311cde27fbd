"""The bindings between restored claims and volumes. Functions raise DecodeError for a damaged object."""

from __future__ import annotations

from typing import Final

from dqlite_py.admin.undo.kubernetes.identities import renew_uid
from dqlite_py.admin.undo.kubernetes.observed import ObservedKeys
from dqlite_py.admin.undo.kubernetes.steps import Action, NotWritten, Step
from dqlite_py.etcd.kubernetes import CLAIMS, VOLUMES, ObjectKey, StoredObject, key_of
from dqlite_py.pb import kubernetes_pb2 as pb

TERMINATING_ADVICE: Final = {
    CLAIMS: "make sure that its volume has the policy Retain, scale down the workload whose pods use it, and ",
    VOLUMES: "make sure that it has the policy Retain, and ",
}


def volume_of(claim: StoredObject) -> ObjectKey | None:
    """Return the key of the volume to which a claim is bound."""
    name = claim.read(pb.Claim).spec.volume_name
    return key_of(VOLUMES, name) if name else None


def is_retained(volume: StoredObject) -> bool:
    """Return whether a volume's storage outlives its claim."""
    return volume.read(pb.Volume).spec.reclaim_policy == "Retain"


def is_in_use(step: Step, key: ObjectKey, volume: StoredObject, cluster: ObservedKeys) -> bool:
    """Return whether a volume's claim still exists, and make the volume's step conditional on that claim."""
    reference = volume.read(pb.Volume).spec.claim
    claim_key = key_of(CLAIMS, reference.name, reference.namespace).encode()
    step.conditions.add(claim_key)
    claim = cluster.parse(claim_key)
    return claim is not None and claim.metadata.uid == reference.uid and volume_of(claim) == key


def bind_claim(step: Step, key: ObjectKey, claim: StoredObject, volume: StoredObject | None) -> None:
    """Keep a claim's binding if its volume is still available to it, and otherwise unbind it.

    Raises NotWritten while the volume is being deleted.
    """
    name = claim.read(pb.Claim).spec.volume_name
    if volume:
        holder = volume.read(pb.Volume).spec.claim
        is_own = holder.uid == claim.metadata.uid
        if is_own and not is_retained(volume):
            raise NotWritten(
                Action.REFUSE,
                f"its volume {name} is being deleted; set its reclaim policy to Retain at once to keep its "
                "data, and repeat the restore",
            )
        if volume.is_terminating:
            raise NotWritten(Action.REFUSE, f"its volume {name} is terminating; repeat the restore when it is gone")
        if is_own or (not holder.uid and (holder.namespace, holder.name) in (("", ""), (key.namespace, key.name))):
            step.notes.append(f"binds volume {name} again")
            return
        if name.endswith(claim.metadata.uid):  # a provisioner would choose this name again, and do nothing
            renew_uid(step, claim)
    claim.unbind_claim()
    fate = "belongs to another claim" if volume else "was deleted"
    step.notes.append(f"its volume {name} {fate}, so it requests a new, EMPTY volume")


def name_unused_volume(old_claim: StoredObject, volume: StoredObject, repetition: str) -> None:
    """Raise NotWritten with advice if a volume still has the data of a claim that was recreated."""
    if volume.read(pb.Volume).spec.claim.uid in ("", old_claim.metadata.uid):
        name = old_claim.read(pb.Claim).spec.volume_name
        first = "" if is_retained(volume) else "set its reclaim policy to Retain at once, "
        raise NotWritten(
            Action.KEEP,
            f"it was recreated, and its former data is in the unused volume {name}. To bind that again, {first}save "
            f"any new data, stop whatever recreates the claim, delete it, and repeat {repetition}",
        )
