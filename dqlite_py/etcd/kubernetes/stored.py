"""The values in which the API server stores objects."""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypeVar

import google_crc32c
import orjson
from google.protobuf.message import DecodeError, Message

from dqlite_py.etcd.kubernetes.declarations import declared_json, declared_metadata, declared_protobuf
from dqlite_py.etcd.kubernetes.json_fields import read_fields, write_fields
from dqlite_py.etcd.kubernetes.keys import ObjectKey, key_of
from dqlite_py.pb import kubernetes_pb2 as pb

M = TypeVar("M", bound=Message)

_PROTOBUF_MAGIC: Final = b"k8s\0"
# Since Kubernetes 1.38: the algorithm, and a CRC-32C of all other bytes.
_COMPRESSION_HEADER: Final = re.compile(rb"\0k8s(.)(.{4})", re.DOTALL)
_VERBATIM: Final = b"\0"  # for an object that compression would not shrink
_DEFLATE: Final = b"\1"  # the object's size precedes the stream
_VARINT: Final = re.compile(rb"[\x80-\xff]{0,4}[\0-\x7f]")
_MAX_OBJECT_BYTES: Final = 32 << 20  # ten times the API server's limit for a request
_CBOR_MAGIC: Final = b"\xd9\xd9\xf7"
# The names of k3s's keys end with a time, which contains colons.
_ENCRYPTION_HEADER: Final = re.compile(rb"k8s:enc:\w+:v\d+:(?:[^:]*T\d\d:\d\d:\d\d(?:Z|[+-]\d\d:\d\d)|[^:]*):")
_BINDING_ANNOTATIONS: Final = ("pv.kubernetes.io/bind-completed", "pv.kubernetes.io/bound-by-controller")
_DELETION_FINALIZERS: Final = ("foregroundDeletion", "orphan", "customresourcecleanup.apiextensions.k8s.io")
_MALFORMED: Final = (DecodeError, ValueError, LookupError, TypeError, AttributeError, RecursionError)
ACCOUNT_CREDENTIAL: Final = "kubernetes.io/service-account-token"  # the type of a token Secret
ACCOUNT_NAME: Final = "kubernetes.io/service-account.name"  # an annotation of a token Secret
ACCOUNT_UID: Final = "kubernetes.io/service-account.uid"
_BUILT_IN_VERSION: Final = re.compile(r"(\w+/|[\w.]+\.k8s\.io/)?\w+")
_ALWAYS_MANAGED: Final = frozenset((
    "CertificateSigningRequest", "CSINode", "CSIStorageCapacity", "Event", "IPAddress", "Lease", "LeaseCandidate",
    "PodCertificateRequest", "ResourceSlice", "VolumeAttachment",
))  # fmt: skip
_MANAGING_OWNERS: Final = {
    "ControllerRevision": ("DaemonSet", "StatefulSet"),
    "Job": ("CronJob", "HelmChart"),
    "Pod": ("DaemonSet", "Job", "Node", "ReplicaSet", "ReplicationController", "StatefulSet"),
    "ReplicaSet": ("Deployment",),
    "ResourceClaim": ("Pod",),
}
_MANAGEMENT_MARKS: Final = {  # labels or annotations
    "APIService": ("kube-aggregator.kubernetes.io/automanaged",),
    "DaemonSet": ("svccontroller.k3s.cattle.io/svcname",),
    "Endpoints": ("endpoints.kubernetes.io/managed-by", "endpoints.kubernetes.io/last-change-trigger-time"),
}


def encryption_header(value: bytes) -> bytes:
    """Return the start of an encrypted value, which names its provider and key; empty for plaintext."""
    header = _ENCRYPTION_HEADER.match(value)
    return header[0] if header else b""


def unknown_form(value: bytes) -> str:
    """Return the name of the form of a decrypted value if this module cannot read that form, or else nothing."""
    if (header := _COMPRESSION_HEADER.match(value)) and header[1] not in (_VERBATIM, _DEFLATE):
        return f"compression algorithm {ord(header[1])}"
    with suppress(DecodeError):
        return "CBOR" if _decompressed(value).startswith(_CBOR_MAGIC) else ""
    return ""


def _decompressed(value: bytes) -> bytes:
    """Return a decrypted value without its compression, if it has any. Raises DecodeError."""
    if not (header := _COMPRESSION_HEADER.match(value)):
        return value
    body = value[header.end() :]
    if header[2] != google_crc32c.value(value[: header.start(2)] + body).to_bytes(4, "little"):
        raise DecodeError
    if header[1] == _VERBATIM:
        return body
    if header[1] != _DEFLATE or not (size := _VARINT.match(body)):
        raise DecodeError
    if (size_bytes := sum((one & 0x7F) << 7 * place for place, one in enumerate(size[0]))) > _MAX_OBJECT_BYTES:
        raise DecodeError
    try:
        plain = zlib.decompressobj(-zlib.MAX_WBITS).decompress(body[size.end() :], size_bytes + 1)
    except zlib.error as error:
        raise DecodeError from error
    if len(plain) != size_bytes:
        raise DecodeError
    return plain


class Definition(NamedTuple):
    """The parts of a CustomResourceDefinition that decide whether a stored resource can be read."""

    kind: str
    is_namespaced: bool
    schemas: Mapping[str, Any]  # by version
    stored_versions: frozenset[str]
    has_conversion_webhook: bool
    webhook_service: ObjectKey | None
    used_versions: frozenset[str]  # those that the API server converts a stored resource to
    names: frozenset[str]  # the kind, the singular, the plural and the short names, in lower case


@dataclass(slots=True, repr=False)  # the value may be that of a Secret
class StoredObject:
    """An object without encryption and compression, which is stored as protobuf or as JSON."""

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
    def built_in_kind(self) -> str:
        """The kind if Kubernetes defines it, and otherwise empty. Custom resources may reuse a name such as Job."""
        return self.kind if _BUILT_IN_VERSION.fullmatch(self.api_version) else ""

    @property
    def release_status(self) -> str:
        """The status of a Helm release record, such as ``deployed``; empty for any other object."""
        labels = self.metadata.labels
        is_record = self.kind in ("Secret", "ConfigMap") and labels.get("owner") == "helm"
        return labels.get("status", "") if is_record else ""

    @property
    def is_uninstalling(self) -> bool:
        """Whether this is a release record that ``helm uninstall`` has marked."""
        return self.release_status in ("uninstalling", "uninstalled")

    @property
    def account_uid(self) -> str:
        """The UID of the ServiceAccount of a token Secret; empty for any other object."""
        return self.metadata.annotations.get(ACCOUNT_UID, b"").decode(errors="replace") if self.kind == "Secret" else ""

    @property
    def owner_uids(self) -> frozenset[str]:
        """The UIDs of the owners, including the ServiceAccount of a token Secret."""
        return frozenset(filter(None, (self.account_uid, *(one.uid for one in self.metadata.owner_references))))

    @property
    def is_managed(self) -> bool:
        """Whether a controller creates or deletes this object in normal operation. False if it is damaged."""
        kind, metadata = self.built_in_kind, self.metadata
        owners = metadata.owner_references
        if kind in _ALWAYS_MANAGED or any(one.kind in _MANAGING_OWNERS.get(kind, ()) for one in owners):
            return True
        if kind == "PersistentVolumeClaim":  # of an ephemeral volume; a pod may also own a StatefulSet's claim
            return any(one.kind == "Pod" and metadata.name.startswith(f"{one.name}-") for one in owners)
        if kind in ("Pod", "EndpointSlice"):
            return any(one.controller for one in owners)
        marks = _MANAGEMENT_MARKS.get(kind, ())
        return any(one in metadata.labels or one in metadata.annotations for one in marks) or self._awaits_cleanup()

    def _awaits_cleanup(self) -> bool:
        try:
            if self.built_in_kind == "Job":
                return self.read(pb.Job).spec.HasField("ttl_seconds_after_finished") and self.has_finished()
            if self.built_in_kind == "PersistentVolume":
                volume = self.read(pb.Volume)
                return volume.spec.reclaim_policy == "Delete" and volume.status.phase in ("Released", "Failed")
        except DecodeError:
            return False
        return False

    def has_finished(self) -> bool:
        """Return whether a Job or a pod has succeeded or failed for good. Raises DecodeError."""
        if self.kind == "Pod":
            return self.read(pb.Pod).status.phase in ("Succeeded", "Failed")
        conditions = self.read(pb.Job).status.conditions
        return any(one.type in ("Complete", "Failed") and one.status == "True" for one in conditions)

    def declaration(self) -> bytes:
        """Return a digest of the content, labels, annotations and owners' names, for comparing two versions.

        It ignores the status, controllers' bookkeeping and all other metadata, including the UID and the deletion
        timestamp. It depends on the storage format.
        """
        if self.is_json:
            content = declared_json(_read_json(self.value))
        else:
            content = declared_protobuf(self.kind, _envelope(self.value).body)
        return hashlib.blake2b(declared_metadata(self.metadata) + content, digest_size=16).digest()

    @property
    def is_json(self) -> bool:
        """Whether the object is stored as JSON."""
        return self.value.startswith(b"{")

    def read(self, message_type: type[M]) -> M:
        """Parse the fields that ``message_type`` describes. Raises DecodeError if they are damaged."""
        if not self.is_json:
            return message_type.FromString(_envelope(self.value).body)
        try:
            read_fields(json.loads(self.value), message := message_type())
        except _MALFORMED as error:
            raise DecodeError from error
        return message

    @contextmanager
    def edit(self, message_type: type[M]) -> Iterator[M]:
        """Yield the result of ``read``, and store any changes to it in ``value``."""
        old, new = self.read(message_type), self.read(message_type)
        yield new
        if new == old:
            return
        if self.is_json:
            write_fields(document := json.loads(self.value), old, new)
            self.value = json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode() + b"\n"
        else:
            self.value = encode_object(self.api_version, self.kind, new)

    def store_identity(self) -> None:
        """Write the UID, the generation and the owners' UIDs from ``metadata`` into ``value``."""
        new = self.metadata
        with self.edit(pb.Object) as message:
            message.metadata.MergeFrom(pb.Metadata(uid=new.uid, generation=new.generation or None))
            for reference, owner in zip(message.metadata.owner_references, new.owner_references, strict=True):
                reference.uid = owner.uid

    def remove_owners(self) -> None:
        """Remove the owner references."""
        self.metadata.ClearField("owner_references")
        with self.edit(pb.Object) as message:
            message.metadata.ClearField("owner_references")

    def cancel_deletion(self) -> None:
        """Make a terminating object an ordinary one again, which the API server does not allow."""
        with self.edit(pb.Object) as message:
            message.metadata.ClearField("deletion_timestamp")
            message.metadata.ClearField("deletion_grace_period_seconds")
            message.metadata.finalizers[:] = [
                one for one in self.metadata.finalizers if one not in _DELETION_FINALIZERS
            ]
        self.metadata = message.metadata
        # The API server refuses new objects in a namespace, or of a definition, whose status says that it terminates.
        if self.built_in_kind == "Namespace":
            self.reset_status(pb.Namespace, pb.Status(phase="Active"))
            with self.edit(pb.Namespace) as namespace:
                namespace.spec.finalizers[:] = dict.fromkeys([*namespace.spec.finalizers, "kubernetes"])
        elif self.built_in_kind == "CustomResourceDefinition" and self.is_json:
            document = json.loads(self.value)
            if conditions := (document.get("status") or {}).get("conditions"):
                conditions[:] = [one for one in conditions if one.get("type") != "Terminating"]
                self.value = json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode() + b"\n"

    def reset_status(self, message_type: type[Any], status: Message) -> None:
        """Replace the whole status, including the fields that ``message_type`` does not describe."""
        with self.edit(message_type) as message:
            message.ClearField("status")
        with self.edit(message_type) as message:
            message.MergeFrom(message_type(status=status))

    def unbind_claim(self) -> None:
        """Make a PersistentVolumeClaim pending, so that Kubernetes finds or provisions another volume."""
        self.reset_status(pb.Claim, pb.Status(phase="Pending"))
        with self.edit(pb.Claim) as claim:
            claim.spec.ClearField("volume_name")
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
            names = [*map(spec["names"].get, ("kind", "singular", "plural")), *(spec["names"].get("shortNames") or ())]
            return Definition(
                spec["names"]["kind"],
                spec["scope"] == "Namespaced",
                {one["name"]: one.get("schema") or spec.get("validation") for one in spec["versions"]},
                frozenset(document.get("status", {}).get("storedVersions") or ()),
                conversion.get("strategy") == "Webhook",
                key_of("services", service["name"], service["namespace"]) if service else None,
                frozenset(one["name"] for one in spec["versions"] if one.get("served") or one.get("storage")),
                frozenset(name.lower() for name in names if name),
            )
        except _MALFORMED as error:
            raise DecodeError from error


def parse_object(value: bytes) -> StoredObject | None:
    """Parse the type and metadata of an object. Return None if the value is encrypted or is no object."""
    try:
        if (value := _decompressed(value)).startswith(b"{"):
            return _parse_json(value)
        envelope = _envelope(value)
        metadata = pb.Object.FromString(envelope.body).metadata
    except _MALFORMED:
        return None
    return StoredObject(value, envelope.type.api_version, envelope.type.kind, metadata) if envelope.type.kind else None


@lru_cache(maxsize=1)  # a history takes the metadata of every status update, and then its declaration
def _read_json(value: bytes) -> Any:
    """Return a document that the caller must not change. Raises ValueError."""
    return orjson.loads(value)


def _parse_json(value: bytes) -> StoredObject:
    document = _read_json(value)
    read_fields(document["metadata"], metadata := pb.Metadata())
    return StoredObject(value, str(document["apiVersion"]), str(document["kind"]), metadata)


def _envelope(value: bytes) -> pb.Envelope:
    if not value.startswith(_PROTOBUF_MAGIC):
        raise DecodeError
    return pb.Envelope.FromString(value[len(_PROTOBUF_MAGIC) :])


def encode_object(api_version: str, kind: str, body: Message) -> bytes:
    """Return the stored form of a built-in object."""
    data = body.SerializeToString(deterministic=True)
    envelope = pb.Envelope(type=pb.Envelope.Type(api_version=api_version, kind=kind), body=data)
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
