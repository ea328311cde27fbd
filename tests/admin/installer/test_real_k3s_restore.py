"""Restores of deleted objects into one real k3s server with running pods, which all tests share."""

from __future__ import annotations

import shlex
import time

import pytest

from harness.systemd.k3s import K3S_DATA, invocation_id, k3s_program
from harness.systemd.machine import booted
from tests.admin.installer.k3s_namespaces import (
    SECRET,
    SHOP_KINDS,
    VOLUMES,
    Namespace,
    create_shop,
    create_volume,
    define,
    delete,
    documented,
    is_gone,
    run,
    wait,
    wait_for_garbage_collector,
    wait_for_pods,
    wait_until_bound,
)
from tests.admin.installer.k3s_objects import NAMESPACE, Ledger, watch_differences, writing
from tests.admin.installer.k3s_servers import K3S_NODES, call, copy_k3s, wait_for_nodes, watch, without_download
from tests.backup.archives import moment_between_writes
from tests.docs.pages import DOCS, code_blocks
from tests.interop.kubernetes.api_client import ApiError

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*K3S_NODES),
]

BACKUPS = "/var/lib/dqlite-py/data-snapshots"
PAUSE_S = 11.0  # separates an accident from the deletions of the previous test, about which a restore would ask
INSTALL = "/opt/dqlite-py/bin/dqlite-py service install --k3s --cluster-init --snapshot-changes 1s"
# A leader election that times out on a busy machine would restart k3s.
SETTINGS = "secrets-encryption: true\n" + "".join(
    f"kube-{name}-arg: [leader-elect=false]\n"
    for name in ("controller-manager", "scheduler", "cloud-controller-manager")
)


def addresses(service):
    return {"ip": service["spec"]["clusterIP"], "port": service["spec"]["ports"][0]["nodePort"]}


def assert_reserved(namespace, service):
    for name, address in addresses(namespace.get(f"services/{service}")).items():
        with pytest.raises(ApiError, match="already allocated"):
            namespace.create_service("clash", **{name: address})


def revisions_outside_shop(machine):
    """Return the revision of each key, except for the keys that an idle cluster or the test's writer changes."""
    busy = ("/shop", "/configmaps/default/", "leases/", "/events/", "/minions/", "compact_rev_key")
    query = "SELECT '@' || key || '@' || mod_revision || '@' FROM kv"
    lines = machine.check_output(f"dqlite-py sql etcd -m csv -c {shlex.quote(query)}").splitlines()
    return {tuple(line.split("@")[1:3]) for line in lines if "@/" in line and not any(part in line for part in busy)}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with booted(1, tmp_path_factory.mktemp("restore")) as (machine,):
        copy_k3s(machine, k3s_program(build=True), SETTINGS)
        machine.link_program()
        machine.check_output(without_download(INSTALL))
        wait_for_nodes([machine])
        yield machine


@pytest.fixture(autouse=True)
def _k3s_does_not_restart(server):
    before = invocation_id(server)
    yield
    assert invocation_id(server) == before != ""


@pytest.fixture(scope="module")
def shop(server):
    return create_shop(server)


def prepare_source(server, source):
    """Return the commands for a dry run and for a restore of the present state."""
    restore, words = documented("restore"), ""
    if source == "snapshot":
        words = "/var/tmp/saved.zip"
        server.check_output(f"dqlite-py snapshot save {words}")
    elif source == "time":
        words = f"--until '{moment_between_writes()}'"
    return f"{code_blocks(DOCS / 'backup.md', 'A namespace')[0].text.strip()} {words}", f"{restore} {words}"


@pytest.mark.parametrize("source", ["history", "snapshot", "time"])
def test_a_namespace_returns_while_another_is_written(server, shop, source):
    call(server, "PATCH", shop.path("serviceaccounts/default"), {"imagePullSecrets": [{"name": source}]})
    containers, before, ledger = wait_for_pods(shop), shop.contents(*SHOP_KINDS), Ledger()
    time.sleep(PAUSE_S)
    dry_run, restore = prepare_source(server, source)
    shop.delete()
    outside, start = revisions_outside_shop(server), call(server, "GET", "/api/v1/configmaps")["metadata"]
    with watch(server, "/api/v1/configmaps", start["resourceVersion"]) as seen:
        with writing(ledger, [server], ["configmaps"]) as (writer,):
            plan = run(server, dry_run)
            assert is_gone(server, shop.own_path)
            report = run(server, restore)
            assert (report.code, report.listed("restored")) == (0, plan.listed("restore"))
            assert_reserved(shop, "web")
        listed = call(server, "GET", "/api/v1/configmaps")["items"]
        added = [one for one in listed if int(one["metadata"]["resourceVersion"]) > int(start["resourceVersion"])]
        wait(lambda: len(seen.events()) >= len(added), "the watch has all events")
        assert (watch_differences(seen.events(), added), writer.errors) == ([], [])
    wait_for_pods(shop, containers)
    wait_until_bound(shop, "data", "disk")
    wait_for_garbage_collector(shop)
    assert shop.contents(*SHOP_KINDS) == before
    assert any(label.startswith("events") for label in report.listed("skipped"))  # they have leases
    ip = addresses(shop.get("services/web"))["ip"]
    changed = {key.removeprefix("/registry/") for key, _ in outside ^ revisions_outside_shop(server)}
    assert changed == {"ranges/servicenodeports", f"ipaddresses/{ip}", "persistentvolumes/disk"}
    assert ip in plan.note("services/shop/web")
    assert "disk" in plan.note("persistentvolumeclaims/shop/data")
    ledger.verify([server])
    call(server, "DELETE", f"{NAMESPACE}/configmaps?labelSelector=ledger")


def test_a_deployment_keeps_its_dependents_although_the_collector_saw_its_deletion(server, shop):
    containers, before = wait_for_pods(shop), shop.contents(*SHOP_KINDS)
    time.sleep(PAUSE_S)
    call(server, "DELETE", shop.path("deployments/web"))
    wait(lambda: not shop.items("pods"), "the pods are gone")
    report = run(server, code_blocks(DOCS / "backup.md", "One object")[0].text)
    assert [label.split("/")[0] for label in report.listed("restored")] == ["deployments", "replicasets"]
    wait_for_pods(shop, containers)
    wait_for_garbage_collector(shop)
    assert shop.contents(*SHOP_KINDS) == before
    print("the pods are now", *shop.contents("pods"))


def test_a_restore_in_several_commits_keeps_dependents_and_the_edited_service_account(server):
    large = Namespace(server, "large")
    call(server, "PATCH", large.path("serviceaccounts/default"), {"imagePullSecrets": [{"name": "edited"}]})
    for number in range(40):
        last = large.create("configmaps", f"filler-{number}", data={"text": "x" * 100_000})
    owner = large.create("secrets", "child", last, data=SECRET)
    large.create("configmaps", "a-grandchild", owner)
    before = large.contents("configmaps", "secrets", "serviceaccounts")
    large.delete()
    assert large.restore(BACKUPS).errors.count("Committed") >= 3
    wait_for_garbage_collector(large)
    assert large.contents("configmaps", "secrets", "serviceaccounts") == before


def test_a_terminating_namespace_is_refused_and_a_recreated_one_is_filled(server):
    stuck = Namespace(server, "stuck")
    stuck.create("configmaps", "held")
    call(server, "PATCH", stuck.path("configmaps/held"), {"metadata": {"finalizers": ["example.test/hold"]}})
    call(server, "PATCH", stuck.path("serviceaccounts/default"), {"imagePullSecrets": [{"name": "edited"}]})
    call(server, "DELETE", stuck.own_path)
    wait(lambda: not stuck.items("serviceaccounts"), "the deletion is under way")
    report = stuck.restore()
    assert (report.code, report.listed("restored")) == (1, [])
    server.check_output("dqlite-py snapshot save /var/tmp/terminating.zip")
    call(server, "PATCH", stuck.path("configmaps/held"), {"metadata": {"finalizers": None}})
    wait(lambda: is_gone(server, stuck.own_path), "the namespace is gone")
    stuck = Namespace(server, "stuck")
    assert "serviceaccounts/stuck/default" in stuck.restore("/var/tmp/terminating.zip").listed("kept")
    assert "deletionTimestamp" not in stuck.get("configmaps/held")["metadata"]
    assert stuck.restore("--replace").code == 0
    assert stuck.get("serviceaccounts/default")["imagePullSecrets"] == [{"name": "edited"}]


def test_a_deleted_definition_returns_and_an_incompatible_one_gets_no_resource(server):
    definitions, custom = [define(server, kind) for kind in ("Cart", "Scale")], Namespace(server, "custom")
    cart = custom.create("carts", "one", apiVersion="example.test/v1", kind="Cart")
    custom.create("scales", "one", apiVersion="example.test/v1", kind="Scale")
    time.sleep(PAUSE_S)
    custom.delete()
    for path in definitions:
        delete(server, path)
    define(server, "Scale", "v2")
    report = custom.restore()
    assert (report.code, report.listed("refused")) == (1, ["scales.example.test/custom/one"])
    assert "customresourcedefinitions.apiextensions.k8s.io/carts.example.test" in report.listed("restored")
    wait(lambda: not is_gone(server, custom.path("carts/one")), "carts are served")
    assert custom.get("carts/one")["metadata"]["uid"] == cart["metadata"]["uid"]
    assert call(server, "GET", "/apis/example.test/v2/scales")["items"] == []


def test_a_service_whose_addresses_were_taken_gets_free_ones(server):
    first, second = Namespace(server, "first"), Namespace(server, "second")
    old = addresses(first.create_service("web"))
    delete(server, first.path("services/web"))
    taker = second.create_service("taker", **old)
    assert first.restore("--object svc/web").code == 0
    new = addresses(first.get("services/web"))
    assert not new.items() & old.items()
    assert second.get("services/taker") == taker
    assert_reserved(first, "web")
    delete(server, first.path("services/web"))
    second.create_service("next", **new)  # the API server has released the reservations


def test_claims_of_deleted_volumes_get_the_retained_volume_or_a_new_one(server):
    storage = Namespace(server, "storage")
    for name, policy in (("kept", "Retain"), ("lost", "Delete")):
        create_volume(server, name, name, policy)
        storage.create_claim(name)
        wait_until_bound(storage, name, name)
    storage.delete()
    for name in ("kept", "lost"):
        delete(server, f"{VOLUMES}/{name}")
    create_volume(server, "empty", "lost")
    assert "EMPTY" in storage.restore().note("persistentvolumeclaims/storage/lost")
    wait_until_bound(storage, "kept", "kept")
    wait_until_bound(storage, "lost", "empty")


def test_a_secret_under_a_rotated_key_is_reencrypted_or_refused(server):
    vault = Namespace(server, "vault")
    vault.create("secrets", "password", data=SECRET)
    before = vault.contents("secrets")
    vault.delete()
    server.check_output("k3s secrets-encrypt rotate-keys")
    wait(lambda: "reencrypt_finished" in server.run("k3s secrets-encrypt status").stdout, "the old key is gone")
    token = server.path / K3S_DATA / "token"
    hidden = token.rename(token.with_name("hidden"))
    assert vault.restore().listed("refused") == ["secrets/vault/password"]
    hidden.rename(token)
    assert vault.items("secrets") == []
    assert vault.restore().listed("restored") == ["secrets/vault/password"]
    assert vault.contents("secrets") == before
