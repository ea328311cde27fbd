"""Namespaces with applications on real k3s, for the tests that delete and restore them."""

from __future__ import annotations

from base64 import b64encode

from harness.processes import eventually
from harness.systemd.machine import SystemdMachine
from tests.admin.installer.containers import IMAGE
from tests.admin.installer.k3s_servers import call
from tests.admin.undo.memory_cluster import Report
from tests.docs.pages import DOCS, code_blocks
from tests.interop.kubernetes.api_client import ApiError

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


def documented(subcommand: str) -> str:
    """Return the operator's example of this subcommand for the whole namespace, without ``--dry-run``."""
    heading = {"restore": "A namespace", "history": "Find an accident"}[subcommand]
    return code_blocks(DOCS / "backup.md", heading)[-1].text.strip()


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


def create_shop(server):
    """Return the namespace of the manual's examples, with an application in it."""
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
