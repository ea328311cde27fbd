"""The rules for restoring Kubernetes objects, in one process. ``make k3s`` checks them against real k3s."""

from __future__ import annotations

import json
import os
import random
import time
import zlib
from base64 import b64encode
from types import SimpleNamespace

import google_crc32c
import pytest

from dqlite_py.admin.undo import restorer
from dqlite_py.admin.undo.kubernetes import encryption
from dqlite_py.admin.undo.kubernetes.addresses import addresses_of
from dqlite_py.etcd import kubernetes
from dqlite_py.etcd.kubernetes import NODE_PORTS_KEY, encode_object, key_of, parse_object
from dqlite_py.etcd.kubernetes.json_fields import write_fields
from dqlite_py.etcd.kubernetes.k3s_cipher import encrypt_bootstrap
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from dqlite_py.etcd.kubernetes.stored import ACCOUNT_CREDENTIAL, ACCOUNT_NAME, ACCOUNT_UID
from dqlite_py.pb import kubernetes_pb2 as pb
from tests.admin.undo.memory_cluster import LEASE
from tests.admin.undo.stored_objects import (
    SHOP,
    TERMINATING,
    TILL,
    TILLS,
    TYPES,
    add,
    add_till,
    add_web,
    define_tills,
    delete_shop,
    keyring,
    read,
)


def declarations(state, *without):
    return {key: parse_object(value).declaration() for key, value in state.items() if key not in without}


def owner_of(cluster, key):
    """Return the key of the object whose UID the owner reference of ``key`` has."""
    (uid,) = read(cluster, key).owner_uids
    return next(one for one in cluster.state() if read(cluster, one).metadata.uid == uid)


def mark(cluster):
    """Return the arguments that restore the present state of the namespace."""
    return "-n", "shop", f"--revision={cluster.writer.revision}"


@pytest.fixture(params=["protobuf", "json"])
def _either_format(request, cluster, monkeypatch):
    def put_json(key, value, put=cluster.put):
        content = parse_object(value)
        if not content.is_json:
            body = content.read((TYPES | {"RangeAllocation": pb.RangeAllocation}).get(content.kind, pb.Object))
            document = {"apiVersion": content.api_version, "kind": content.kind, "metadata": {}}
            write_fields(document, type(body)(), body)
            value = json.dumps(document).encode()
        return put(key, value)

    if request.param == "json":
        monkeypatch.setattr(cluster, "put", put_json)


in_either_format = pytest.mark.usefixtures("_either_format")


@pytest.fixture(autouse=True)
def _namespaces(cluster):
    for name in ("kube-system", "shop", "shop-2"):
        add(cluster, "Namespace", name)


def test_a_namespace_returns_as_declared_and_owners_return_first(cluster):
    deployment, replicas, pod = add_web(cluster)
    add_till(cluster)
    owned, account = add(cluster, "ConfigMap", "shop/a", owner=TILL), add(cluster, "ServiceAccount", "shop/default")
    outside = add(cluster, "ConfigMap", "shop-2/shop")
    dying = add(cluster, "Pod", "shop/dying", **TERMINATING)
    cluster.now_s += 60
    cluster.put(event := b"/registry/events/shop/e", b"", LEASE)
    before = delete_shop(cluster)
    cluster.delete(outside)
    report = cluster.restore("-n", "shop")
    assert report.code == 0
    assert "volumes" in report.output
    assert declarations(cluster.state()) == declarations(before, outside, dying, event, pod)
    assert cluster.commits == [[SHOP, account, deployment, replicas, TILL, owned]]


@pytest.mark.parametrize("commits", range(1, 4))
def test_an_interrupted_restore_is_finished_by_repeating_it(cluster, commits):
    def interrupt(_request):
        if len(cluster.commits) == commits:
            raise KeyboardInterrupt

    deployment, replicas, pod = add_web(cluster)
    for number in range(12):
        add(cluster, "ConfigMap", f"shop/{number}")
    before, cluster.max_request_bytes, cluster.before_commit = delete_shop(cluster), 1024, interrupt
    assert cluster.restore("-n", "shop").code == 1
    cluster.before_commit = cluster.commit  # each response is lost once
    assert cluster.restore("-n", "shop").code == 0
    assert declarations(cluster.state(), replicas) == declarations(before, replicas, pod)
    assert owner_of(cluster, replicas) == deployment


def test_a_terminating_namespace_is_refused_even_if_its_deletion_begins_after_the_plan(cluster):
    cluster.delete(add(cluster, "ConfigMap", "shop/a"))
    cluster.before_commit = lambda _: add(cluster, "Namespace", "shop", **TERMINATING)
    for words in (["--object=cm/a"], [], ["--replace"]):
        report = cluster.restore("-n", "shop", *words)
        assert (report.code, cluster.commits) == (1, [])
        assert "kubectl describe namespace shop" in report.errors


def test_objects_deleted_from_a_restored_namespace_return_in_their_newest_state(cluster):
    deployment, replicas, pod = add_web(cluster)
    delete_shop(cluster)
    cluster.restore("-n", "shop")
    settings = add(cluster, "ConfigMap", "shop/later")
    before = cluster.state()
    cluster.delete(settings, pod)
    add(cluster, "Deployment", "shop/web", uid=read(cluster, deployment).metadata.uid, name="a change of its status")
    cluster.delete(deployment, replicas, add(cluster, "Pod", "shop/web-1-b", owner=replicas))
    cluster.restore("-n", "shop")
    assert declarations(cluster.state()) == declarations(before)


@pytest.mark.parametrize("name", ["deploy/web", "Deployment.apps/web", "rs/web-1", "pods/web-1-a"])
def test_an_object_returns_with_its_dependents_and_what_it_depends_on(cluster, name):
    web = add_web(cluster)
    add(cluster, "ConfigMap", "shop/web")
    delete_shop(cluster)
    assert cluster.restore("-n", "shop", "--object", name, "--yes").code == 0
    assert [key for commit in cluster.commits for key in commit] == [SHOP, *web[:2]]


def test_a_recreated_owner_adopts_its_dependents_and_keeps_its_uid_when_replaced(cluster):
    deployment, replicas, _ = add_web(cluster)
    delete_shop(cluster)
    add(cluster, "Namespace", "shop", uid="new")
    add(cluster, "Deployment", "shop/web", uid="recreated", generation=4, name="other")
    assert "deployments/shop/web" in cluster.restore("-n", "shop").listed("kept")
    assert read(cluster, replicas).metadata.owner_references[0].uid == "recreated"
    assert "deployments/shop/web" in cluster.restore("-n", "shop", "--replace").listed("replaced")
    assert read(cluster, deployment).metadata == pb.Metadata(uid="recreated", generation=5)


def test_objects_that_own_each_other_return_together(cluster):
    second = add(cluster, "ConfigMap", "shop/b", owner=add(cluster, "ConfigMap", "shop/a"))
    add(cluster, "ConfigMap", "shop/a", owner=second)
    before = delete_shop(cluster)
    cluster.restore("-n", "shop")
    assert (declarations(cluster.state()), len(cluster.commits)) == (declarations(before), 1)
    assert owner_of(cluster, owner_of(cluster, second)) == second


@pytest.mark.parametrize("words", ["-n shop", "--object crd/tills.example.test", "--prefix /registry/example.test/"])
def test_a_deleted_definition_returns_before_its_resources(cluster, words):
    add_till(cluster)
    before = cluster.state()
    define_tills(cluster, deletionTimestamp="2026-01-01T00:00:00Z")
    cluster.delete(TILL, TILLS)
    assert cluster.restore(*words.split()).code == 0
    assert (cluster.state(), cluster.commits) == (before, [[TILLS, TILL]])


@pytest.mark.parametrize(
    "change", [{"version": "v2"}, {"scope": "Cluster"}, {"deletionTimestamp": "2026-01-01T00:00:00Z"}]
)
def test_a_resource_that_its_definition_cannot_read_is_refused_with_its_dependents(cluster, change):
    add_till(cluster)
    add(cluster, "ConfigMap", "shop/a", owner=TILL)
    delete_shop(cluster)
    define_tills(cluster, **change)
    report = cluster.restore("-n", "shop", "--replace")
    assert (report.code, cluster.commits) == (1, [[SHOP]])
    assert sorted(report.listed("refused")) == ["configmaps/shop/a", "tills.example.test/shop/one"]


WEBHOOK = {"service": {"namespace": "shop", "name": "converter"}}


@pytest.mark.parametrize("webhook", [{"webhookClientConfig": WEBHOOK}, {"webhook": {"clientConfig": WEBHOOK}}])
def test_a_resource_that_needs_conversion_returns_only_with_the_service_of_its_webhook(cluster, webhook):
    add_till(cluster)
    document = json.loads(cluster.state()[TILLS]) | {"status": {"storedVersions": ["v1", "v2"]}}
    document["spec"]["versions"].append({"name": "v2", "served": True, "storage": True})
    document["spec"]["conversion"] = {"strategy": "Webhook", **webhook}
    cluster.put(TILLS, json.dumps(document).encode())
    add_service(cluster, "shop/converter", "None", 0)
    before = delete_shop(cluster)
    report = cluster.restore("-n", "shop", "--object=till/one")
    assert (report.code, cluster.commits) == (1, [])
    assert "services/shop/converter" in report.note("tills.example.test/shop/one")
    assert (cluster.restore("-n", "shop").code, cluster.state()) == (0, before)


def test_a_changed_schema_is_reported_and_the_definition_is_not_replaced(cluster):
    add_till(cluster)
    cluster.delete(TILL)
    define_tills(cluster, schema={"required": ["size"]})
    assert "schema" in cluster.restore("--prefix=/registry/", "--replace").note("tills.example.test/shop/one")
    assert cluster.commits == [[TILL]]


@pytest.mark.parametrize("seed", range(8))
def test_damaged_objects_never_crash_a_restore(cluster, seed):
    rng = random.Random(seed)
    add_web(cluster)
    add_till(cluster)
    add(cluster, "ServiceCIDR", "kubernetes", spec={"cidrs": ["10.43.0.0/16"]})
    set_bitmap(cluster, NODE_PORTS_KEY, "30000-30009")
    add_service(cluster, "shop/a", "10.43.0.1", 30000)
    add(cluster, "PersistentVolumeClaim", "shop/data", spec={"volume_name": "disk"})
    intact = cluster.state()
    for damaged, value in intact.items():
        at = rng.randrange(len(value))
        for pair in (intact | {damaged: value[:at] + rng.randbytes(1) + value[at + 1 :]}).items():
            cluster.put(*pair)
        delete_shop(cluster)
        report = cluster.restore("-n", "shop", "--yes")
        assert report.code == bool(report.listed("refused"))
        assert all(read(cluster, key) for key in cluster.state() if b"/shop/" in key)


def test_a_prefix_restores_no_unreadable_object_and_no_internal_state(cluster):
    keys = [b"/registry/pods/shop/junk", b"/registry/pods/a/b/c", b"/bootstrap/1", b"compact_rev_key", NODE_PORTS_KEY]
    for key in keys:
        cluster.put(key, b"junk")
    cluster.delete(*keys, add(cluster, "CronJob", "shop/old", version="batch/v2alpha1"))
    report = cluster.restore("--prefix=")
    assert (report.listed("refused"), cluster.commits) == (["cronjobs/shop/old", "pods/shop/junk"], [])


# --- controllers ----------------------------------------------------------------------------------
WEB = {"app": "web", "pod-template-hash": "1"}
COMPLETE = {"status": {"conditions": [{"type": "Complete", "status": "True", "last_transition_time": {"seconds": 1}}]}}


def add_replicas(cluster, owner=b""):
    spec = {"replicas": 2, "selector": {"match_labels": WEB}}
    return add(cluster, "ReplicaSet", "shop/web-1", owner=owner, spec=spec, labels=WEB)


@in_either_format
@pytest.mark.parametrize("words", [[], ["--replace"], ["--object=pod/web-1-a"]])
def test_the_objects_of_a_surviving_controller_are_left_to_it(cluster, words):
    deployment, _, pod = add_web(cluster)
    service = add(cluster, "Service", "shop/web", spec={"selector": WEB})
    gone = [pod, add(cluster, "ReplicaSet", "shop/web-0", owner=deployment), add(cluster, "Endpoints", "shop/web")]
    gone.append(add(cluster, "EndpointSlice", "shop/web-x", owner=service))
    past = mark(cluster)
    cluster.delete(*gone)
    add_replicas(cluster, deployment)
    assert (cluster.restore(*past, *words).code, cluster.commits) == (0, [])


def test_a_surviving_operator_gets_back_its_data_but_only_those_workloads_that_are_named(cluster):
    add_till(cluster)
    workload = add(cluster, "StatefulSet", "shop/db", owner=TILL)
    secret = add(cluster, "Secret", "shop/password", owner=TILL)
    claim = add(cluster, "PersistentVolumeClaim", "shop/data-db-0", owner=workload)
    past = mark(cluster)
    cluster.delete(workload, secret, claim)
    assert "--object" in cluster.restore(*past).note("statefulsets/shop/db")
    assert (owner_of(cluster, secret), read(cluster, claim).owner_uids) == (TILL, set())
    assert cluster.restore(*past, "--object=sts/db").listed("restored") == ["statefulsets/shop/db"]


@in_either_format
@pytest.mark.parametrize(("survivor", "count"), [("none", 2), ("deployment", 0), ("newer pods", 0), ("own pods", 3)])
def test_rollout_history_returns_without_displacing_pods(cluster, survivor, count):
    replicas = add_replicas(cluster, deployment := add(cluster, "Deployment", "shop/web"))
    past = mark(cluster)
    cluster.delete(deployment, replicas)
    if survivor == "deployment":
        add(cluster, "Deployment", "shop/web", uid="recreated")
    for name in "abc" if "pods" in survivor else "":
        add(cluster, "Pod", f"shop/{name}", labels=WEB if survivor == "own pods" else WEB | {"pod-template-hash": "2"})
    cluster.restore(*past)
    assert read(cluster, replicas).read(pb.Workload).spec.replicas == count


@pytest.mark.parametrize("survives", [False, True])
def test_a_former_orphan_does_not_return_to_a_controller_that_would_adopt_it(cluster, survives):
    replicas, orphan = add_replicas(cluster), add(cluster, "Pod", "shop/orphan", labels=WEB)
    bare = add(cluster, "Pod", "shop/bare", labels={"app": "web"})
    past = mark(cluster)
    cluster.delete(orphan, bare, *[] if survives else [replicas])
    assert cluster.restore(*past).listed("skipped") == ["pods/shop/orphan"]
    assert bare in cluster.state()


@in_either_format
@pytest.mark.parametrize("has_surviving_dependent", [False, True])
def test_an_owner_gets_a_new_uid_unless_that_would_cost_a_surviving_dependent(cluster, has_surviving_dependent):
    add_till(cluster)
    secret, other = (add(cluster, "Secret", f"shop/{name}", owner=TILL) for name in "ab")
    past = mark(cluster)
    cluster.delete(TILL, secret, *[] if has_surviving_dependent else [other])
    cluster.restore(*past)
    assert (read(cluster, TILL).metadata.uid == "till") == has_surviving_dependent
    assert owner_of(cluster, secret) == owner_of(cluster, other) == TILL
    assert read(cluster, secret).metadata.uid == "Secret/shop/a"


def test_declared_objects_that_do_not_stay_are_reported(cluster, monkeypatch):
    def act_as_controllers(_delay_s):
        cluster.delete(replicas, *keys[:2])
        add(cluster, "ConfigMap", "shop/b")
        add(cluster, "ConfigMap", "shop/c", **TERMINATING)
        add(cluster, "ConfigMap", "shop/d", labels=WEB)

    deployment, replicas, _ = add_web(cluster)
    keys = [add(cluster, "ConfigMap", f"shop/{name}", owner=deployment) for name in "abcd"]
    delete_shop(cluster)
    monkeypatch.setattr(restorer, "time", SimpleNamespace(sleep=act_as_controllers))
    assert not cluster.restore("-n", "shop", "--dry-run").listed("vanish")
    report = cluster.restore("-n", "shop")
    assert report.listed("vanished") == [f"configmaps/shop/{name}" for name in "abc"]
    assert "kube-controller-manager" in report.note("configmaps/shop/a")


# --- work in progress -----------------------------------------------------------------------------
@in_either_format
def test_an_unfinished_job_returns_suspended_unless_its_pods_still_run(cluster):
    jobs = [add(cluster, "Job", "shop/open"), add(cluster, "Job", "shop/done", fields=COMPLETE)]
    jobs.append(add(cluster, "Job", "shop/running", spec={"selector": {"match_labels": WEB}}))
    expired = add(cluster, "Job", "shop/expired", spec={"ttl_seconds_after_finished": 0}, fields=COMPLETE)
    past = mark(cluster)
    cluster.delete(*jobs, expired)
    add(cluster, "Pod", "shop/orphan", labels=WEB)
    assert "kubectl -n shop patch job open" in cluster.restore(*past).note("jobs/shop/open")
    assert [read(cluster, key).read(pb.Job).spec.suspend for key in jobs] == [True, False, False]
    assert expired not in cluster.state()
    add(cluster, "Job", "shop/open", fields=COMPLETE)
    assert not cluster.restore(*past, "--replace").listed("replaced")


@pytest.mark.parametrize("clock_error_s", [-30 * 86400, 30 * 86400])
def test_a_wrong_clock_neither_repeats_nor_suppresses_the_runs_of_a_cron_job(cluster, clock_error_s):
    cluster.cluster_unix_s = int(time.time()) - clock_error_s
    cluster.delete(key := add(cluster, "CronJob", "shop/bill"))
    assert cluster.restore("-n", "shop").code == 0
    assert read(cluster, key).metadata.creation_timestamp.seconds == cluster.cluster_unix_s


@in_either_format
def test_a_cron_job_does_not_repeat_a_run(cluster):
    key = add(cluster, "CronJob", "shop/bill", fields={"status": {"last_schedule_time": {"seconds": 60}}})
    jobs = [
        add(cluster, "Job", "shop/bill-0", owner=key, fields=COMPLETE),
        add(cluster, "Job", "shop/bill-1", owner=key),
    ]
    past, began_s = mark(cluster), int(time.time())
    cluster.delete(key, *jobs)
    assert cluster.restore(*past).listed("restored") == ["cronjobs/shop/bill", "jobs/shop/bill-0"]
    restored = read(cluster, key).read(pb.CronJob)
    assert restored.metadata.creation_timestamp.seconds >= began_s
    assert not restored.status.ListFields()
    status = pb.CronJob.Status(last_schedule_time={"seconds": 120}, active=[{"name": "bill-2"}])
    add(cluster, "CronJob", "shop/bill", fields={"status": status}, labels=WEB)
    assert cluster.restore(*past, "--replace").listed("replaced") == ["cronjobs/shop/bill"]
    assert read(cluster, key).read(pb.CronJob).status == status


@in_either_format
def test_work_that_cannot_be_suspended_is_announced(cluster):
    pod = add(cluster, "Pod", "shop/once", spec={"restart_policy": "Never"}, fields={"status": {"phase": "Running"}})
    add_till(cluster)
    for key in (TILLS, TILL):
        chart = key.replace(b"tills", b"helmcharts").replace(b"example.test", b"helm.cattle.io")
        cluster.put(
            chart, cluster.state()[key].replace(b"Till", b"HelmChart").replace(b"example.test", b"helm.cattle.io")
        )
    job = add(cluster, "Job", "shop/helm-install-one", owner=chart, fields=COMPLETE)
    delete_shop(cluster)
    report = cluster.restore("-n", "shop")
    assert all("again" in report.note(label) for label in ("pods/shop/once", "helmcharts.helm.cattle.io/shop/one"))
    assert read(cluster, pod).read(pb.Pod).status.phase == "Pending"
    assert job not in cluster.state()


def add_release(cluster, status):
    return add(cluster, "Secret", "shop/sh.helm.release.v1.web.v2", labels={"owner": "helm", "status": status})


@pytest.mark.parametrize("status", ["uninstalling", "uninstalled", "superseded"])
def test_helms_mark_of_an_uninstallation_is_undone_without_replace(cluster, status):
    record, past = add_release(cluster, "deployed"), mark(cluster)
    add_release(cluster, status)
    cluster.restore(*past)
    assert read(cluster, record).release_status == (status if status == "superseded" else "deployed")


@pytest.mark.parametrize("status", ["uninstalling", "pending-upgrade"])
def test_a_release_that_returns_in_the_middle_of_an_operation_comes_with_a_remedy(cluster, status):
    record, past = add_release(cluster, status), mark(cluster)
    cluster.delete(record)
    assert "helm rollback web 2 -n shop" in cluster.restore(*past).output


# --- Services -------------------------------------------------------------------------------------
def add_service(cluster, path, ip, port):
    return add(cluster, "Service", path, spec={"cluster_ip": ip, "cluster_ips": [ip], "ports": [{"node_port": port}]})


def set_bitmap(cluster, key, text, bitmap=b""):
    cluster.put(key, encode_object("v1", "RangeAllocation", pb.RangeAllocation(range=text, bitmap=bitmap)))


@pytest.mark.parametrize(("network", "length"), [("10.43.0.", 29), ("fd00::", 125)])
@pytest.mark.parametrize("uses_bitmap", [False, True])
@in_either_format
def test_services_reserve_their_addresses_or_get_free_ones(cluster, network, length, uses_bitmap):
    def take_addresses(_request):
        cluster.before_commit = lambda _: None
        add_service(cluster, "shop-2/new", f"{network}1", 30000)
        set_bitmap(cluster, NODE_PORTS_KEY, "30000-30009", b"\1")

    set_bitmap(cluster, NODE_PORTS_KEY, "30000-30009")
    if uses_bitmap:
        set_bitmap(cluster, kubernetes.SERVICE_IPS_KEYS[0], f"{network}0/{length}")
    else:
        add(cluster, "ServiceCIDR", "kubernetes", spec={"cidrs": [f"{network}0/{length}"]})
    first = add_service(cluster, "shop/a", f"{network}1", 30000)
    second = add_service(cluster, "shop/b", f"{network}6", 30009)
    before, cluster.before_commit, cluster.max_request_bytes = delete_shop(cluster), take_addresses, 1024
    assert "30008" in cluster.restore("-n", "shop").note("services/shop/a")
    free = 7 if ":" in network else 5
    assert addresses_of(read(cluster, first)) == [f"{network}{free}", 30008]
    assert cluster.state()[second] == before[second]
    assert read(cluster, NODE_PORTS_KEY).read(pb.RangeAllocation).bitmap == b"\3\1"
    if uses_bitmap:
        (bits,) = read(cluster, kubernetes.SERVICE_IPS_KEYS[0]).read(pb.RangeAllocation).bitmap
        assert bits == 1 << 5 | 1 << free - 1
    else:
        assert read(cluster, key_of("ipaddresses", f"{network}6").encode()).read(pb.IpAddress).spec.parent.name == "b"


@in_either_format
def test_a_replaced_service_keeps_its_current_cluster_ip(cluster):
    set_bitmap(cluster, NODE_PORTS_KEY, "30000-30001", b"\2")
    cluster.delete(add_service(cluster, "shop/a", "10.43.0.1", 30000), add_service(cluster, "shop/b", "None", 0))
    service = add_service(cluster, "shop/a", "10.43.0.2", 30001)
    add_service(cluster, "shop/b", "10.43.0.3", 0)
    assert cluster.restore("-n", "shop", "--replace").listed("refused") == ["services/shop/b"]
    assert addresses_of(read(cluster, service)) == ["10.43.0.2", 30000]


def test_a_service_returns_with_its_endpoints_which_have_no_owner_reference(cluster):
    keys = [add_service(cluster, "shop/external", "None", 0), add(cluster, "Endpoints", "shop/external")]
    before = cluster.state()
    cluster.delete(*keys, add(cluster, "Endpoints", "shop/other"))
    cluster.restore("-n", "shop", "--object=svc/external")
    assert cluster.state() == before


def test_a_service_is_refused_if_no_port_is_free(cluster):
    set_bitmap(cluster, NODE_PORTS_KEY, "30000-30001", b"\3")
    cluster.delete(add_service(cluster, "shop/a", "None", 30000))
    assert cluster.restore("-n", "shop").listed("refused") == ["services/shop/a"]


def test_the_bitmap_that_an_upgrade_left_behind_does_not_block_an_address(cluster):
    add(cluster, "ServiceCIDR", "kubernetes", spec={"cidrs": ["10.43.0.0/16"]})
    set_bitmap(cluster, kubernetes.SERVICE_IPS_KEYS[0], "10.43.0.0/16", b"\xff")
    cluster.delete(service := add_service(cluster, "shop/a", "10.43.0.2", 0))
    cluster.restore("-n", "shop")
    assert cluster.commits == [[service, b"/registry/ipaddresses/10.43.0.2"]]


@in_either_format
def test_a_single_stack_cluster_accepts_a_service_that_only_prefers_two_families(cluster):
    add(cluster, "ServiceCIDR", "kubernetes", spec={"cidrs": ["10.43.0.0/16"]})
    spec = {"cluster_ip": "fd00::2", "cluster_ips": ["fd00::2", "10.43.0.2"], "ip_families": ["IPv6", "IPv4"]}
    prefers = add(cluster, "Service", "shop/a", spec=spec | {"ip_family_policy": "PreferDualStack"})
    requires = add(cluster, "Service", "shop/b", spec=spec | {"ip_family_policy": "RequireDualStack"})
    past = mark(cluster)
    cluster.delete(prefers, requires)
    for words in ([], ["--replace"]):
        assert cluster.restore(*past, *words).listed("refused") == ["services/shop/b"]
        service = read(cluster, prefers)
        assert (addresses_of(service), service.read(pb.Service).spec.ip_families) == (["10.43.0.2"], ["IPv4"])


# --- volumes --------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("policy", "holder", "bound_to"),
    [
        ("Retain", "claim", "disk"),
        ("Retain", "", "disk"),
        ("Retain", None, "disk"),
        ("Retain", "another", ""),
        ("Delete", None, ""),
        ("Delete", "claim", None),
    ],
)
@in_either_format
def test_a_claim_keeps_only_a_volume_that_is_still_its_own(cluster, policy, holder, bound_to):
    volume = add(cluster, "PersistentVolume", "disk", spec={"reclaim_policy": policy, "claim": {"uid": "claim"}})
    claim = add(cluster, "PersistentVolumeClaim", "shop/data", uid="claim", spec={"volume_name": "disk"})
    delete_shop(cluster)
    add(cluster, "PersistentVolume", "disk", spec={"reclaim_policy": policy, "claim": {"uid": holder}})
    if holder is None:
        cluster.delete(volume)
    assert cluster.restore("-n", "shop").code == (bound_to is None)
    assert (read(cluster, claim).read(pb.Claim).spec.volume_name if claim in cluster.state() else None) == bound_to
    assert (volume in cluster.state()) == (holder is not None or policy == "Retain")


def add_claim(cluster, volume, policy, **metadata):
    reference = {"namespace": "shop", "name": "data", "uid": volume}
    add(cluster, "PersistentVolume", volume, spec={"reclaim_policy": policy, "claim": reference})
    return add(cluster, "PersistentVolumeClaim", "shop/data", uid=volume, spec={"volume_name": volume}, **metadata)


@pytest.mark.parametrize("policy", ["Delete", "Retain"])
@pytest.mark.parametrize("event", ["none", "claim terminates", "claim is gone", "namespace terminates"])
def test_the_first_line_says_how_to_keep_a_volume_that_is_about_to_be_erased(cluster, policy, event):
    claim = add_claim(cluster, "disk", policy)
    if event == "claim terminates":
        add_claim(cluster, "disk", policy, **TERMINATING)
    elif event == "claim is gone":
        cluster.delete(claim)
    elif event == "namespace terminates":
        add(cluster, "Namespace", "shop", **TERMINATING)
    first = cluster.restore("-n", "shop", "--dry-run").errors.partition("\n")[0]
    assert ("kubectl patch pv disk" in first) == (policy == "Delete" and event != "none")
    assert ("kubectl patch" in cluster.restore("-n", "other").errors) == ("kubectl patch" in first)
    assert "kubectl patch" not in cluster.restore("--prefix=other").errors


def test_the_advice_for_a_recreated_claim_binds_its_retained_volume_again(cluster):
    cluster.delete(add_claim(cluster, "orders", "Retain"))
    claim = add_claim(cluster, "empty", "Retain")
    note = cluster.restore("-n", "shop").note("persistentvolumeclaims/shop/data")
    assert "orders" in note
    cluster.delete(claim)
    assert cluster.restore("-n", "shop", *note.split()[-4:]).code == 0
    assert read(cluster, claim).read(pb.Claim).spec.volume_name == "orders"


@pytest.mark.parametrize("policy", ["Delete", "Retain"])
def test_a_recreated_claim_names_a_deleted_volume_only_if_its_storage_was_retained(cluster, policy):
    claim, past = add_claim(cluster, "orders", policy), mark(cluster)
    cluster.delete(claim, b"/registry/persistentvolumes/orders")
    add_claim(cluster, "empty", policy)
    assert ("orders" in cluster.restore(*past).note("persistentvolumeclaims/shop/data")) == (policy == "Retain")


@in_either_format
@pytest.mark.parametrize("is_gone", [False, True])
@pytest.mark.parametrize("is_in_use", [False, True])
def test_a_deleted_volume_is_rescued_while_its_claim_exists(cluster, is_gone, is_in_use):
    claim, key, past = add_claim(cluster, "disk", "Delete"), b"/registry/persistentvolumes/disk", mark(cluster)
    before = read(cluster, key).read(pb.Volume)
    add(cluster, "PersistentVolume", "disk", spec=before.spec, deletion_grace_period_seconds=0, **TERMINATING)
    cluster.delete(*[key] * is_gone, *[claim] * (not is_in_use))
    cluster.restore(past[-1], "--object=pv/disk")
    assert cluster.commits == [[key]] * is_in_use
    assert not is_in_use or read(cluster, key).read(pb.Volume) == before


def test_a_claim_gets_a_new_uid_if_its_next_volume_would_have_the_name_of_another_claims_volume(cluster):
    claim = add(cluster, "PersistentVolumeClaim", "shop/data", uid="1234", spec={"volume_name": "pvc-1234"})
    owned = add(cluster, "ConfigMap", "shop/a", owner=claim)
    delete_shop(cluster)
    add(cluster, "PersistentVolume", "pvc-1234", spec={"reclaim_policy": "Retain", "claim": {"uid": "another"}})
    assert cluster.restore("-n", "shop").code == 0
    assert read(cluster, owned).metadata.owner_references[0].uid == read(cluster, claim).metadata.uid != "1234"


@in_either_format
def test_a_stateful_set_returns_with_its_claims_instead_of_creating_empty_ones(cluster):
    spec = {"volume_claim_templates": [{"metadata": {"name": "data"}}]}
    workload = add(cluster, "StatefulSet", "shop/db", spec=spec)
    claim = add(cluster, "PersistentVolumeClaim", "shop/data-db-0", uid="claim", spec={"volume_name": "disk"})
    add(cluster, "PersistentVolumeClaim", "shop/data-db-other-0")
    add(cluster, "PersistentVolume", "disk", spec={"reclaim_policy": "Delete", "claim": {"uid": "claim"}})
    delete_shop(cluster)
    assert "statefulsets/shop/db" in cluster.restore("-n", "shop", "--dry-run").listed("refuse")
    add(cluster, "PersistentVolume", "disk", spec={"reclaim_policy": "Retain", "claim": {"uid": "claim"}})
    assert cluster.restore("-n", "shop", "--object=sts/db", "--yes").code == 0
    assert cluster.commits == [[SHOP, claim, workload]]


@pytest.mark.parametrize("words", [[], ["--object=sts/db"]])
@pytest.mark.parametrize("has_operator", [False, True])
def test_a_stateful_set_returns_with_the_claims_that_it_owns(cluster, words, has_operator):
    add_till(cluster)
    spec = {"volume_claim_templates": [{"metadata": {"name": "data"}}]}
    workload = add(cluster, "StatefulSet", "shop/db", spec=spec, version="apps/v1", owner=TILL if has_operator else b"")
    claim = add(cluster, "PersistentVolumeClaim", "shop/data-db-0", owner=workload)
    delete_shop(cluster)
    assert cluster.restore("-n", "shop", *words).code == 0
    assert {workload, claim} <= set(cluster.commits[0])


@in_either_format
def test_a_namespace_and_a_definition_that_are_known_only_as_terminating_accept_objects_again(cluster):
    fields = {"status": {"phase": "Terminating"}}
    key = add(cluster, "Namespace", "late", fields=fields, finalizers=["foregroundDeletion", "own"], **TERMINATING)
    cluster.delete(key)
    assert cluster.restore("-n", "late").code == 0
    namespace = read(cluster, key).read(pb.Namespace)
    assert (namespace.status.phase, namespace.spec.finalizers) == ("Active", ["kubernetes"])
    assert namespace.metadata.finalizers == ["own"]

    definition = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {}}
    definition["status"] = {"conditions": [{"type": "Established"}, {"type": "Terminating"}]}
    (content := parse_object(json.dumps(definition).encode())).cancel_deletion()
    assert json.loads(content.value)["status"]["conditions"] == [{"type": "Established"}]


# --- Secrets --------------------------------------------------------------------------------------
def set_encryption_key(cluster, name, token="token", provider="aescbc"):
    """Give k3s a new key and re-encrypt its own Secret. Return the header of encrypted values."""
    keys = [{"name": name, "secret": b64encode(os.urandom(32)).decode()}]
    config = json.dumps({"resources": [{"providers": [{provider: {"keys": keys}}, {"identity": {}}]}]})
    files = json.dumps({"EncryptionConfig": {"Content": b64encode(config.encode()).decode()}}).encode()
    if token != "token":
        cluster.delete(bootstrap_key("token").encode())
    cluster.put(bootstrap_key(token).encode(), encrypt_bootstrap(token, files))
    header = f"k8s:enc:{provider}:v1:{name}:".encode()
    add(cluster, "Secret", "kube-system/serving", header=header)
    return header


def token_option(cluster, token):
    (cluster.directory / token).write_text(f"K10abc::server:{token}\n")
    return f"--k3s-token-file={cluster.directory / token}"


def test_a_secret_under_the_current_key_needs_no_token_and_returns_after_any_owner(cluster):
    owner = b""
    for name in "abc":
        owner = add(cluster, "ConfigMap", f"shop/{name}", owner=owner)
    secret = add(cluster, "Secret", "shop/password", owner=owner, header=set_encryption_key(cluster, "k"))
    before = delete_shop(cluster)
    assert cluster.restore("-n", "shop").code == 0
    assert (cluster.state(), cluster.commits[1:]) == (before, [[owner, secret]])


@pytest.mark.parametrize(
    ("old", "new"), [("k", "k"), ("k-2026-01-01T10:00:00Z", "k-2026-01-01T10:30:00+02:00"), ("", "k")]
)
def test_a_secret_under_another_key_is_reencrypted_or_refused(cluster, old, new):
    header = set_encryption_key(cluster, old) if old else b""
    secret = add(cluster, "Secret", "shop/password", header=header, annotations={"value": b"swordfish"})
    delete_shop(cluster)
    set_encryption_key(cluster, new, "new-token")
    tokens = [token_option(cluster, "token"), token_option(cluster, "new-token")]
    reports = [cluster.restore("-n", "shop", *tokens[:count]) for count in range(3)]
    assert [report.listed("refused") for report in reports] == [["secrets/shop/password"]] * 2 + [[]]
    assert read(cluster, secret).metadata.annotations["value"] == b"swordfish"
    assert parse_object(cluster.state()[secret]) is None
    assert "swordfish" not in repr(reports)


def test_a_recreated_secret_is_not_replaced_by_one_with_its_former_uid_and_owner(cluster):
    header = set_encryption_key(cluster, "k")
    owner = add(cluster, "Deployment", "shop/web")
    cluster.delete(add(cluster, "Secret", "shop/password", owner=owner, header=header), owner)
    add(cluster, "Deployment", "shop/web", uid="new-owner")
    secret = add(cluster, "Secret", "shop/password", owner=owner, header=header, uid="new")
    for words, code in (([], 1), ([token_option(cluster, "token")], 0)):
        report = cluster.restore("-n", "shop", "--object=secret/password", "--replace", *words)
        metadata = read(cluster, secret).metadata
        assert (metadata.uid, metadata.owner_references[0].uid, report.code) == ("new", "new-owner", code)


@in_either_format
@pytest.mark.parametrize("is_recreated", [False, True])
def test_a_token_returns_with_its_account_or_is_issued_again_for_a_recreated_one(cluster, is_recreated):
    account = add(cluster, "ServiceAccount", "shop/robot", uid="old")
    fields = {"type": ACCOUNT_CREDENTIAL, "data": {"token": b"jwt", "ca.crt": b"\xff"}}
    secret = add(
        cluster, "Secret", "shop/key", fields=fields, annotations={ACCOUNT_NAME: b"robot", ACCOUNT_UID: b"old"}
    )
    past = mark(cluster)
    cluster.delete(account, secret)
    if is_recreated:
        add(cluster, "ServiceAccount", "shop/robot", uid="new")
        del fields["data"]["token"]
    cluster.restore(*past, "--object=secret/key")
    assert (owner_of(cluster, secret), read(cluster, secret).read(pb.Secret).data) == (account, fields["data"])


def test_after_a_switch_to_kms_the_refusal_names_the_provider_instead_of_the_token(cluster):
    cluster.delete(add(cluster, "Secret", "shop/password", header=set_encryption_key(cluster, "k")))
    cluster.put(b"/registry/secrets/kube-system/serving", b"k8s:enc:kms:v2:k:" + bytes(64))
    note = cluster.restore("-n", "shop", token_option(cluster, "token")).note("secrets/shop/password")
    assert "kms" in note
    assert "--k3s-token-file" not in note


@pytest.mark.parametrize(("old", "new"), [("aescbc", "secretbox"), ("secretbox", "aescbc"), ("secretbox", "secretbox")])
def test_a_secret_is_converted_from_and_to_secretbox_if_pynacl_is_installed(cluster, monkeypatch, old, new):
    header = set_encryption_key(cluster, "old", provider=old)
    cluster.delete(secret := add(cluster, "Secret", "shop/password", header=header, labels={"value": "swordfish"}))
    header, words = set_encryption_key(cluster, "new", provider=new), ("-n", "shop", token_option(cluster, "token"))
    with monkeypatch.context() as without:
        without.setattr(encryption, "_providers", lambda: (b"k8s:enc:aescbc:v1:",))
        assert "[secretbox]" in cluster.restore(*words).note("secrets/shop/password")
    assert cluster.restore(*words).code == 0
    assert cluster.state()[secret].startswith(header)
    assert read(cluster, secret).metadata.labels["value"] == "swordfish"


def compressed(plain, algorithm=1, size_bytes=None):
    size = bytes(one | 0x80 * (at < 21) for at in (0, 7, 14, 21) for one in [(size_bytes or len(plain)) >> at & 0x7F])
    head, body = b"\0k8s%c" % algorithm, size + zlib.compress(plain, wbits=-15) if algorithm else plain
    return head + google_crc32c.value(head + body).to_bytes(4, "little") + body


@pytest.mark.parametrize("provider", ["", "aescbc", "secretbox"])
@pytest.mark.parametrize("algorithm", [1, 0], ids=["deflate", "verbatim"])
def test_a_compressed_object_returns_and_an_unknown_form_is_named(cluster, provider, algorithm):
    header = set_encryption_key(cluster, "k", provider=provider) if provider else b""
    plain = read(cluster, add(cluster, "Secret", "shop/good", header=header)).value
    forms = {
        "good": compressed(plain, algorithm),
        "algorithm": compressed(plain, algorithm=7),
        "cbor": compressed(b"\xd9\xd9\xf7\xa0", algorithm),
        "checksum": compressed(plain, algorithm)[:5] + bytes(4) + compressed(plain, algorithm)[9:],
        "longer": compressed(plain + bytes(1 << 20), size_bytes=len(plain)),
        "huge": compressed(plain, size_bytes=1 << 27),
    }
    keys = [b"/registry/secrets/shop/" + name.encode() for name in forms]
    for key, value in zip(keys, forms.values(), strict=True):
        cluster.put(key, keyring(cluster).encrypt(header, value))
    cluster.delete(*keys)
    report = cluster.restore("-n", "shop", token_option(cluster, "token"))
    assert (report.code, report.listed("restored"), read(cluster, keys[0]).value) == (1, ["secrets/shop/good"], plain)
    notes = {name: report.note(f"secrets/shop/{name}") for name in list(forms)[1:]}
    assert [name for name, note in notes.items() if "damaged" in note] == ["checksum", "longer", "huge"]
    assert ("algorithm 7" in notes["algorithm"], "CBOR" in notes["cbor"]) == (True, True)


def test_a_secret_returns_after_k3s_has_overwritten_its_keys_twice(cluster):
    cluster.delete(secret := add(cluster, "Secret", "shop/password", header=set_encryption_key(cluster, "first")))
    for name in ("second", "third"):
        set_encryption_key(cluster, name)
    cluster.restore("-n", "shop", token_option(cluster, "token"))
    assert read(cluster, secret).kind == "Secret"


def test_a_rotation_between_the_plan_and_the_commit_is_noticed(cluster):
    def rotate(_request):
        cluster.before_commit = lambda _: None
        set_encryption_key(cluster, "second")

    secret = add(cluster, "Secret", "shop/password", header=set_encryption_key(cluster, "first"))
    delete_shop(cluster)
    cluster.before_commit = rotate
    cluster.restore("-n", "shop", token_option(cluster, "token"))
    assert read(cluster, secret).kind == "Secret"
