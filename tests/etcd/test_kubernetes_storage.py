"""The layout of Kubernetes' keys and values."""

from __future__ import annotations

import json

import pytest

from dqlite_py.etcd.kubernetes import ObjectKey, encode_object, parse_key, parse_object
from dqlite_py.etcd.kubernetes.selectors import matches, selector_of
from dqlite_py.pb import kubernetes_pb2 as pb


@pytest.mark.parametrize(
    ("key", "parts"),
    [
        (b"/registry/pods/shop/web.1", ("", "pods", "shop", "web.1")),
        (b"/registry/namespaces/shop", ("", "namespaces", "", "shop")),
        (b"/registry/minions/n1", ("", "nodes", "", "n1")),
        (b"/registry/services/specs/shop/web", ("", "services", "shop", "web")),
        (b"/registry/services/endpoints/shop/web", ("", "endpoints", "shop", "web")),
        (b"/registry/example.test/tills/shop/one", ("example.test", "tills", "shop", "one")),
        (b"/registry/example.test/shop/one", ("example.test", "shop", "", "one")),
        (b"/registry/longhorn.io/nodes/shop/n1", ("longhorn.io", "nodes", "shop", "n1")),
    ],
)
def test_the_key_of_an_object_is_split_and_joined(key, parts):
    assert parse_key(key) == parts
    assert ObjectKey(*parts).encode() == key


@pytest.mark.parametrize(
    "path", [b"", b"health", b"pods/", b"/a", b"pods//a", b"pods/a/b/c", b"a.b/c", b"services/a/b", b"pods/\xff"]
)
def test_other_keys_are_not_objects(path):
    assert parse_key(b"/registry/" + path) is None
    assert parse_key(b"/bootstrap/" + path) is None


def from_json(kind, version="v1", **fields):
    return parse_object(json.dumps({"apiVersion": version, "kind": kind, "metadata": {}, **fields}).encode())


def owned_by(kind, **metadata):
    return {"metadata": {"ownerReferences": [{"kind": kind, "name": "db-0", "controller": True}], **metadata}}


def test_an_edit_of_json_keeps_unknown_fields():
    service = from_json("Service", spec={"clusterIPs": ["a"], "clusterIP": "a", "ports": [{"port": 1, "nodePort": 2}]})
    with service.edit(pb.Service) as fields:
        fields.spec.cluster_ips.append("b")
        fields.spec.ClearField("cluster_ip")
        fields.spec.ports[0].node_port += 1
    assert json.loads(service.value)["spec"] == {"clusterIPs": ["a", "b"], "ports": [{"port": 1, "nodePort": 3}]}


@pytest.mark.parametrize(("kind", "count"), [("Service", 1), ("Job", 1), ("ConfigMap", 2), ("RoleBinding", 2)])
def test_the_third_field_is_declared_unless_it_is_the_status(kind, count):
    versions = [parse_object(encode_object("v1", kind, pb.RawObject(third=[one]))) for one in (b"a", b"b")]
    assert len({one.declaration() for one in versions}) == count


@pytest.mark.parametrize(
    ("change", "is_declared"),
    [
        ({"status": {"replicas": 1}}, False),
        ({"metadata": {"finalizers": ["a"], "managedFields": [{}], "generation": 2, "uid": "new"}}, False),
        ({"metadata": {"annotations": {"deployment.kubernetes.io/revision": "2"}}}, False),
        ({"metadata": {"annotations": {"team": "a"}}}, True),
        ({"metadata": {"labels": {"team": "a"}}}, True),
        ({"spec": {"replicas": 1}}, True),
    ],
)
def test_a_declaration_ignores_the_changes_of_controllers(change, is_declared):
    assert (from_json("Deployment", **change).declaration() != from_json("Deployment").declaration()) == is_declared


@pytest.mark.parametrize(
    ("kind", "fields", "is_managed"),
    [
        ("Pod", {}, False),
        ("Pod", owned_by("Till"), True),
        ("Secret", owned_by("Till"), False),
        ("Job", owned_by("CronJob"), True),
        ("Job", owned_by("CronJob") | {"version": "batch.example.test/v1"}, False),
        ("Job", {"spec": {"ttlSecondsAfterFinished": 0}}, False),
        ("Job", {"spec": "damaged"}, False),
        ("PersistentVolumeClaim", owned_by("Pod", name="db-0-scratch"), True),
        ("PersistentVolumeClaim", owned_by("Pod", name="data-db-0"), False),
        (
            "PersistentVolume",
            {"spec": {"persistentVolumeReclaimPolicy": "Delete"}, "status": {"phase": "Released"}},
            True,
        ),
    ],
)
def test_objects_that_come_and_go_in_normal_operation_are_managed(kind, fields, is_managed):
    assert from_json(kind, **fields).is_managed == is_managed


def test_a_definition_has_all_the_names_that_kubectl_accepts():
    spec = {"names": {"kind": "Till", "plural": "tills", "shortNames": ["tl"]}, "scope": "Cluster", "versions": []}
    assert from_json("CustomResourceDefinition", spec=spec).read_definition().names == {"till", "tills", "tl"}


@pytest.mark.parametrize(
    ("operator", "values", "matching"),
    [("In", ["a"], ["a"]), ("NotIn", ["a"], ["b", ""]), ("Exists", [], ["a", "b"]), ("DoesNotExist", [], [""])],
)
def test_a_selector_evaluates_its_expressions(operator, values, matching):
    spec = {"selector": {"matchExpressions": [{"key": "app", "operator": operator, "values": values}]}}
    selector = selector_of(from_json("DaemonSet", spec=spec))
    assert [one for one in ("a", "b", "") if matches(selector, {"app": one} if one else {})] == matching
