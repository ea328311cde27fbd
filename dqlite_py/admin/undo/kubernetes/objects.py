"""The plan for restoring Kubernetes objects. It reads the source and the cluster, and writes nothing.

A restore bypasses the API server, so the plan has to keep the invariants that the API server would enforce.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass, field
from functools import cache, cached_property
from itertools import groupby
from typing import Final

from google.protobuf.message import DecodeError

from dqlite_py.admin.undo.kubernetes import addresses, claims
from dqlite_py.admin.undo.kubernetes.controllers import NAMING_ADVICE, Fate, controller_of, leave_to_controller
from dqlite_py.admin.undo.kubernetes.encryption import OPAQUE_KINDS, Keyring, Reencrypter
from dqlite_py.admin.undo.kubernetes.identities import OwnerIdentities, follow_account, renew_uid
from dqlite_py.admin.undo.kubernetes.observed import ObservedKeys
from dqlite_py.admin.undo.kubernetes.reruns import hold_back_work, release_notes
from dqlite_py.admin.undo.kubernetes.running_pods import RunningPods
from dqlite_py.admin.undo.kubernetes.steps import (
    EXISTS_NOTE,
    LEASE_NOTE,
    UNCHANGED_NOTE,
    Action,
    LeftToController,
    NotWritten,
    Step,
)
from dqlite_py.backup.past.paged_history import RestoreRefused
from dqlite_py.etcd import kubernetes
from dqlite_py.etcd.kubernetes import (
    CLAIMS,
    DEFINITIONS,
    VOLUMES,
    ObjectKey,
    StoredObject,
    key_of,
    parse_key,
    prefix_of,
)
from dqlite_py.etcd.kubernetes.stored import ACCOUNT_CREDENTIAL, ACCOUNT_NAME, Definition
from dqlite_py.pb import kubernetes_pb2 as pb
from dqlite_py.pb.kv_pb2 import KeyValue

# Controllers create the default ServiceAccount as soon as the namespace exists, and pods need the other kinds.
_FIRST_KINDS: Final = (DEFINITIONS, "namespaces", "serviceaccounts", "endpoints", "services", "configmaps", "secrets")
_ROOT_CA_NAME: Final = "kube-root-ca.crt"  # a ConfigMap that is created along with the default ServiceAccount
_WORKLOADS: Final = ("cronjobs", "daemonsets", "deployments", "jobs", "pods", "replicasets", "statefulsets")
# An old value would make resources unreadable, release a volume, or misstate what is running.
NEVER_REPLACED: Final = (DEFINITIONS, CLAIMS, VOLUMES, "jobs", "leases", "nodes", "pods", "servicecidrs")
_STABLE_VERSION: Final = re.compile(r"v\d+")
_MAX_DEPENDENCY_DEPTH: Final = 100


@dataclass(slots=True)
class _Object:
    key: ObjectKey
    old: KeyValue
    content: StoredObject | None  # None if the value cannot be decrypted
    step: Step
    needs: list[_Object] = field(default_factory=list)  # the planned objects that must not return later
    wave: int = 0
    has_cyclic_owners: bool = False
    has_remembered_owner: bool = False  # an owner returns with a UID that the garbage collector may know as deleted

    @property
    def is_written(self) -> bool:
        return self.step.action in (Action.RESTORE, Action.REPLACE)


class ObjectPlanner:
    """Makes one plan. A new planner is needed after the cluster has changed."""

    def __init__(
        self, source: Keyring, cluster: ObservedKeys, max_request_bytes: int, repetition: str, *, replace: bool
    ) -> None:
        self._repetition = repetition
        self._source = source
        self._cluster = cluster
        self._max_request_bytes = max_request_bytes
        self._replace = replace
        self._reencrypter = Reencrypter(source, cluster.keyring)
        self._selected: dict[bytes, KeyValue] = {}
        self._named: set[ObjectKey] = set()
        self._finished: Mapping[bytes, Step] = {}
        self._identities = OwnerIdentities(source, cluster.keyring)
        self._pods = RunningPods(source, cluster.keyring, self._selected)
        self._objects: dict[bytes, _Object] = {}
        self._depth = 0
        self._read_old = cache(source.keyspace.get)
        self._current = cache(cluster.parse)
        self._definitions = cache(self._read_definitions)
        self._kinds_in_group = cache(self._read_kinds)

    def plan(
        self, selected: Iterable[KeyValue], is_named: Callable[[ObjectKey], bool], finished: Mapping[bytes, Step]
    ) -> list[list[Step]]:
        """Return the steps for the selected objects and their missing dependencies, except those ``finished``.

        The steps are ordered and divided into waves. The garbage collector must see each wave before the next.
        Raises RestoreRefused if a namespace is terminating.
        """
        self._finished = finished
        for old in selected:
            self._identities.add_dependent(self._source.parse(old.value))
            if old.key not in finished:
                self._selected[old.key] = old
        self._named = {key for key in map(parse_key, self._selected) if key and is_named(key)}
        self._cluster.prefetch(self._selected)
        roots = [self._plan(one) for one in self._selected.values()]
        last_wave = max((one.wave for one in roots), default=0)
        owners = {needed.key for one in self._objects.values() for needed in one.needs}
        for one in roots:
            if one.content is None and one.key not in owners:  # any object may be its owner
                one.wave = last_wave
        ordered = sorted(_in_dependency_order(sorted(roots, key=_rank)), key=lambda one: one.wave)
        for one in ordered:
            if one.is_written and one.content and one.key.qualified_kind == "services":
                self._allocator.reserve(one.step, one.key, one.content)
            one.step.conditions.update(one.step.writes)
        return [[one.step for one in wave] for _, wave in groupby(ordered, lambda one: one.wave)]

    def _plan(self, old: KeyValue) -> _Object:
        if old.key in self._objects:
            return self._objects[old.key]
        key = parse_key(old.key)
        assert key is not None
        notes = [] if old.key in self._selected else ["a restored object depends on it"]
        step = Step(old.key, str(key), Action.RESTORE, notes, old=old, family=old.key)
        self._objects[old.key] = one = _Object(key, old, self._source.parse(old.value), step)
        self._identities.add_dependent(one.content)
        self._depth += 1
        try:
            self._check_source(one)
            self._check_existing(one)
            self._prepare(one)
        except NotWritten as decision:
            step.cancel(*decision.args)
        except LeftToController as decision:
            step.cancel(Action.KEEP if step.action is Action.REPLACE else Action.SKIP, *decision.args)
            step.is_left_to_controller = True
        except (DecodeError, ValueError):  # such as an invalid IP address
            step.cancel(Action.REFUSE, "it or an object that it depends on is damaged, or has an unknown format")
        self._depth -= 1
        step.is_expected_to_stay = one.is_written and not (one.content and one.content.is_managed)
        if one.is_written or (one.content is None and EXISTS_NOTE in step.notes):
            step.notes += release_notes(key, one.content)
        if not (one.is_written or (step.is_left_to_controller and key in self._named)):
            one.needs.clear()
        return one

    def _check_source(self, one: _Object) -> None:
        if one.old.lease:
            raise NotWritten(Action.SKIP, LEASE_NOTE)
        if one.content and one.content.is_terminating:
            raise NotWritten(Action.SKIP, "it was already being deleted")
        if self._depth > _MAX_DEPENDENCY_DEPTH:
            raise NotWritten(Action.REFUSE, "its chain of owners is too long")

    def _check_existing(self, one: _Object) -> None:
        """Keep an existing object, or prepare to replace it as an update through the API server would."""
        stored, current, content = self._cluster.get(one.old.key), self._current(one.old.key), one.content
        if stored is None:
            return
        if current and current.is_terminating:
            self._check_terminating(one, current)
            return
        if current and content and one.key.qualified_kind == CLAIMS:
            self._check_recreated_claim(content, current)
        if stored.value == one.old.value or (current and content and current.value == content.value):
            raise NotWritten(Action.KEEP, UNCHANGED_NOTE)
        if current and content and current.is_uninstalling and not content.is_uninstalling:
            one.step.notes.append(f"Helm had marked the release as {current.release_status}")
        elif not self._replace:
            raise NotWritten(Action.KEEP, EXISTS_NOTE)
        if one.key.qualified_kind in NEVER_REPLACED:
            raise NotWritten(Action.KEEP, f"{EXISTS_NOTE}, and this kind is never replaced")
        is_recreated = stored.create_revision != one.old.create_revision
        if is_recreated and content is None and kubernetes.encryption_header(one.old.value):
            # Its former UID and owners would return, and the garbage collector could delete it.
            advice = self._reencrypter.advice(one.key.qualified_kind, one.old.value)
            raise NotWritten(Action.REFUSE, f"it was recreated, so it must be decrypted to keep its UID. {advice}")
        one.step.action = Action.REPLACE
        if current and content:
            _keep_identity(content, current)

    def _check_terminating(self, one: _Object, current: StoredObject) -> None:
        """Cancel the deletion of a volume that waits for its claim. Any other deletion has to end first."""
        _refuse_terminating_namespace(one.key)
        kind = one.key.qualified_kind
        if kind == "pods" and current.metadata.owner_references:
            raise LeftToController("it is still terminating, and its controller replaces it")
        if kind != VOLUMES or not claims.is_in_use(one.step, one.key, current, self._cluster):
            advice = claims.TERMINATING_ADVICE.get(kind, "")
            raise NotWritten(
                Action.REFUSE, f"it is still terminating; {advice}repeat {self._repetition} when it is gone"
            )
        one.content = copy(current)
        one.content.cancel_deletion()
        one.step.notes.append("its deletion is cancelled, because its claim still uses it")

    def _prepare(self, one: _Object) -> None:
        """Check that the object will be readable and will stay, adapt it to the cluster, and set its write."""
        content, step = one.content, one.step
        if content:
            self._respect_controllers(one, content)
        if one.key.namespace:
            self._require(one, key_of("namespaces", one.key.namespace))
        if content:
            self._check_type(one, content)
            if step.action is Action.RESTORE and self._identities.needs_new_uid(one.key, content):
                renew_uid(step, content)
            self._check_owners(one, content)
            self._adapt(one, content)
        elif form := self._source.unknown_form(one.old.value):
            raise NotWritten(Action.REFUSE, f"it is stored with {form}, which this version cannot read")
        elif not kubernetes.encryption_header(one.old.value):
            raise DecodeError
        elif one.key.qualified_kind not in OPAQUE_KINDS:
            raise NotWritten(Action.REFUSE, "it is encrypted with an unknown key, so it cannot be checked")
        if one.is_written:
            step.writes[step.key] = self._encrypt(one)
            step.refuse_if_larger(self._max_request_bytes)

    def _respect_controllers(self, one: _Object, content: StoredObject) -> None:
        fate, kind = self._controller_fate(one, content), one.key.qualified_kind
        current = self._current(one.old.key) if one.step.action is Action.REPLACE else None
        if current and (content.is_managed or current.is_managed) and kind != "endpoints":
            raise LeftToController(f"{EXISTS_NOTE}, and a controller manages it")
        if one.key not in self._named:
            leave_to_controller(content, fate, self._cluster.now_s)
            if kind == "endpoints":
                self._check_endpoints(one.key, content)
        elif kind == "pods" and fate is not Fate.NO_OWNER:
            self._check_owners(one, content)  # they return in its place
            leave_to_controller(content, fate, self._cluster.now_s)
        if one.step.action is Action.RESTORE:
            self._pods.protect(one.step, one.key, content, fate, self._cluster.now_s)

    def _check_endpoints(self, key: ObjectKey, endpoints: StoredObject) -> None:
        service_key = key._replace(kind="services").encode()
        service = self._old_object(service_key) or self._current(service_key)
        if service.read(pb.Service).spec.selector if service else endpoints.is_managed:
            raise LeftToController("Kubernetes derives it from the Service's selector")

    def _adapt(self, one: _Object, content: StoredObject) -> None:
        """Apply the rules of the object's kind."""
        key, step = one.key, one.step
        match key.qualified_kind:
            case kubernetes.CLAIMS if volume := claims.volume_of(content):
                step.conditions.add(volume.encode())
                claims.bind_claim(step, key, content, self._resolve(one, volume))
            case kubernetes.VOLUMES:
                if not (claims.is_retained(content) or claims.is_in_use(step, key, content, self._cluster)):
                    raise NotWritten(Action.SKIP, "its reclaim policy deleted its storage")
            case "services":
                self._allocator.assign(step, content)
            case "nodes":
                self._pod_cidrs.assign(step, content)
            case "statefulsets" if step.action is Action.RESTORE:
                self._require_claims(one, content)
            case "secrets" if content.account_uid and content.read(pb.Secret).type == ACCOUNT_CREDENTIAL:
                name = content.metadata.annotations.get(ACCOUNT_NAME, b"").decode()
                follow_account(step, content, self._require(one, key_of("serviceaccounts", name, key.namespace)))
            case "jobs" if self._pods.count_adopted(key, content):
                step.notes.append("continues to run")  # a suspension would stop its pods
            case _:
                hold_back_work(step, key, content, self._current(step.key), self._cluster.now_s)

    def _encrypt(self, one: _Object) -> bytes:
        if one.key.qualified_kind == "secrets":
            one.step.conditions.update(self._bootstrap_keys)  # k3s changes them when it rotates its keys
        value = self._reencrypter.convert(one.key.qualified_kind, one.old.value, one.content)
        if value is None:
            advice = self._reencrypter.advice(one.key.qualified_kind, one.old.value)
            raise NotWritten(Action.REFUSE, f"the API server may be unable to decrypt it. {advice}")
        if kubernetes.encryption_header(value) != kubernetes.encryption_header(one.old.value):
            one.step.notes.append("converted to the cluster's current encryption")
        return value

    @cached_property
    def _bootstrap_keys(self) -> list[bytes]:
        keyspace = self._cluster.keyring.keyspace
        keys = [one.key for one in keyspace.scan(kubernetes.K3S_BOOTSTRAP_PREFIX)]
        self._cluster.prefetch(keys)
        return keys

    @cached_property
    def _pod_cidrs(self) -> addresses.PodCidrs:
        return addresses.PodCidrs(self._cluster)

    @cached_property
    def _allocator(self) -> addresses.AddressAllocator:
        values = (old.value for key, old in self._selected.items() if key.startswith(prefix_of("services")))
        wanted = (one for each in map(self._source.parse, values) if each for one in addresses.addresses_of(each))
        return addresses.AddressAllocator(self._cluster, wanted)

    # --- dependencies -----------------------------------------------------------------------------
    def _old_object(self, key: bytes) -> StoredObject | None:
        old = self._selected.get(key) or self._read_old(key)
        return self._source.parse(old.value) if old else None

    def _resolve(self, dependent: _Object, key: ObjectKey) -> StoredObject | None:
        """Return the object that will have ``key``, and plan its restore if it is missing."""
        encoded = key.encode()
        if self._cluster.get(encoded) or encoded in self._finished:
            return self._current(encoded)
        old = self._selected.get(encoded)
        if old is None and key.qualified_kind != "nodes":  # a machine registers itself
            old = self._read_old(encoded)
        if old is None or not (needed := self._plan(old)).is_written:
            return None
        dependent.needs.append(needed)
        dependent.wave = max(dependent.wave, needed.wave)
        return needed.content

    def _require(self, one: _Object, key: ObjectKey) -> StoredObject:
        content = self._resolve(one, key)
        if content is None:
            raise NotWritten(Action.REFUSE, f"it needs {key}, which cannot be restored")
        if content.is_terminating:
            _refuse_terminating_namespace(key)
            raise NotWritten(Action.REFUSE, f"{key} is still terminating; repeat the restore when it is gone")
        one.step.conditions.add(key.encode())
        return content

    def _check_type(self, one: _Object, content: StoredObject) -> None:
        version = content.version
        if (key := one.key.definition) is None:
            if kubernetes.plural(content.kind) != one.key.kind:
                raise DecodeError
            # The built-in kinds with a group in their key are stored as v1beta1 by every release.
            if not (one.key.group or _STABLE_VERSION.fullmatch(version)):
                newest = self._reencrypter.newest(one.key.qualified_kind)
                example = self._current(newest.key) if newest else None
                if not example or example.api_version != content.api_version:
                    raise NotWritten(Action.REFUSE, f"the API server may no longer read {content.api_version}")
            return
        self._require(one, key)
        old, new = self._definitions(key.encode())
        if (new.kind, new.is_namespaced) != (content.kind, bool(one.key.namespace)):
            raise NotWritten(Action.REFUSE, "its definition now has another kind or scope")
        if version not in new.schemas or (new.has_conversion_webhook and version not in new.stored_versions):
            raise NotWritten(Action.REFUSE, f"its definition no longer stores version {version}")
        service = new.webhook_service if new.used_versions - {version} else None
        if service and not (service.encode() in self._selected or self._cluster.get(service.encode())):
            raise NotWritten(Action.REFUSE, f"its conversion webhook {service} is gone; restore or install that first")
        if old.schemas.get(version) != new.schemas[version]:
            one.step.notes.append("its schema has changed, so check that it is still valid")

    def _read_definitions(self, key: bytes) -> tuple[Definition, Definition]:
        """Return a required definition as it was in the source, and as it will be in the cluster."""
        contents = (self._old_object(key), self._current(key))
        definitions = [one.read_definition() for one in contents if one]
        return definitions[0], definitions[-1]

    def _check_owners(self, one: _Object, content: StoredObject) -> None:
        """Ensure that an owner will exist, because the garbage collector deletes the object otherwise."""
        references = content.metadata.owner_references
        found = [self._attach(one, content, reference) for reference in references]
        if not references or any(found):
            return
        owner = f"{references[0].kind} {references[0].name}"
        if not any(map(self._is_left_to_controller, self._owner_keys(one, references[0]))):
            raise NotWritten(Action.REFUSE, f"its owner, {owner}, is terminating or cannot be restored")
        if one.key.qualified_kind == "pods":
            raise LeftToController(f"its owner, {owner}, does not return")
        if one.key not in self._named and one.key.qualified_kind not in ("secrets", CLAIMS):
            raise LeftToController(f"its owner, {owner}, does not return; {NAMING_ADVICE}")
        content.remove_owners()
        one.step.notes.append(f"no longer owned by {owner}, which does not return")

    def _is_left_to_controller(self, key: ObjectKey) -> bool:
        planned = self._objects.get(key.encode())
        step = planned.step if planned else self._finished.get(key.encode())
        return step is not None and step.is_left_to_controller

    def _owner_keys(self, one: _Object, reference: pb.OwnerReference) -> list[ObjectKey]:
        """Return the keys that an owner can have. A reference does not say whether the owner is cluster-scoped."""
        group = reference.api_version.rpartition("/")[0]
        kind = self._kinds_in_group(group).get(reference.kind) or kubernetes.built_in_kind(group, reference.kind)
        return [key_of(kind, reference.name, namespace) for namespace in (one.key.namespace, "")]

    def _controller_fate(self, one: _Object, content: StoredObject) -> Fate:
        if (reference := controller_of(content)) is None:
            return Fate.NO_OWNER
        for key in map(ObjectKey.encode, self._owner_keys(one, reference)):
            if (stored := self._cluster.get(key)) and (owner := self._current(key)) and not owner.is_terminating:
                is_same = owner.metadata.uid == reference.uid and stored.create_revision <= one.old.mod_revision
                return Fate.SURVIVED if is_same else Fate.RECREATED
            if key in self._selected:
                return Fate.RETURNING
        return Fate.GONE if one.old.key in self._selected else Fate.RETURNING  # a dependency brings its own owner

    def _attach(self, one: _Object, content: StoredObject, reference: pb.OwnerReference) -> bool:
        for key in self._owner_keys(one, reference):
            owner = self._resolve(one, key)
            planned = self._objects.get(key.encode())
            if owner is None:  # an owner that cannot be decrypted is assumed to be the right one
                if self._cluster.get(key.encode()) or (planned and planned.is_written):
                    return True
                continue
            if planned and planned.step.action is Action.RESTORE:
                one.has_remembered_owner |= owner.metadata.uid == reference.uid
                _follow_owner(one, planned)
            elif owner.metadata.uid != reference.uid:
                one.step.notes.append(f"now owned by the recreated {key}")
            if owner.metadata.uid != reference.uid:
                reference.uid = owner.metadata.uid
                content.store_identity()
            return not owner.is_terminating
        return False

    def _read_kinds(self, group: str) -> dict[str, str]:
        """Return the qualified names of the custom resources of an API group, by their kind."""
        return {
            content.read_definition().kind: key.name
            for state in ((self._cluster.keyring, self._source) if "." in group else ())
            for encoded, content in state.objects(prefix_of(DEFINITIONS), f".{group}".encode())
            if (key := parse_key(encoded)) and key.name.partition(".")[2] == group
        }

    def _require_claims(self, one: _Object, stateful_set: StoredObject) -> None:
        """Restore a StatefulSet only after its claims, because it would create empty ones with their names."""
        for prefix in stateful_set.claim_prefixes(one.key):
            for encoded, claim in self._source.objects(prefix):
                key = parse_key(encoded)
                is_dependent = any(owner.kind in ("StatefulSet", "Pod") for owner in claim.metadata.owner_references)
                if key and encoded[len(prefix) :].isdigit() and not (is_dependent or claim.is_terminating):
                    self._require(one, key)

    def _check_recreated_claim(self, old: StoredObject, current: StoredObject) -> None:
        """Name the volume that still has the data of a claim whose name another one has taken."""
        key = claims.volume_of(old)
        if key is None or key == claims.volume_of(current):
            return
        existing = self._current(key.encode())
        if (volume := existing or self._old_object(key.encode())) and (existing or claims.is_retained(volume)):
            claims.name_unused_volume(old, volume, self._repetition)


def is_controlling(key: bytes) -> bool:
    """Return whether an object is a workload or a custom resource, for which a controller may create others."""
    return bool((name := parse_key(key)) and (name.qualified_kind in _WORKLOADS or name.definition))


def _follow_owner(one: _Object, owner: _Object) -> None:
    """Schedule an object whose owner is restored too.

    If the garbage collector sees a dependent first, it checks the owner. It then deletes an owner whose own
    owner it remembers as deleted. Such an owner must therefore be seen before any reference to it.
    """
    one.step.family = owner.step.family
    one.has_cyclic_owners |= owner.has_cyclic_owners or not owner.step.writes  # the owner is still being planned
    # Before a later wave, a StatefulSet would create empty claims.
    if owner.has_remembered_owner and not one.has_cyclic_owners and one.key.qualified_kind != CLAIMS:
        one.wave = max(one.wave, owner.wave + 1)


def _refuse_terminating_namespace(key: ObjectKey) -> None:
    if key.qualified_kind == "namespaces":
        raise RestoreRefused(
            reason=f"namespace {key.name} is still terminating, so Kubernetes would delete the restored objects. "
            "Run `dqlite-py snapshot save FILE` now to keep the history, and restore from FILE when the namespace "
            f"is gone. `kubectl describe namespace {key.name}` shows what delays that"
        )


def _keep_identity(replacement: StoredObject, current: StoredObject) -> None:
    replacement.metadata.uid = current.metadata.uid
    replacement.metadata.generation = current.metadata.generation + 1 if current.metadata.generation else 0
    replacement.store_identity()
    if replacement.built_in_kind == "Service":
        addresses.keep_cluster_ips(replacement, current)


def _rank(one: _Object) -> tuple[bool, int, bytes]:
    """Return the sort key of an object. An undecrypted one comes last, because its owners are unknown."""
    top = parse_key(one.step.family) or one.key
    kind = top.qualified_kind
    rank = len(_FIRST_KINDS) + is_controlling(top.encode())
    if kind in _FIRST_KINDS:
        rank = _FIRST_KINDS.index("serviceaccounts" if top.name == _ROOT_CA_NAME else kind)
    return one.content is None, rank, one.step.family


def _in_dependency_order(objects: Iterable[_Object]) -> Iterator[_Object]:
    """Yield each object after those that it needs."""
    seen: set[ObjectKey] = set()
    for root in objects:
        stack = [(root, False)]
        while stack:
            one, is_ready = stack.pop()
            if is_ready:
                yield one
            elif one.key not in seen:
                seen.add(one.key)
                stack += [(one, True), *((needed, False) for needed in one.needs)]
