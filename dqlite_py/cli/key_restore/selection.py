"""The keys that a prefix, a namespace or an object selects."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass

from dqlite_py.cli.key_restore.encryption import Keyring
from dqlite_py.cli.key_restore.keyspace import Keyspace, RestoreRefused
from dqlite_py.cli.key_restore.options import KeyRestoreOptions
from dqlite_py.kubernetes import DEFINITIONS, REGISTRY_PREFIX, ObjectKey, StoredObject, key_of, parse_key, prefix_of
from dqlite_py.pb.kv_pb2 import KeyValue


@dataclass(frozen=True, slots=True)
class Selection:
    """A key prefix, or a root object with everything that Kubernetes deletes along with it."""

    prefix: bytes = REGISTRY_PREFIX
    kind: str = ""  # of the root, as the user wrote it; empty for a prefix
    name: str = ""
    namespace: str = ""

    @classmethod
    def from_options(cls, options: KeyRestoreOptions) -> Selection:
        """Return the selection of validated options."""
        if options.prefix is not None:
            return cls(os.fsencode(options.prefix))
        kind, _, name = (options.object_name or f"namespace/{options.namespace}").partition("/")
        if key_of("namespaces", name).is_of_kind(kind):
            return cls(kind="namespace", name=name)
        return cls(kind=kind, name=name, namespace=options.namespace or "")

    @classmethod
    def parents_of(cls, key: ObjectKey, content: StoredObject | None) -> Iterator[Selection]:
        """Yield the namespace, the definition and the owners of an object."""
        if key.namespace:
            yield cls(kind="namespace", name=key.namespace)
        if key.definition:
            yield cls(kind=DEFINITIONS, name=key.qualified_kind)
        for owner in content.metadata.owner_references if content else ():
            group = owner.api_version.rpartition("/")[0] or "core"
            yield cls(kind=f"{owner.kind}.{group}", name=owner.name, namespace=key.namespace)

    @property
    def is_namespace(self) -> bool:
        """Whether the root is a Namespace."""
        return self.kind == "namespace"

    @property
    def has_roots(self) -> bool:
        """Whether a namespace or an object is selected."""
        return bool(self.kind)

    def names(self, key: ObjectKey) -> bool:
        """Return whether the user named exactly this object."""
        return self._is_root(key)

    def __str__(self) -> str:
        if not self.kind:
            return f"prefix '{self.prefix.decode(errors='backslashreplace')}'"
        return f"{self.kind} {self.name}" + (f" in namespace {self.namespace}" if self.namespace else "")

    def roots(self, keyspace: Keyspace, *, all_versions: bool = False) -> Iterator[KeyValue]:
        """Yield the root object, if it exists. Raises RestoreRefused if its kind is ambiguous."""
        if not self.kind:
            return
        prefix = prefix_of("namespaces") if self.is_namespace else REGISTRY_PREFIX
        found: ObjectKey | None = None
        for one in keyspace.scan(prefix, f"/{self.name}".encode(), all_versions=all_versions):
            key = parse_key(one.key)
            if key and self._is_root(key):
                if found not in (None, key):
                    raise RestoreRefused(
                        reason=f"--object matches both {found} and {key}: write KIND.GROUP/NAME, with the group "
                        "'core' for a built-in kind"
                    )
                found = key
                yield one

    def _is_root(self, key: ObjectKey) -> bool:
        is_in_scope = key.namespace in ("", self.namespace or "default")
        return key.name == self.name and is_in_scope and key.is_of_kind(self.kind)

    def contents(self, keyspace: Keyspace, *, all_versions: bool = False) -> Iterator[KeyValue]:
        """Yield the keys with the prefix, or the objects in the selected namespace."""
        if not self.kind:
            yield from keyspace.scan(self.prefix, all_versions=all_versions)
        elif self.is_namespace:
            yield from _in_namespace(keyspace, self.name, all_versions=all_versions)

    def exists(self, state: Keyring) -> bool:
        """Return whether the prefix has keys, or the root exists and is not terminating."""
        if not self.kind:
            return any(self.contents(state.keyspace))
        roots = [state.parse(one.value) for one in self.roots(state.keyspace)]
        return any(root is None or not root.is_terminating for root in roots)

    def read(self, source: Keyring) -> Iterator[KeyValue]:
        """Yield every selected key once."""
        for root in self.roots(source.keyspace):
            yield root
            if not self.is_namespace:
                yield from _dependents(root, source)
        yield from self.contents(source.keyspace)


def _in_namespace(keyspace: Keyspace, namespace: str, *, all_versions: bool = False) -> Iterator[KeyValue]:
    for one in keyspace.scan(REGISTRY_PREFIX, f"/{namespace}/".encode(), all_versions=all_versions):
        if (key := parse_key(one.key)) and key.namespace == namespace:
            yield one


def _dependents(root: KeyValue, source: Keyring) -> Iterator[KeyValue]:
    """Yield the objects that the root owns or contains, directly or not, with one scan per generation."""
    root_key, keyspace = parse_key(root.key), source.keyspace
    assert root_key is not None
    seen, generation = {root.key}, [root]
    while generation:
        owners = {content.metadata.uid for one in generation if (content := source.parse(one.value))}
        containers = {parse_key(one.key) for one in generation}
        generation = []
        scope = _in_namespace(keyspace, root_key.namespace) if root_key.namespace else keyspace.scan(REGISTRY_PREFIX)
        for one in scope:
            if one.key in seen or not (key := parse_key(one.key)):
                continue
            content = source.parse(one.value)
            is_owned = content and any(owner.uid in owners for owner in content.metadata.owner_references)
            if is_owned or not containers.isdisjoint(key.containers):
                seen.add(one.key)
                generation.append(one)
        yield from generation
