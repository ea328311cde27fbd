"""The execution of a restore: conditional commits, which are safe to retry and to repeat."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from dqlite_py.admin.undo.choice import Choice
from dqlite_py.admin.undo.kubernetes.encryption import Keyring
from dqlite_py.admin.undo.kubernetes.objects import ObjectPlanner
from dqlite_py.admin.undo.kubernetes.observed import ObservedKeys
from dqlite_py.admin.undo.kubernetes.steps import (
    EXISTS_NOTE,
    LEASE_NOTE,
    UNCHANGED_NOTE,
    Action,
    Step,
    split_into_commits,
)
from dqlite_py.admin.undo.kubernetes.verification import vanished
from dqlite_py.admin.undo.request import KeyRestoreOptions
from dqlite_py.backup.past.paged_history import Keyspace, RestoreRefused
from dqlite_py.etcd import kubernetes
from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb.kv_pb2 import KeyValue
from dqlite_py.pb.restore_pb2 import RestoreKeysRequest, RestoreKeysResponse

WAVE_DELAY_S: Final = 1.0  # for the garbage collector's watches to deliver the previous wave
VERIFICATION_DELAY_S: Final = 3.0  # for the controllers to act on the restored objects
_MAX_PLANS_WITHOUT_PROGRESS: Final = 10
_Send = Callable[[RestoreKeysRequest], RestoreKeysResponse]


class Plan(NamedTuple):
    """The steps for the objects, in waves, and the state of the cluster on which they rest."""

    waves: list[list[Step]]
    observed: ObservedKeys

    @property
    def steps(self) -> dict[bytes, Step]:
        """The steps by key."""
        return {step.key: step for wave in self.waves for step in wave}


class Restorer:
    """Plans, writes and verifies a choice. Its methods raise RestoreRefused, and the errors of ``send``."""

    def __init__(
        self, choice: Choice, cluster: Keyspace, send: _Send, tokens: Sequence[str], options: KeyRestoreOptions
    ) -> None:
        self._choice, self._cluster, self._send, self._tokens, self._options = choice, cluster, send, tokens, options
        self._max_bytes = cluster.status().max_request_bytes
        keyspaces = (cluster, choice.context.keyspace)
        self._has_objects = choice.has_roots or any(one.get(kubernetes.SYSTEM_NAMESPACE_KEY) for one in keyspaces)
        held = [one for one in choice.read() if choice.has_roots or _is_object(one.key)] if self._has_objects else []
        self._objects = [one for one in held if _is_object(one.key)]
        self._keys = held if choice.has_roots else choice.read()
        self._finished: dict[bytes, Step] = {}

    def plan(self) -> Plan:
        """Plan the objects that are not finished, and write nothing. Plain keys need no plan, and are streamed."""
        choice, observed = self._choice, ObservedKeys(Keyring(self._cluster, self._tokens))
        planner = ObjectPlanner(
            choice.context, observed, self._max_bytes, choice.repetition, replace=self._options.replace
        )
        return Plan(planner.plan(self._objects, choice.names, self._finished), observed)

    def run(self, plan: Plan) -> Iterator[list[Step]]:
        """Yield the steps of each commit once it is durable, and a second step for each object that vanishes."""
        yield from self._restore_objects(plan)
        keys = (one for one in self._keys if not (self._has_objects and _is_object(one.key)))
        steps = (_plain_step(one, self._max_bytes, is_kubernetes=self._has_objects) for one in keys)
        yield from map(self._restore_plain_keys, split_into_commits(steps, self._max_bytes))

    def _restore_plain_keys(self, steps: list[Step]) -> list[Step]:
        """Commit independent keys. A key that a client writes meanwhile keeps the client's value."""
        present = self._cluster.get_adjacent(step.key for step in steps)
        for step in steps:
            if step.writes and (current := present.get(step.key)):
                if current.value == step.writes[step.key] and not (current.lease and self._options.replace):
                    step.cancel(Action.KEEP, UNCHANGED_NOTE)
                elif self._options.replace:
                    step.action = Action.REPLACE
                else:
                    step.cancel(Action.KEEP, EXISTS_NOTE)
        revisions, _ = self._commit(steps, lambda key: present[key].mod_revision if key in present else 0)
        for step in steps:
            if revisions.get(step.key) == 0:
                step.cancel(Action.KEEP, "a client changed it during the restore")
        return steps

    def _restore_objects(self, plan: Plan) -> Iterator[list[Step]]:
        """Commit objects, and plan the remaining ones again whenever the cluster has changed under a plan."""
        written: list[tuple[Step, int]] = []
        futile_plans, conflict = 0, b""
        while futile_plans < _MAX_PLANS_WITHOUT_PROGRESS:
            waves, observed = self.plan() if conflict else plan
            futile_plans, conflict = futile_plans + 1, b""
            for steps in self._paced_commits(waves):
                revisions, conflict = self._commit(steps, observed.revision)
                # After a lost response, the retry conflicts with the keys of the first attempt.
                done = [step for step in steps if not conflict or revisions.get(step.key)]
                self._finished.update((step.key, step) for step in done)
                written += [(step, revisions[step.key]) for step in done if revisions and step.is_expected_to_stay]
                yield done
                if conflict:
                    self._let_controllers_catch_up()
                    break
                observed.record_writes(revisions)
                futile_plans = 0
            if not conflict:
                yield from self._verify(written)
                return
        raise RestoreRefused(reason=f"{_label(conflict)} keeps changing. Stop the client that writes it")

    def _verify(self, written: Sequence[tuple[Step, int]]) -> Iterator[list[Step]]:
        if written:
            time.sleep(VERIFICATION_DELAY_S)
            cluster = ObservedKeys(Keyring(self._cluster, self._tokens))
            if steps := list(vanished(written, cluster, self._choice.repetition)):
                yield steps

    def _paced_commits(self, waves: Iterable[list[Step]]) -> Iterator[list[Step]]:
        for number, wave in enumerate(waves):
            if number:
                self._let_controllers_catch_up()
            yield from split_into_commits(wave, self._max_bytes)

    def _let_controllers_catch_up(self) -> None:
        if not self._options.dry_run:
            time.sleep(WAVE_DELAY_S)

    def _commit(self, steps: Sequence[Step], revision_of: Callable[[bytes], int]) -> tuple[dict[bytes, int], bytes]:
        """Return each key's new revision, which is 0 if it was not written, and the key of a failed condition."""
        writes = {key: value for step in steps for key, value in step.writes.items()}
        if self._options.dry_run or not writes:
            return {}, b""
        request = RestoreKeysRequest(selection=str(self._choice), source=printable(self._choice.source_name))
        for key, value in writes.items():
            request.keys.add(key=key, value=value, mod_revision=revision_of(key))
        for key in sorted({key for step in steps for key in step.conditions}):
            request.conditions.add(key=key, mod_revision=revision_of(key))
        response = self._send(request)
        return dict(zip(writes, response.revisions, strict=True)), response.conflict


def _is_object(key: bytes) -> bool:
    return key.startswith(kubernetes.REGISTRY_PREFIX) and not kubernetes.is_internal(key)


def _label(key: bytes) -> str:
    return key.decode(errors="backslashreplace")


def _plain_step(old: KeyValue, max_bytes: int, *, is_kubernetes: bool) -> Step:
    step = Step(old.key, _label(old.key), Action.RESTORE, writes={old.key: old.value})
    if old.lease:
        step.cancel(Action.SKIP, LEASE_NOTE)
    elif is_kubernetes and kubernetes.is_internal(old.key):
        step.cancel(Action.SKIP, "it is internal state of Kubernetes or k3s")
    step.refuse_if_larger(max_bytes)
    return step
