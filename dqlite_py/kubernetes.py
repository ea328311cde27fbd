"""How the Kubernetes API server stores objects in etcd.

This is the only module with that knowledge. It performs no I/O. The import contracts place it above
``api/``, so the server's request path treats all keys and values as opaque.
"""

from __future__ import annotations

from typing import Final, NamedTuple

REGISTRY_PREFIX: Final = b"/registry/"

_DIRECTORY_BY_KIND: Final = {
    "endpoints": "services/endpoints",
    "ingresses": "ingress",
    "nodes": "minions",
    "replicationcontrollers": "controllers",
    "services": "services/specs",
}
"""The built-in kinds whose directory differs from their name."""
_KIND_BY_DIRECTORY: Final = {directory: kind for kind, directory in _DIRECTORY_BY_KIND.items()}


class ObjectKey(NamedTuple):
    """The parts of a Kubernetes object's key. They are users' text, and must be escaped for display."""

    group: str
    """The API group. It is empty for most built-in kinds, whose keys do not contain their group."""
    kind: str
    """The plural name of the resource, as kubectl accepts it, such as ``pods``."""
    namespace: str
    """Empty for a cluster-scoped object."""
    name: str

    @property
    def qualified_kind(self) -> str:
        """The kind with its group, such as ``pods`` or ``addons.k3s.cattle.io``."""
        return f"{self.kind}.{self.group}" if self.group else self.kind

    def encode(self) -> bytes:
        """Return the etcd key. This is the inverse of ``parse_key``."""
        directory = self.kind if self.group else _DIRECTORY_BY_KIND.get(self.kind, self.kind)
        parts = filter(None, (self.group, directory, self.namespace, self.name))
        return REGISTRY_PREFIX + "/".join(parts).encode()


def parse_key(key: bytes) -> ObjectKey | None:
    """Split ``/registry/[GROUP/]KIND/[NAMESPACE/]NAME``. Return None for any other key."""
    if not key.startswith(REGISTRY_PREFIX):
        return None
    try:
        directory, *rest = key[len(REGISTRY_PREFIX) :].decode().split("/")
    except UnicodeDecodeError:
        return None
    if not (directory and rest and all(rest)):
        return None
    if "." in directory:  # the group of a custom resource must contain a dot
        group, kind = directory, rest.pop(0)
    elif directory == "services":
        group, kind = "", _KIND_BY_DIRECTORY.get(f"services/{rest.pop(0)}", "")
    else:
        group, kind = "", _KIND_BY_DIRECTORY.get(directory, directory)
    if not kind or len(rest) not in (1, 2):
        return None
    return ObjectKey(group, kind, rest[0] if len(rest) == 2 else "", rest[-1])
