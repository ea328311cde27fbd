"""The volumes that Kubernetes is about to erase. No restore brings their data back, so they are checked first."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from google.protobuf.message import DecodeError

from dqlite_py.admin.undo.kubernetes.encryption import Keyring
from dqlite_py.admin.undo.kubernetes.observed import ObservedKeys
from dqlite_py.admin.undo.selection import Selection
from dqlite_py.etcd.kubernetes import CLAIMS, VOLUMES, key_of, prefix_of
from dqlite_py.pb import kubernetes_pb2 as pb

_RETAIN_PATCH: Final = '{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'


def volume_warnings(selections: Sequence[Selection], cluster: Keyring) -> Iterator[str]:
    """Yield a warning, with the command that prevents it, for each volume that a deletion may still erase."""
    prefix, observed, unreadable = prefix_of(VOLUMES), ObservedKeys(cluster), 0
    if not any(one.may_have_objects for one in selections):
        return
    for stored in cluster.keyspace.scan(prefix):
        if (spec := _spec_of(cluster, stored.value)) is None:
            unreadable += 1
        elif spec.reclaim_policy != "Retain" and _ends(spec.claim, observed):
            name = stored.key.removeprefix(prefix).decode(errors="replace")
            yield (
                f"Kubernetes is about to erase volume {name} of the claim {spec.claim.namespace}/{spec.claim.name}. To "
                f"keep its data, run this now: {shlex.join(['kubectl', 'patch', 'pv', name, '-p', _RETAIN_PATCH])}"
            )
    if unreadable:
        yield f"Cannot read {unreadable} of the volumes. Check their reclaim policy with `kubectl get pv`."


def _spec_of(cluster: Keyring, value: bytes) -> pb.Volume.Spec | None:
    try:
        return volume.read(pb.Volume).spec if (volume := cluster.parse(value)) else None
    except DecodeError:
        return None


def _ends(reference: pb.Volume.ClaimReference, cluster: ObservedKeys) -> bool:
    """Return whether the claim to which a volume is bound is gone, or is being deleted."""
    if not reference.uid:
        return False
    claim = cluster.parse(key_of(CLAIMS, reference.name, reference.namespace).encode())
    if claim is None or claim.is_terminating or claim.metadata.uid != reference.uid:
        return True
    namespace = cluster.parse(key_of("namespaces", reference.namespace).encode())
    return namespace is not None and namespace.is_terminating
