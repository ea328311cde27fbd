"""The keys that a prefix, a namespace or an object selects."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

from google.protobuf.message import DecodeError

from dqlite_py.admin.undo.kubernetes.encryption import Keyring
from dqlite_py.admin.undo.request import KeyRestoreOptions
from dqlite_py.backup.past.paged_history import Keyspace, RestoreRefused
from dqlite_py.etcd.kubernetes import REGISTRY_PREFIX, ObjectKey, key_of, parse_key, parse_object, prefix_of
from dqlite_py.pb.kv_pb2 import KeyValue


@dataclass(frozen=True, slots=True)
class Selection:
    """A key prefix, or a root object with everything that Kubernetes deletes along with it."""

    prefix: bytes = REGISTRY_PREFIX
    kind: str = ""  # of the root, as the user wrote it; empty for a prefix
    name: str = ""
    namespace: str = ""
    aliases: frozenset[str] = frozenset()  # the custom resources that have ``kind`` as one of their names

    @classmethod
    def of_object(cls, text: str, namespace: str = "") -> Selection:
        """Return the selection of ``KIND/NAME``."""
        kind, _, name = text.partition("/")
        if key_of("namespaces", name).is_of_kind(kind):
            return cls(kind="namespace", name=name)
        return cls(kind=kind, name=name, namespace=namespace)

    def with_aliases(self, definitions: Iterable[tuple[bytes, bytes]]) -> Selection:
        """Return a selection that accepts the short names in these keys and values of CustomResourceDefinitions."""
        kind, _, group = self.kind.lower().partition(".")
        aliases = set()
        for key, value in definitions if self.is_object else ():
            name, content = parse_key(key), parse_object(value)
            if name and content and f'"{kind}"'.encode() in content.value.lower():
                with suppress(DecodeError):  # the plan refuses the resources of a damaged definition
                    if kind in content.read_definition().names and group in ("", name.name.partition(".")[2]):
                        aliases.add(name.name)
        return replace(self, aliases=frozenset(aliases))

    def options(self, *, as_object: bool) -> list[tuple[str, str]]:
        """Return the options that select this. Beside an object, a namespace must be written as one."""
        if not self.kind:
            return [("--prefix", os.fsdecode(self.prefix))]
        if self.is_namespace and not as_object:
            return [("--namespace", self.name)]
        return [("--namespace", self.namespace)] * bool(self.namespace) + [("--object", f"{self.kind}/{self.name}")]

    @property
    def is_namespace(self) -> bool:
        """Whether the root is a Namespace."""
        return self.kind == "namespace"

    @property
    def is_object(self) -> bool:
        """Whether the root is an object other than a Namespace."""
        return bool(self.kind) and not self.is_namespace

    @property
    def may_have_objects(self) -> bool:
        """Whether any of Kubernetes' keys can be selected."""
        return REGISTRY_PREFIX.startswith(self.prefix) or self.prefix.startswith(REGISTRY_PREFIX)

    def names(self, key: ObjectKey) -> bool:
        """Return whether an object is the root."""
        if self.is_namespace:
            return key == key_of("namespaces", self.name)
        is_named = key.name == self.name and key.namespace in ("", self.namespace or "default")
        return is_named and (key.qualified_kind in self.aliases or key.is_of_kind(self.kind))

    def matches(self, key: bytes) -> bool:
        """Return whether a key has the prefix, is the root, or is in the selected namespace."""
        if not self.kind:
            return key.startswith(self.prefix)
        name = parse_key(key) if self.name.encode() in key else None
        return name is not None and (self.names(name) or (self.is_namespace and name.namespace == self.name))

    def __str__(self) -> str:
        if not self.kind:
            return f"prefix '{self.prefix.decode(errors='backslashreplace')}'"
        return f"{self.kind} {self.name}" + (f" in namespace {self.namespace}" if self.namespace else "")

    def roots(self, keyspace: Keyspace) -> Iterator[KeyValue]:
        """Yield the root object, if it exists. Raises RestoreRefused if its kind is ambiguous."""
        if not self.kind:
            return
        prefix = prefix_of("namespaces") if self.is_namespace else REGISTRY_PREFIX
        found: ObjectKey | None = None
        for one in keyspace.scan(prefix, f"/{self.name}".encode()):
            key = parse_key(one.key)
            if key and self.names(key):
                if found not in (None, key):
                    raise RestoreRefused(
                        reason=f"--object matches both {found} and {key}: write KIND.GROUP/NAME, with the group "
                        "'core' for a built-in kind"
                    )
                found = key
                yield one

    def contents(self, keyspace: Keyspace) -> Iterator[KeyValue]:
        """Yield the keys with the prefix, or the objects in the selected namespace."""
        if not self.kind:
            yield from keyspace.scan(self.prefix)
        elif self.is_namespace:
            yield from _in_namespace(keyspace, self.name)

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


def selections_of(options: KeyRestoreOptions) -> list[Selection]:
    """Return the distinct selections of validated options; by default, all keys."""
    if options.objects:
        found = (Selection.of_object(one, place) for one in options.objects for place in options.namespaces or ("",))
        return list(dict.fromkeys(found))
    if options.namespaces:
        return [Selection.of_object(f"namespace/{one}") for one in dict.fromkeys(options.namespaces)]
    return [Selection(one) for one in outermost(map(os.fsencode, options.prefixes or ("",)))]


def outermost(prefixes: Iterable[bytes]) -> list[bytes]:
    """Return the prefixes that no other contains, in order."""
    kept: list[bytes] = []
    for one in sorted(prefixes):
        if not (kept and one.startswith(kept[-1])):
            kept.append(one)
    return kept


def _in_namespace(keyspace: Keyspace, namespace: str) -> Iterator[KeyValue]:
    for one in keyspace.scan(REGISTRY_PREFIX, f"/{namespace}/".encode()):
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
            is_owned = content and not owners.isdisjoint(content.owner_uids)
            if is_owned or not containers.isdisjoint(key.containers):
                seen.add(one.key)
                generation.append(one)
        yield from generation
