"""How the Kubernetes API server stores objects in etcd."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dqlite_py.etcd.kubernetes.keys import (
    CLAIMS,
    COMPACT_REVISION_KEY,
    DEFINITIONS,
    K3S_BOOTSTRAP_PREFIX,
    NODE_PORTS_KEY,
    REGISTRY_PREFIX,
    SERVICE_IPS_KEYS,
    SYSTEM_NAMESPACE_KEY,
    VOLUMES,
    ObjectKey,
    built_in_kind,
    is_internal,
    key_of,
    parse_key,
    plural,
    prefix_of,
)

if TYPE_CHECKING:
    from dqlite_py.etcd.kubernetes.stored import (
        Definition,
        StoredObject,
        encode_ip_address,
        encode_object,
        encryption_header,
        parse_object,
    )

__all__ = [
    "CLAIMS",
    "COMPACT_REVISION_KEY",
    "DEFINITIONS",
    "K3S_BOOTSTRAP_PREFIX",
    "NODE_PORTS_KEY",
    "REGISTRY_PREFIX",
    "SERVICE_IPS_KEYS",
    "SYSTEM_NAMESPACE_KEY",
    "VOLUMES",
    "Definition",
    "ObjectKey",
    "StoredObject",
    "built_in_kind",
    "encode_ip_address",
    "encode_object",
    "encryption_header",
    "is_internal",
    "key_of",
    "parse_key",
    "parse_object",
    "plural",
    "prefix_of",
]


if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import ``stored`` on first use, because the installer needs ``keys`` before protobuf is installed."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from dqlite_py.etcd.kubernetes import stored

        return getattr(stored, name)
