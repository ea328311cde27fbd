"""The plan for restoring Kubernetes objects. It reads the source and the cluster, and writes nothing.

A restore bypasses the API server, so the plan has to keep the invariants that the API server would enforce.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, cached_property
from itertools import groupby
from typing import Final

from google.protobuf.message import DecodeError

from dqlite_py import kubernetes
from dqlite_py.cli.key_restore.addresses import Address, AddressAllocator, addresses_of
from dqlite_py.cli.key_restore.encryption import Keyring, Reencrypter
from dqlite_py.cli.key_restore.keyspace import RestoreRefused
from dqlite_py.cli.key_restore.observed import ObservedKeys
from dqlite_py.cli.key_restore.steps import EXISTS_NOTE, LEASE_NOTE, UNCHANGED_NOTE, Action, Step
from dqlite_py.kubernetes import (
    CLAIMS,
    DEFINITIONS,
    VOLUMES,
    Definition,
    ObjectKey,
    StoredObject,
    key_of,
    parse_key,
    prefix_of,
)
from dqlite_py.pb import kubernetes_pb2 as pb
from dqlite_py.pb.kv_pb2 import KeyValue

# Controllers create the default ServiceAccount as soon as the namespace exists, and pods need the other kinds.
_FIRST_KINDS: Final = (DEFINITIONS, "namespaces", "serviceaccounts", "endpoints", "services", "configmaps", "secrets")
_ROOT_CA_NAME: Final = "kube-root-ca.crt"  # a ConfigMap that is created along with the default ServiceAccount
_WORKLOADS: Final = ("cronjobs", "daemonsets", "deployments", "jobs", "pods", "replicasets", "statefulsets")
# An old value would make resources unreadable, release a volume, or misstate what is running.
_NEVER_REPLACED: Final = (DEFINITIONS, CLAIMS, VOLUMES, "leases", "nodes", "pods", "servicecidrs")
_STABLE_VERSION: Final = re.compile(r"v\d+")
_MAX_DEPENDENCY_DEPTH: Final = 100
_DECRYPTION_ADVICE: Final = (
    "If k3s encrypted it with aescbc, run the command as root on a k3s server, and pass any earlier token with "
    "--k3s-token-file"
)


class _NotWritten(Exception):
    """Ends the planning of one object. The arguments are those of ``Step.cancel``."""


@dataclass(slots=True)
class _Object:
    key: ObjectKey
    old: KeyValue
    content: StoredObject | None  # None if the value cannot be decrypted
    step: Step
    needs: list[_Object] = field(default_factory=list)  # the planned objects that must not return later
    wave: int = 0
    has_cyclic_owners: bool = False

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
        self._finished: Collection[bytes] = ()
        self._objects: dict[bytes, _Object] = {}
        self._depth = 0
        self._read_old = cache(source.keyspace.get)
        self._current = cache(cluster.parse)
        self._definitions = cache(self._read_definitions)
        self._kinds_in_group = cache(self._read_kinds)

    def plan(self, selected: Iterable[KeyValue], finished: Collection[bytes] = ()) -> list[list[Step]]:
        """Return the steps for the selected objects and their missing dependencies, except those ``finished``.

        The steps are ordered and divided into waves. The garbage collector must see each wave before the next.
        Raises RestoreRefused if a namespace is terminating.
        """
        self._selected, self._finished = {one.key: one for one in selected if one.key not in finished}, finished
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
        step = Step(old.key, str(key), Action.RESTORE, notes, family=old.key)
        self._objects[old.key] = one = _Object(key, old, self._source.parse(old.value), step)
        self._depth += 1
        try:
            self._check_source(one)
            self._check_existing(one)
            self._prepare(one)
        except _NotWritten as decision:
            step.cancel(*decision.args)
        except (DecodeError, ValueError):  # such as an invalid IP address
            step.cancel(Action.REFUSE, "it or an object that it depends on is damaged, or has an unknown format")
        self._depth -= 1
        return one

    def _check_source(self, one: _Object) -> None:
        if one.old.lease:
            raise _NotWritten(Action.SKIP, LEASE_NOTE)
        if one.content and one.content.is_terminating:
            raise _NotWritten(Action.SKIP, "it was already being deleted")
        if self._depth > _MAX_DEPENDENCY_DEPTH:
            raise _NotWritten(Action.REFUSE, "its chain of owners is too long")

    def _check_existing(self, one: _Object) -> None:
        """Keep an existing object, or prepare to replace it as an update through the API server would."""
        stored, current, content = self._cluster.get(one.old.key), self._current(one.old.key), one.content
        if stored is None:
            return
        if current and current.is_terminating:
            _refuse_terminating_namespace(one.key)
            if one.key.qualified_kind == "pods" and current.metadata.owner_references:
                raise _NotWritten(Action.SKIP, "it is still terminating, and its controller replaces it")
            first = "make sure that its volume has the policy Retain, and " * (one.key.qualified_kind == CLAIMS)
            raise _NotWritten(Action.REFUSE, f"it is still terminating; {first}repeat the restore when it is gone")
        if current and content and one.key.qualified_kind == CLAIMS:
            with suppress(DecodeError):  # a claim in another format is kept like any object
                self._check_recreated_claim(content, current)
        if stored.value == one.old.value or (current and content and current.value == content.value):
            raise _NotWritten(Action.KEEP, UNCHANGED_NOTE)
        if not self._replace:
            raise _NotWritten(Action.KEEP, EXISTS_NOTE)
        if one.key.qualified_kind in _NEVER_REPLACED:
            raise _NotWritten(Action.KEEP, f"{EXISTS_NOTE}, and this kind is never replaced")
        is_recreated = stored.create_revision != one.old.create_revision
        if is_recreated and content is None and kubernetes.encryption_header(one.old.value):
            # Its former UID and owners would return, and the garbage collector could delete it.
            raise _NotWritten(
                Action.REFUSE, f"it was recreated, so it must be decrypted to keep its UID. {_DECRYPTION_ADVICE}"
            )
        one.step.action = Action.REPLACE
        if current and content:
            content.metadata.uid = current.metadata.uid
            content.metadata.generation = current.metadata.generation + 1 if current.metadata.generation else 0
            content.store_identity()
            if one.key.qualified_kind == "services":
                _keep_cluster_ips(content, current)

    def _prepare(self, one: _Object) -> None:
        """Check that the object will be readable and will stay, adapt it to the cluster, and set its write."""
        kind, content, step = one.key.qualified_kind, one.content, one.step
        if one.key.namespace:
            self._require(one, key_of("namespaces", one.key.namespace))
        if content:
            self._check_type(one, content)
            self._check_owners(one, content)
            if kind == CLAIMS:
                self._check_claim(one, content)
            elif kind == VOLUMES and content.read(pb.Volume).spec.reclaim_policy != "Retain":
                raise _NotWritten(Action.SKIP, "its reclaim policy deleted its storage")
            elif kind == "services":
                self._allocator.assign(step, content)
            elif kind == "statefulsets" and step.action is Action.RESTORE:
                self._require_claims(one, content)
        elif not kubernetes.encryption_header(one.old.value):
            raise DecodeError
        elif kind not in ("secrets", "configmaps"):
            raise _NotWritten(Action.REFUSE, "it is encrypted with an unknown key, so it cannot be checked")
        if one.is_written:
            step.writes[step.key] = self._encrypt(one)
            step.refuse_if_larger(self._max_request_bytes)

    def _encrypt(self, one: _Object) -> bytes:
        if one.key.qualified_kind == "secrets":
            one.step.conditions.update(self._bootstrap_keys)  # k3s changes them when it rotates its keys
        value = self._reencrypter.convert(one.key.qualified_kind, one.old.value, one.content)
        if value is None:
            raise _NotWritten(Action.REFUSE, f"the API server may be unable to decrypt it. {_DECRYPTION_ADVICE}")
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
    def _allocator(self) -> AddressAllocator:
        wanted: list[Address] = []
        for key, old in self._selected.items():
            if key.startswith(prefix_of("services")) and (service := self._source.parse(old.value)):
                wanted += addresses_of(service)
        return AddressAllocator(self._cluster, wanted)

    # --- dependencies -----------------------------------------------------------------------------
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

    def _require(self, one: _Object, key: ObjectKey) -> None:
        content = self._resolve(one, key)
        if content is None:
            raise _NotWritten(Action.REFUSE, f"it needs {key}, which cannot be restored")
        if content.is_terminating:
            _refuse_terminating_namespace(key)
            raise _NotWritten(Action.REFUSE, f"{key} is still terminating; repeat the restore when it is gone")
        one.step.conditions.add(key.encode())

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
                    raise _NotWritten(Action.REFUSE, f"the API server may no longer read {content.api_version}")
            return
        self._require(one, key)
        old, new = self._definitions(key.encode())
        if (new.kind, new.is_namespaced) != (content.kind, bool(one.key.namespace)):
            raise _NotWritten(Action.REFUSE, "its definition now has another kind or scope")
        if version not in new.schemas or (new.has_conversion_webhook and version not in new.stored_versions):
            raise _NotWritten(Action.REFUSE, f"its definition no longer stores version {version}")
        service = new.webhook_service if new.used_versions - {version} else None
        if service and not (service.encode() in self._selected or self._cluster.get(service.encode())):
            raise _NotWritten(Action.REFUSE, f"its conversion webhook {service} is gone; restore or install that first")
        if old.schemas.get(version) != new.schemas[version]:
            one.step.notes.append("its schema has changed, so check that it is still valid")

    def _read_definitions(self, key: bytes) -> tuple[Definition, Definition]:
        """Return a required definition as it was in the source, and as it will be in the cluster."""
        old = self._read_old(key)
        contents = (self._source.parse(old.value) if old else None, self._current(key))
        definitions = [one.read_definition() for one in contents if one]
        return definitions[0], definitions[-1]

    def _check_owners(self, one: _Object, content: StoredObject) -> None:
        """Ensure that an owner will exist, because the garbage collector deletes the object otherwise."""
        references = content.metadata.owner_references
        found = [self._attach(one, content, reference) for reference in references]
        if references and not any(found):
            owner = f"{references[0].kind} {references[0].name}"
            raise _NotWritten(Action.REFUSE, f"its owner, {owner}, is terminating or cannot be restored")

    def _attach(self, one: _Object, content: StoredObject, reference: pb.OwnerReference) -> bool:
        group = reference.api_version.rpartition("/")[0]
        kind = self._kinds_in_group(group).get(reference.kind) or kubernetes.built_in_kind(group, reference.kind)
        for namespace in (one.key.namespace, ""):
            key = key_of(kind, reference.name, namespace)
            owner = self._resolve(one, key)
            planned = self._objects.get(key.encode())
            if owner is None:  # an owner that cannot be decrypted is assumed to be the right one
                if self._cluster.get(key.encode()) or (planned and planned.is_written):
                    return True
                continue
            if owner.metadata.uid != reference.uid:
                reference.uid = owner.metadata.uid
                content.store_identity()
                one.step.notes.append(f"now owned by the recreated {key}")
            if planned and planned.step.action is Action.RESTORE:
                _follow_owner(one, planned)
            return not owner.is_terminating
        return False

    def _read_kinds(self, group: str) -> dict[str, str]:
        """Return the qualified names of the custom resources of an API group, by their kind."""
        definitions = self._source.keyspace.scan(prefix_of(DEFINITIONS), f".{group}".encode()) if "." in group else ()
        return {
            content.read_definition().kind: key.name
            for one in definitions
            if (key := parse_key(one.key)) and key.name.partition(".")[2] == group
            if (content := self._source.parse(one.value))
        }

    def _require_claims(self, one: _Object, stateful_set: StoredObject) -> None:
        """Restore a StatefulSet only after its claims, because it would create empty ones with their names."""
        for prefix in stateful_set.claim_prefixes(one.key):
            for old in self._source.keyspace.scan(prefix):
                key, claim = parse_key(old.key), self._source.parse(old.value)
                if not (key and claim and old.key[len(prefix) :].isdigit()) or claim.is_terminating:
                    continue
                is_dependent = any(owner.kind in ("StatefulSet", "Pod") for owner in claim.metadata.owner_references)
                if not is_dependent:
                    self._require(one, key)

    def _check_recreated_claim(self, old: StoredObject, current: StoredObject) -> None:
        """Name the volume that still has the data of a claim whose name another one has taken."""
        if old.metadata.uid == current.metadata.uid or not (name := old.read(pb.Claim).spec.volume_name):
            return
        volume = self._current(key_of(VOLUMES, name).encode())
        if volume and volume.read(pb.Volume).spec.claim.uid == old.metadata.uid:
            raise _NotWritten(
                Action.KEEP,
                f"it was recreated, and its former data is in the unused volume {name}. To bind that again, save any "
                f"new data, stop whatever recreates the claim, delete it, and repeat {self._repetition}",
            )

    def _check_claim(self, one: _Object, claim: StoredObject) -> None:
        """Keep a claim's binding if its volume is still available to it, and otherwise unbind it."""
        if not (name := claim.read(pb.Claim).spec.volume_name):
            return
        key = key_of(VOLUMES, name)
        one.step.conditions.add(key.encode())
        if volume := self._resolve(one, key):
            spec = volume.read(pb.Volume).spec
            is_own = spec.claim.uid == claim.metadata.uid
            if volume.is_terminating or (is_own and spec.reclaim_policy != "Retain"):
                raise _NotWritten(
                    Action.REFUSE,
                    f"its volume {name} is being deleted; set its reclaim policy to Retain at once to keep its "
                    "data, and repeat the restore",
                )
            reserved_for = (spec.claim.namespace, spec.claim.name)
            if is_own or (not spec.claim.uid and reserved_for in (("", ""), (one.key.namespace, one.key.name))):
                one.step.notes.append(f"binds volume {name} again")
                return
            if name.endswith(claim.metadata.uid):  # a provisioner would choose this name again, and do nothing
                claim.metadata.uid = str(uuid.uuid4())
                claim.store_identity()
                one.step.notes.append("gets a new UID")
        claim.unbind_claim()
        fate = "belongs to another claim" if volume else "was deleted"
        one.step.notes.append(f"its volume {name} {fate}, so it requests a new, EMPTY volume")


def _follow_owner(one: _Object, owner: _Object) -> None:
    """Schedule an object whose owner is restored too.

    If the garbage collector sees a dependent first, it checks the owner. It then deletes an owner whose own
    owner it remembers as deleted. Such an owner must therefore be seen before any reference to it.
    """
    assert one.content is not None
    assert owner.content is not None
    one.step.family = owner.step.family
    one.has_cyclic_owners |= owner.has_cyclic_owners or not owner.step.writes  # the owner is still being planned
    if owner.content.metadata.owner_references and not one.has_cyclic_owners:
        if one.content.is_adoptable:  # in a later wave, its owner would have replaced it already
            one.content.remove_owners()
        else:
            one.wave = max(one.wave, owner.wave + 1)


def _refuse_terminating_namespace(key: ObjectKey) -> None:
    if key.qualified_kind == "namespaces":
        raise RestoreRefused(
            reason=f"namespace {key.name} is still terminating, so Kubernetes would delete the restored objects. "
            "Run `dqlite-py snapshot save FILE` now to keep the history, and restore from FILE when the namespace "
            f"is gone. `kubectl describe namespace {key.name}` shows what delays that"
        )


def _keep_cluster_ips(service: StoredObject, current: StoredObject) -> None:
    """Give a replacement the addresses of the existing Service, because they are immutable."""
    existing = current.read(pb.Service).spec
    with service.edit(pb.Service) as edited:
        old, new = ([(ip == "None", ":" in ip) for ip in spec.cluster_ips] for spec in (edited.spec, existing))
        if old != new:
            raise _NotWritten(Action.REFUSE, "the existing Service has another type of address; delete it first")
        edited.spec.cluster_ip, edited.spec.cluster_ips[:] = existing.cluster_ip, existing.cluster_ips


def _rank(one: _Object) -> tuple[bool, int, bytes]:
    """Return the sort key of an object. An undecrypted one comes last, because its owners are unknown."""
    top = parse_key(one.step.family) or one.key
    kind = top.qualified_kind
    rank = len(_FIRST_KINDS) + (kind in _WORKLOADS or top.definition is not None)
    if kind in _FIRST_KINDS:
        rank = _FIRST_KINDS.index("serviceaccounts" if top.name == _ROOT_CA_NAME else kind)
    return one.content is None, rank, one.step.family


def _in_dependency_order(objects: Iterable[_Object]) -> Iterator[_Object]:
    """Yield each object after those that it needs. The dependencies of unwritten objects are left out."""
    seen: set[ObjectKey] = set()
    for root in objects:
        stack = [(root, False)]
        while stack:
            one, is_ready = stack.pop()
            if is_ready:
                yield one
            elif one.key not in seen:
                seen.add(one.key)
                stack += [(one, True), *((needed, False) for needed in one.needs if one.is_written)]
