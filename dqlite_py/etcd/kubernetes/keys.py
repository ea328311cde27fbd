"""The keys of Kubernetes' objects, and the names of their kinds."""

from __future__ import annotations

import hashlib
import re
from typing import Final, NamedTuple

REGISTRY_PREFIX: Final = b"/registry/"
COMPACT_REVISION_KEY: Final = b"compact_rev_key"  # with which the API servers agree on compactions
K3S_BOOTSTRAP_PREFIX: Final = b"/bootstrap/"
SYSTEM_NAMESPACE_KEY: Final = b"/registry/namespaces/kube-system"  # every cluster has it
NODE_PORTS_KEY: Final = b"/registry/ranges/servicenodeports"
# Before Kubernetes 1.33, these bitmaps take the place of IPAddress objects.
SERVICE_IPS_KEYS: Final = (b"/registry/ranges/serviceips", b"/registry/ranges/secondaryserviceips")
CLAIMS: Final = "persistentvolumeclaims"
VOLUMES: Final = "persistentvolumes"
RELEASE_RECORD: Final = "sh.helm.release.v1."  # begins the names of the objects in which Helm records releases
DEFINITIONS: Final = "customresourcedefinitions.apiextensions.k8s.io"

_BUILT_IN_GROUPS: Final = ("", "apiextensions.k8s.io", "apiregistration.k8s.io")
_INTERNAL_KINDS: Final = frozenset(("ipaddresses", "masterleases", "peerserverleases", "ranges"))
_KIND_BY_SHORT_NAME: Final = {
    "cj": "cronjobs",
    "cm": "configmaps",
    "crd": "customresourcedefinitions",
    "deploy": "deployments",
    "ds": "daemonsets",
    "hpa": "horizontalpodautoscalers",
    "ing": "ingresses",
    "netpol": "networkpolicies",
    "ns": "namespaces",
    "pdb": "poddisruptionbudgets",
    "po": "pods",
    "pv": "persistentvolumes",
    "pvc": "persistentvolumeclaims",
    "rs": "replicasets",
    "sa": "serviceaccounts",
    "sc": "storageclasses",
    "sts": "statefulsets",
    "svc": "services",
}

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

    @property
    def definition(self) -> ObjectKey | None:
        """The CustomResourceDefinition of a custom resource; None for a built-in kind."""
        return None if self.group in _BUILT_IN_GROUPS else key_of(DEFINITIONS, self.qualified_kind)

    @property
    def containers(self) -> list[ObjectKey]:
        """The objects whose deletion deletes this one, although it has no owner reference to them."""
        namespace = key_of("namespaces", self.namespace) if self.namespace else None
        service = self._replace(kind="services") if self.qualified_kind == "endpoints" else None
        return [one for one in (namespace, self.definition, service) if one]

    def is_of_kind(self, text: str) -> bool:
        """Return whether a user's ``KIND[.GROUP]``, in the singular or plural, can mean this object's kind."""
        kind, _, group = text.lower().partition(".")
        is_built_in = "." not in group or group.endswith(".k8s.io")
        fits_group = group in ("", self.group) if self.group else is_built_in
        return fits_group and self.kind in (kind, plural(kind), _KIND_BY_SHORT_NAME.get(kind))

    def __str__(self) -> str:
        return "/".join(filter(None, (self.qualified_kind, self.namespace, self.name)))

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


def key_of(qualified_kind: str, name: str, namespace: str = "") -> ObjectKey:
    """Return the key of an object whose kind is given as ``ObjectKey.qualified_kind``."""
    kind, _, group = qualified_kind.partition(".")
    return ObjectKey(group, kind, namespace, name)


def prefix_of(qualified_kind: str, namespace: str = "") -> bytes:
    """Return the prefix of the keys of all objects of a kind, or of those in one namespace."""
    return key_of(qualified_kind, "", namespace).encode() + b"/"


def plural(kind: str) -> str:
    """Return the regular resource name for a kind, such as ``networkpolicies`` for ``NetworkPolicy``."""
    kind = re.sub(r"(?<![aeiou])y$", "ie", kind.lower())
    return kind if kind == "endpoints" else kind + ("es" if kind.endswith(("s", "x", "ch", "sh")) else "s")


def built_in_kind(group: str, kind: str) -> str:
    """Return ``ObjectKey.qualified_kind`` for a built-in type, such as ``deployments`` for apps' ``Deployment``."""
    return ObjectKey(group if group in _BUILT_IN_GROUPS else "", plural(kind), "", "").qualified_kind


def is_internal(key: bytes) -> bool:
    """Return whether a key holds state of the API servers or of k3s, which an old value would corrupt."""
    if parsed := parse_key(key):
        return parsed.qualified_kind in _INTERNAL_KINDS
    return key == COMPACT_REVISION_KEY or key.startswith((K3S_BOOTSTRAP_PREFIX, REGISTRY_PREFIX))


def bootstrap_key(secret: str) -> str:
    """Return the key under which k3s stores the data that ``secret`` encrypts."""
    return f"/bootstrap/{hashlib.sha256(secret.encode()).hexdigest()[:12]}"
