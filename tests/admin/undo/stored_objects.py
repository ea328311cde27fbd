"""Kubernetes' objects in a ``MemoryCluster``."""

from __future__ import annotations

import json

from dqlite_py.admin.undo.kubernetes.encryption import Keyring
from dqlite_py.backup.past.paged_history import Keyspace
from dqlite_py.etcd import kubernetes
from dqlite_py.etcd.kubernetes import encode_object, key_of, plural
from dqlite_py.pb import kubernetes_pb2 as pb
from dqlite_py.server.status.formatting import format_timestamp

SHOP = b"/registry/namespaces/shop"
TILL = b"/registry/example.test/tills/shop/one"
TILLS = key_of(kubernetes.DEFINITIONS, "tills.example.test").encode()
TERMINATING = {"deletion_timestamp": {"seconds": 1}}
TYPES = {"Service": pb.Service, "ServiceCIDR": pb.ServiceCidr, "StatefulSet": pb.StatefulSet}
TYPES |= {"PersistentVolume": pb.Volume, "PersistentVolumeClaim": pb.Claim, "Secret": pb.Secret, "Node": pb.Node}
TYPES |= {"Namespace": pb.Namespace}
TYPES |= {"Deployment": pb.Workload, "ReplicaSet": pb.Workload, "Pod": pb.Pod, "Job": pb.Job, "CronJob": pb.CronJob}


def add(cluster, kind, path, *, owner=b"", spec=None, fields=None, version="v1", header=b"", **metadata):
    """Store a built-in object at ``[NAMESPACE/]NAME``, and return its key."""
    namespace, _, name = path.rpartition("/")
    body = TYPES.get(kind, pb.Object)(metadata={"uid": f"{kind}/{path}", **metadata}, **{"spec": spec} if spec else {})
    body.MergeFrom(type(body)(**fields or {}))
    if owner:
        found, owner_name = read(cluster, owner), kubernetes.parse_key(owner).name
        body.metadata.owner_references.add(
            api_version=found.api_version, kind=found.kind, name=owner_name, uid=found.metadata.uid, controller=True
        )
    key = key_of(plural(kind), name, namespace).encode()
    cluster.put(key, keyring(cluster).encrypt(header, encode_object(version, kind, body)))
    return key


def pause(cluster):
    """Let a minute pass, and return a time within it."""
    cluster.now_s += 60
    return format_timestamp(cluster.now_s - 30)


def edit(cluster, path, text, kind="ConfigMap", **options):
    return add(cluster, kind, path, labels={"text": text}, **options)


def text_of(cluster, key):
    return read(cluster, key).metadata.labels["text"]


def keyring(cluster):
    return Keyring(Keyspace(cluster.call, ""), ["token", "new-token"])


def read(cluster, key):
    return keyring(cluster).parse(cluster.state()[key])


def define_tills(cluster, version="v1", scope="Namespaced", schema=None, **metadata):
    spec = {"names": {"kind": "Till"}, "scope": scope, "versions": [{"name": version, "schema": schema}]}
    document = {"apiVersion": "apiextensions.k8s.io/v1beta1", "kind": "CustomResourceDefinition", "spec": spec}
    cluster.put(TILLS, json.dumps({**document, "metadata": {"uid": "tills", **metadata}}).encode())


def add_till(cluster):
    define_tills(cluster)
    cluster.put(TILL, b'{"apiVersion": "example.test/v1", "kind": "Till", "metadata": {"uid": "till"}}')


def add_web(cluster):
    deployment = add(cluster, "Deployment", "shop/web", generation=1)
    replicas = add(cluster, "ReplicaSet", "shop/web-1", owner=deployment)
    return deployment, replicas, add(cluster, "Pod", "shop/web-1-a", owner=replicas)


def delete_shop(cluster):
    """Delete the namespace as Kubernetes does, and return the earlier state."""
    before = cluster.state()
    add(cluster, "Namespace", "shop", **TERMINATING)
    cluster.delete(*(key for key in before if b"/shop/" in key), SHOP)
    return before
