"""How the Kubernetes API server stores objects in etcd.

This is the only module with that knowledge. It performs no I/O. The import contracts place it above
``api/``, so the server's request path treats all keys and values as opaque.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeVar

from google.protobuf.message import DecodeError, Message

from dqlite_py.pb import kubernetes_pb2 as pb

M = TypeVar("M", bound=Message)

REGISTRY_PREFIX: Final = b"/registry/"
COMPACT_REVISION_KEY: Final = b"compact_rev_key"  # with which the API servers agree on compactions
K3S_BOOTSTRAP_PREFIX: Final = b"/bootstrap/"
SYSTEM_NAMESPACE_KEY: Final = b"/registry/namespaces/kube-system"  # every cluster has it
NODE_PORTS_KEY: Final = b"/registry/ranges/servicenodeports"
# Before Kubernetes 1.33, these bitmaps take the place of IPAddress objects.
SERVICE_IPS_KEYS: Final = (b"/registry/ranges/serviceips", b"/registry/ranges/secondaryserviceips")
DEFINITIONS: Final = "customresourcedefinitions.apiextensions.k8s.io"

_PROTOBUF_MAGIC: Final = b"k8s\0"
# The names of k3s's keys end with a time, which contains colons.
_ENCRYPTION_HEADER: Final = re.compile(rb"k8s:enc:\w+:v\d+:(?:[^:]*T\d\d:\d\d:\d\d(?:Z|[+-]\d\d:\d\d)|[^:]*):")
_BUILT_IN_GROUPS: Final = ("", "apiextensions.k8s.io", "apiregistration.k8s.io")
_INTERNAL_KINDS: Final = frozenset(("ipaddresses", "masterleases", "peerserverleases", "ranges"))
_BINDING_ANNOTATIONS: Final = ("pv.kubernetes.io/bind-completed", "pv.kubernetes.io/bound-by-controller")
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


def prefix_of(qualified_kind: str) -> bytes:
    """Return the prefix of the keys of all objects of a kind."""
    return key_of(qualified_kind, "").encode() + b"/"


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


# --- values ---------------------------------------------------------------------------------------
def encryption_header(value: bytes) -> bytes:
    """Return the start of an encrypted value, which names its provider and key; empty for plaintext."""
    header = _ENCRYPTION_HEADER.match(value)
    return header[0] if header else b""


class Definition(NamedTuple):
    """The parts of a CustomResourceDefinition that decide whether a stored resource can be read."""

    kind: str
    is_namespaced: bool
    schemas: Mapping[str, Any]  # by version
    stored_versions: frozenset[str]
    has_conversion_webhook: bool
    webhook_service: ObjectKey | None
    used_versions: frozenset[str]  # those that the API server converts a stored resource to


@dataclass(slots=True, repr=False)  # the value may be that of a Secret
class StoredObject:
    """An unencrypted object. Built-in kinds are stored as protobuf, and custom resources as JSON."""

    value: bytes
    api_version: str
    kind: str
    metadata: pb.Metadata

    @property
    def version(self) -> str:
        """The API version without the group."""
        return self.api_version.rpartition("/")[2]

    @property
    def is_terminating(self) -> bool:
        """Whether the deletion of the object has begun."""
        return self.metadata.HasField("deletion_timestamp")

    @property
    def is_adoptable(self) -> bool:
        """Whether this is a ReplicaSet's pod or a StatefulSet's claim, which would be adopted if it had no owner."""
        owners = [(one.api_version, one.kind) for one in self.metadata.owner_references]
        if (self.api_version, self.kind, owners) == ("v1", "PersistentVolumeClaim", [("apps/v1", "StatefulSet")]):
            return True
        is_replica = (self.api_version, self.kind, owners) == ("v1", "Pod", [("apps/v1", "ReplicaSet")])
        return is_replica and self.read(pb.Pod).status.phase in ("Pending", "Running")

    def read(self, message_type: type[M]) -> M:
        """Parse a built-in object. Raises DecodeError if it is damaged or stored as JSON."""
        return message_type.FromString(_envelope(self.value).body)

    @contextmanager
    def edit(self, message_type: type[M]) -> Iterator[M]:
        """Yield the result of ``read``, and store any changes to it in ``value``."""
        message = self.read(message_type)
        yield message
        if message != self.read(message_type):
            self.value = encode_object(self.api_version, self.kind, message)

    def store_identity(self) -> None:
        """Write the UID, the generation and the owners' UIDs from ``metadata`` into ``value``."""
        new = self.metadata
        if self.value.startswith(_PROTOBUF_MAGIC):
            with self.edit(pb.Object) as message:
                message.metadata.MergeFrom(pb.Metadata(uid=new.uid, generation=new.generation or None))
                for reference, owner in zip(message.metadata.owner_references, new.owner_references, strict=True):
                    reference.uid = owner.uid
            return
        document = json.loads(self.value)
        document["metadata"] |= {"uid": new.uid, "generation": new.generation}
        for fields, owner in zip(document["metadata"].get("ownerReferences") or (), new.owner_references, strict=True):
            fields["uid"] = owner.uid
        if document != json.loads(self.value):
            self.value = json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode() + b"\n"

    def remove_owners(self) -> None:
        """Remove the owner references from the value of a built-in object."""
        with self.edit(pb.Object) as message:
            message.metadata.ClearField("owner_references")

    def unbind_claim(self) -> None:
        """Make a PersistentVolumeClaim pending, so that Kubernetes finds or provisions another volume."""
        with self.edit(pb.Claim) as claim:
            claim.spec.ClearField("volume_name")
            claim.status.CopyFrom(pb.Status(phase="Pending"))
            for name in _BINDING_ANNOTATIONS:
                claim.metadata.annotations.pop(name, None)

    def claim_prefixes(self, key: ObjectKey) -> list[bytes]:
        """Return the keys of the claims of the StatefulSet at ``key``, without their ordinals. Raises DecodeError."""
        names = (f"{one.metadata.name}-{key.name}-" for one in self.read(pb.StatefulSet).spec.volume_claim_templates)
        return [key_of("persistentvolumeclaims", name, key.namespace).encode() for name in names]

    def read_definition(self) -> Definition:
        """Parse a CustomResourceDefinition, which may be stored as v1beta1 or v1. Raises DecodeError."""
        try:
            document = json.loads(self.value)
            spec = document["spec"]
            conversion = spec.get("conversion", {})
            webhook = conversion.get("webhookClientConfig") or conversion.get("webhook", {}).get("clientConfig", {})
            service = webhook.get("service")
            return Definition(
                spec["names"]["kind"],
                spec["scope"] == "Namespaced",
                {one["name"]: one.get("schema") or spec.get("validation") for one in spec["versions"]},
                frozenset(document.get("status", {}).get("storedVersions") or ()),
                conversion.get("strategy") == "Webhook",
                key_of("services", service["name"], service["namespace"]) if service else None,
                frozenset(one["name"] for one in spec["versions"] if one.get("served") or one.get("storage")),
            )
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise DecodeError from error


def parse_object(value: bytes) -> StoredObject | None:
    """Parse the type and metadata of an object. Return None if the value is encrypted or is no object."""
    try:
        if value.startswith(b"{"):
            return _parse_json(value)
        envelope = _envelope(value)
        metadata = pb.Object.FromString(envelope.body).metadata
    except (DecodeError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return None
    return StoredObject(value, envelope.type.api_version, envelope.type.kind, metadata) if envelope.type.kind else None


def _parse_json(value: bytes) -> StoredObject:
    document = json.loads(value)
    fields = document["metadata"]
    metadata = pb.Metadata(uid=fields.get("uid"), generation=fields.get("generation"))
    if fields.get("deletionTimestamp"):
        metadata.deletion_timestamp.SetInParent()
    for one in fields.get("ownerReferences") or ():
        metadata.owner_references.add(api_version=one["apiVersion"], kind=one["kind"], name=one["name"], uid=one["uid"])
    return StoredObject(value, str(document["apiVersion"]), str(document["kind"]), metadata)


def _envelope(value: bytes) -> pb.Envelope:
    if not value.startswith(_PROTOBUF_MAGIC):
        raise DecodeError
    return pb.Envelope.FromString(value[len(_PROTOBUF_MAGIC) :])


def encode_object(api_version: str, kind: str, body: Message) -> bytes:
    """Return the stored form of a built-in object."""
    envelope = pb.Envelope(type=pb.Envelope.Type(api_version=api_version, kind=kind), body=body.SerializeToString())
    return _PROTOBUF_MAGIC + envelope.SerializeToString()


def encode_ip_address(api_version: str, address: str, service: ObjectKey, uid: str, unix_s: float) -> bytes:
    """Return the IPAddress object with which the API server reserves a Service's address."""
    labels = {
        "ipaddress.kubernetes.io/ip-family": "IPv6" if ":" in address else "IPv4",
        "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
    }
    metadata = pb.Metadata(name=address, uid=uid, labels=labels, creation_timestamp=pb.Time(seconds=int(unix_s)))
    parent = pb.IpAddress.Parent(resource=service.kind, namespace=service.namespace, name=service.name)
    body = pb.IpAddress(metadata=metadata, spec=pb.IpAddress.Spec(parent=parent))
    return encode_object(api_version, "IPAddress", body)
