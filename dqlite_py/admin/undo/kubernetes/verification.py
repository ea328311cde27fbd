"""The check that Kubernetes' controllers have not deleted the objects that a restore wrote."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dqlite_py.admin.undo.kubernetes.observed import ObservedKeys
from dqlite_py.admin.undo.kubernetes.steps import Action, Step


def vanished(written: Sequence[tuple[Step, int]], cluster: ObservedKeys, repetition: str) -> Iterator[Step]:
    """Yield a step for each object that was deleted after the revision of its write, or is terminating."""
    cluster.prefetch(step.key for step, _ in written)
    for step, revision in written:
        stored, current = cluster.get(step.key), cluster.parse(step.key)
        if stored is None or (current and current.is_terminating):
            fate, flag = "is being deleted again" if stored else "was deleted again", ""
        elif stored.create_revision > revision:
            fate, flag = "was deleted again and recreated", ", adding --replace"
        else:
            continue
        content = cluster.keyring.parse(step.writes[step.key])
        remedy = "Stop the controller or client that deletes it"
        if content is None or content.metadata.owner_references:
            remedy = (
                "If its owner exists and has not deleted it, the garbage collector may remember the owner as "
                "deleted. Restart kube-controller-manager (on k3s, each server in turn)"
            )
        if content is None:
            remedy = (
                "It cannot be decrypted, so it may have had a deletion mark. If so, return to the version before its "
                f"last overwrite, which `dqlite-py snapshot history` lists. Otherwise: {remedy}"
            )
        yield Step(step.key, step.label, Action.VANISH, [f"it {fate}. {remedy}, then repeat {repetition}{flag}"])
