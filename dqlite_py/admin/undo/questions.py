"""The restores that need the user's decision, because a later command may be unable to correct them."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import Final

from dqlite_py.admin.undo.change_log import ChangeLog
from dqlite_py.admin.undo.changes import Change
from dqlite_py.admin.undo.kubernetes.objects import is_controlling
from dqlite_py.admin.undo.kubernetes.steps import Action, Step
from dqlite_py.backup.past.merged_history import Span
from dqlite_py.etcd.kubernetes import CLAIMS, DEFINITIONS, VOLUMES, key_of, parse_key, prefix_of

_CLAIMS: Final = prefix_of(CLAIMS)


def questions_of_plan(log: ChangeLog, steps: Mapping[bytes, Step], since: int = 0) -> list[str]:
    """Return the reasons to run other commands before a plan. Deletions before the revision ``since`` do not count."""
    restored = (step.old for step in steps.values() if step.old and step.action is Action.RESTORE)
    undone = [one for old in restored if _is_risky(old.key) for one in log.deletions_of(old.key, old.mod_revision)[:1]]
    covered = {key for key, step in steps.items() if step.action is not Action.REFUSE}
    return list(_questions(log, undone, covered, since))


def may_ask(log: ChangeLog, changes: Iterable[Change], returned: Iterable[bytes] = ()) -> bool:
    """Return whether a command that undoes some changes may have a question, once the keys ``returned`` are back."""
    if not log.has_objects:
        return False
    undone = [one for one in changes if one.is_deletion and one.is_missing and log.object_key(one.key)]
    covered = {*returned, *(one.key for one in undone)}
    for revision in {one.first for one in undone if brings_others(log, one)}:
        undone += log.cascade(revision)
    return any(_questions(log, [one for one in undone if _is_risky(one.key)], covered, 0))


def may_ask_in_cascade(log: ChangeLog, revision: int) -> bool:
    """Return whether the restore of any one object from a cascade may have a question."""
    return any(_questions(log, [one for one in log.cascade(revision) if _is_risky(one.key)], (), 0))


def _is_risky(key: bytes) -> bool:
    return key.startswith(_CLAIMS) or is_controlling(key)


def brings_others(log: ChangeLog, change: Change) -> bool:
    """Return whether an object may return with controllers or claims, as its owners, dependents or dependencies."""
    if is_controlling(change.key) or change.key.startswith(prefix_of(DEFINITIONS)):
        return True
    return bool((content := log.content(change)) and content.owner_uids)


def _questions(log: ChangeLog, undone: Sequence[Change], covered: Container[bytes], since: int) -> Iterator[str]:
    for claim in (one for one in undone if one.key.startswith(_CLAIMS)):
        earlier = (one for one in log.deletions_of(claim.key) if one.version < claim.version)
        for other in (one for one in earlier if one.last >= since and not one.is_minor):
            if (volume := log.volume_name(other)) not in ("", log.volume_name(claim)) and not _is_erased(log, volume):
                yield (
                    f"{log.label(claim.key)} was also deleted {log.when(other.span)}, with the volume {volume}. If "
                    "that has the data, run its command above first, because a restored claim cannot be replaced."
                )
    if not (controllers := {one: name for one in undone if is_controlling(one.key) and (name := parse_key(one.key))}):
        return
    span = Span(min(one.first for one in controllers), max(one.ended for one in controllers))
    # Kubernetes' own controllers stay in a workload's namespace, but an operator can act in any.
    operator = next((one for one in controllers.values() if one.definition), None)
    if operator and _follows_missing_controller(log, span.first, covered):
        operator = None
    by_namespace = {one.namespace: one for one in controllers.values()}
    for one in log.missing_around(span):
        name = None if one.last < since or one.key in covered or is_controlling(one.key) else parse_key(one.key)
        if name and (owner := by_namespace.get(name.namespace, operator)):
            yield f"restoring {owner} can make a controller recreate what is missing, such as {name}, with new data."
            return


def _is_erased(log: ChangeLog, volume: str) -> bool:
    """The deletion of a volume is routine if its reclaim policy has caused it."""
    return any(one.is_routine and one.is_missing for one in log.deletions_of(key_of(VOLUMES, volume).encode())[-1:])


def _follows_missing_controller(log: ChangeLog, revision: int, covered: Container[bytes]) -> bool:
    """A deletion that was in progress at a revision may be the cause of the others, so its object must return last."""
    ongoing = (one for one in log.changes(Span(revision, revision)) if one.is_deletion and one.last < revision)
    return any(one.is_missing and one.key not in covered and is_controlling(one.key) for one in ongoing)
