"""The UIDs of restored owners.

The garbage collector remembers the UID of a deleted owner until it restarts or evicts the entry. Whenever it
checks a dependent that refers to such a UID, it deletes the dependent without looking for the owner.
"""

from __future__ import annotations

import uuid
from functools import cache
from typing import Final

from dqlite_py.admin.undo.kubernetes.encryption import OPAQUE_KINDS, Keyring
from dqlite_py.admin.undo.kubernetes.steps import Action, NotWritten, Step
from dqlite_py.etcd.kubernetes import CLAIMS, REGISTRY_PREFIX, VOLUMES, ObjectKey, StoredObject, prefix_of
from dqlite_py.etcd.kubernetes.stored import ACCOUNT_UID
from dqlite_py.pb import kubernetes_pb2 as pb

# These UIDs also appear in bindings, selectors, tokens and the names of load balancers.
_KINDS_WITH_FIXED_UID: Final = (
    CLAIMS,
    VOLUMES,
    "jobs",
    "namespaces",
    "nodes",
    "serviceaccounts",
    "services",
    "volumesnapshots.snapshot.storage.k8s.io",
)


class OwnerIdentities:
    """Decides for one plan which missing objects return with a new UID."""

    def __init__(self, source: Keyring, cluster: Keyring) -> None:
        self._source = source
        self._cluster = cluster
        self._owners: set[str] = set()
        self._has_opaque_objects = cache(self._find_opaque_objects)
        self._owners_in_use = cache(self._read_owners_in_use)

    def add_dependent(self, content: StoredObject | None) -> None:
        """Note an old object, whose owners the collector may remember."""
        if content:
            self._owners |= content.owner_uids

    def needs_new_uid(self, key: ObjectKey, content: StoredObject) -> bool:
        """Return whether an object had dependents, and the restore can update every reference to it."""
        return (
            content.metadata.uid in self._owners
            and key.qualified_kind not in _KINDS_WITH_FIXED_UID
            and not self._has_opaque_objects(key.namespace)
            and content.metadata.uid not in self._owners_in_use(key.namespace)
        )

    def _find_opaque_objects(self, namespace: str) -> bool:
        scans = (self._source.keyspace.scan(prefix_of(kind, namespace)) for kind in OPAQUE_KINDS)
        return any(self._source.parse(one.value) is None for scan in scans for one in scan)

    def _read_owners_in_use(self, namespace: str) -> set[str]:
        objects = self._cluster.objects(REGISTRY_PREFIX, f"/{namespace}/".encode() if namespace else b"")
        return {uid for _, one in objects if not one.is_terminating for uid in one.owner_uids}


def renew_uid(step: Step, content: StoredObject) -> None:
    """Give an object a new UID."""
    content.metadata.uid = str(uuid.uuid4())
    content.store_identity()
    step.notes.append("gets a new UID")


def follow_account(step: Step, secret: StoredObject, account: StoredObject) -> None:
    """Give a token Secret to its recreated ServiceAccount. Raises NotWritten instead of replacing a valid token."""
    if secret.account_uid == account.metadata.uid:
        return
    if step.action is Action.REPLACE:
        raise NotWritten(Action.KEEP, "its ServiceAccount was recreated, so the old token is invalid")
    with secret.edit(pb.Secret) as fields:
        fields.metadata.annotations[ACCOUNT_UID] = account.metadata.uid.encode()
        fields.data.pop("token", None)
    step.notes.append("its ServiceAccount was recreated, so Kubernetes issues a NEW token; give that to its clients")
