"""Restores of deleted objects into one real k3s server with running pods, which all tests share."""

from __future__ import annotations

import shlex
from base64 import b64encode

import pytest

from harness.processes import eventually
from harness.systemd.k3s import K3S_DATA, invocation_id, k3s_program
from harness.systemd.machine import SystemdMachine, booted
from tests.backup.archives import moment_between_writes
from tests.cli.key_restore.memory_cluster import Report
from tests.docs.pages import DOCS, code_blocks
from tests.install.containers import IMAGE
from tests.install.k3s_objects import NAMESPACE, Ledger, watch_differences, writing
from tests.install.k3s_servers import K3S_NODES, call, copy_k3s, wait_for_nodes, watch, without_download
from tests.kubernetes.api_client import ApiError

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*K3S_NODES),
]

PAGE = DOCS / "restore-keys.md"
BACKUPS = "/var/lib/dqlite-py/data-snapshots"
INSTALL = "/opt/dqlite-py/bin/dqlite-py service install --k3s --cluster-init --snapshot-changes 1s"
# A leader election that times out on a busy machine would restart k3s.
SETTINGS = "secrets-encryption: true\n" + "".join(
    f"kube-{name}-arg: [leader-elect=false]\n"
    for name in ("controller-manager", "scheduler", "cloud-controller-manager")
)
PASSWORD = "swordfish"
SECRET = {"password": b64encode(PASSWORD.encode()).decode()}
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
VOLUMES = "/api/v1/persistentvolumes"
CORE_KINDS = ("configmaps", "persistentvolumeclaims", "pods", "secrets", "serviceaccounts", "services", "events")
SHOP_KINDS = ("deployments", "replicasets", "tills", *set(CORE_KINDS) - {"pods", "events"})


def wait(condition, what):
    return eventually(condition, what, 180.0, 0.5)


def is_gone(machine, path):
    try:
        call(machine, "GET", path)
    except ApiError as error:
        return error.status == 404
    return False


def delete(machine, path):
    call(machine, "DELETE", path)
    wait(lambda: is_gone(machine, path), f"{path} is gone")


def run(machine, command) -> Report:
    done = machine.run(command)
    print(command, done.stdout, done.stderr, sep="\n")
    assert not any(text in done.stdout + done.stderr for text in (PASSWORD, *SECRET.values()))
    return Report(done.returncode, done.stdout, done.stderr)


class Namespace:
    """A new namespace, and calls for its objects."""

    def __init__(self, machine: SystemdMachine, name: str) -> None:
        self.machine, self.name, self.own_path = machine, name, f"/api/v1/namespaces/{name}"
        call(machine, "POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        wait(lambda: self.items("serviceaccounts") and self.items("configmaps"), "the default objects exist")

    def path(self, name):
        kind = name.partition("/")[0]
        group = "apps" if kind in ("deployments", "replicasets") else "example.test"
        return f"{'/api' if kind in CORE_KINDS else f'/apis/{group}'}/v1/namespaces/{self.name}/{name}"

    def create(self, resource, name, owner=None, **fields):
        metadata = {"name": name}
        if owner:
            both = owner | owner["metadata"]
            metadata["ownerReferences"] = [{key: both[key] for key in ("apiVersion", "kind", "name", "uid")}]
        return call(self.machine, "POST", self.path(resource), {"metadata": metadata, **fields})

    def create_service(self, name, ip=None, port=None):
        spec = {"type": "NodePort", "clusterIP": ip, "ports": [{"port": 80, "nodePort": port}]}
        return self.create("services", name, spec=spec | {"selector": {"app": "web"}})

    def create_claim(self, name):
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.create("persistentvolumeclaims", name, spec=spec | {"storageClassName": name})

    def get(self, name):
        return call(self.machine, "GET", self.path(name))

    def items(self, kind):
        return self.get(kind)["items"]

    def contents(self, *kinds):
        """Return the objects without the fields that change by themselves. Restored owners get new UIDs."""
        return {
            (kind, one["metadata"]["name"]): one | {"metadata": one["metadata"]["creationTimestamp"], "status": None}
            for kind in kinds
            for one in self.items(kind)
        }

    def delete(self):
        delete(self.machine, self.own_path)

    def restore(self, words="") -> Report:
        return run(self.machine, f"dqlite-py snapshot restore --namespace {self.name} {words}")


def define(machine, kind, version="v1"):
    """Create a CustomResourceDefinition, and return its path."""
    plural, schema = f"{kind.lower()}s", {"openAPIV3Schema": {"type": "object"}}
    spec = {"group": "example.test", "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
    spec["versions"] = [{"name": version, "served": True, "storage": True, "schema": schema}]
    call(machine, "POST", DEFINITIONS, {"metadata": {"name": f"{plural}.example.test"}, "spec": spec})
    wait(lambda: not is_gone(machine, f"/apis/example.test/{version}/{plural}"), f"{plural} are served")
    return f"{DEFINITIONS}/{plural}.example.test"


def create_volume(machine, name, storage_class, policy="Retain"):
    spec = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": f"/run/{name}"}}
    spec |= {"storageClassName": storage_class, "persistentVolumeReclaimPolicy": policy}
    call(machine, "POST", VOLUMES, {"metadata": {"name": name}, "spec": spec})


def wait_until_bound(namespace, claim, volume):
    def is_bound():
        both = namespace.get(f"persistentvolumeclaims/{claim}"), call(namespace.machine, "GET", f"{VOLUMES}/{volume}")
        return both[0]["spec"].get("volumeName") == volume and all(one["status"]["phase"] == "Bound" for one in both)

    wait(is_bound, f"{claim} is bound to {volume}")


def wait_for_pods(shop, old_containers=frozenset()):
    """Wait until exactly two owned pods run, in new containers, and return the containers' ids."""

    def containers():
        pods = shop.items("pods")
        owned = [one for one in pods if one["metadata"].get("ownerReferences")]
        statuses = [status for one in owned for status in one["status"].get("containerStatuses", ())]
        running = {one["containerID"] for one in statuses if one["ready"]} - old_containers
        return len(pods) == len(running) == 2 and running

    return wait(containers, "the pods run")


def wait_for_garbage_collector(namespace):
    owner = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "absent", "uid": "0"}}
    namespace.create("configmaps", "garbage", owner)
    wait(lambda: is_gone(namespace.machine, namespace.path("configmaps/garbage")), "garbage is collected")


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
    define(server, "Till")
    create_volume(server, "disk", "data")
    namespace = Namespace(server, "shop")
    namespace.create("configmaps", "owned", namespace.create("tills", "one", apiVersion="example.test/v1", kind="Till"))
    namespace.create("secrets", "password", data=SECRET)
    namespace.create_claim("data")
    namespace.create_service("web")
    container = {"name": "web", "image": IMAGE, "imagePullPolicy": "Never"}
    container["envFrom"] = [{"secretRef": {"name": "password"}}]
    pod = {
        "metadata": {"labels": {"app": "web"}},
        "spec": {"containers": [container], "terminationGracePeriodSeconds": 1},
    }
    spec = {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}, "template": pod}
    namespace.create("deployments", "web", spec=spec)
    wait_until_bound(namespace, "data", "disk")
    return namespace


def prepare_source(server, source):
    """Return the commands for a dry run and for a restore of the present state."""
    dry_run, restore = (block.text.strip() for block in code_blocks(PAGE, "A namespace"))
    words = ""
    if source == "snapshot":
        words = "/var/tmp/saved.zip"
        server.check_output(f"dqlite-py snapshot save {words}")
    elif source == "time":
        words = f"--until '{moment_between_writes()}'"
    return f"{dry_run} {words}", f"{restore} {words}"


@pytest.mark.parametrize("source", ["history", "snapshot", "time"])
def test_a_namespace_returns_while_another_is_written(server, shop, source):
    call(server, "PATCH", shop.path("serviceaccounts/default"), {"imagePullSecrets": [{"name": source}]})
    containers, before, ledger = wait_for_pods(shop), shop.contents(*SHOP_KINDS), Ledger()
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
    call(server, "DELETE", shop.path("deployments/web"))
    wait(lambda: not shop.items("pods"), "the pods are gone")
    report = run(server, code_blocks(PAGE, "One object")[0].text)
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
