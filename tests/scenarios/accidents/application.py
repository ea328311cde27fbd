"""One application, and everything that its operator does to it with kubectl and Helm."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from random import Random

from tests.interop.kubernetes.api_client import MERGE
from tests.scenarios.accidents import manifests
from tests.scenarios.accidents.manifests import BUNDLED, PASSWORD, SHARED_GROUP, Object
from tests.scenarios.accidents.site import Site
from tests.scenarios.accidents.states import (
    CLAIMS,
    State,
    job_of,
    namespace_of,
    read_state,
    running_pods,
    settled_state,
)

APPLY = "apply --validate=false"
SLOW_UNINSTALL_S = 13.0  # longer than the pause that ends a group of deletions


class Application:
    """The namespace ``name``, its cluster-wide objects, and a neighbouring namespace that no operator selects.

    If ``bundle`` is "outgoing", the namespace has a Bundle whose objects are in a third namespace. If it is
    "incoming", the third namespace has the Bundle, and this one has its objects.
    """

    def __init__(self, site: Site, name: str, bundle: str, random: Random, log: list[str]) -> None:
        self.site, self.name, self.random, self._log = site, name, random, log
        self._due = datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(hours=1)
        self._chart, self._neighbour = site.folder / name / "chart", f"{name}-neighbour"
        self._has_bundle, self.database_claim = bundle != "none", f"{CLAIMS}/{name}/data-database-0"
        self.bundle_home, self.bundle_target = (name, f"{name}-system")[:: 1 if bundle == "outgoing" else -1]
        self.bundled = {f"{kind}/{self.bundle_target}/{BUNDLED}" for kind in ("secrets", CLAIMS)}
        self._obsolete = manifests.obsolete(name)
        self.namespace = manifests.new("v1", "Namespace", name)
        self.definition = manifests.definition("Cart", f"{name}.test")
        self.objects = manifests.application(name, self._due)
        self.objects += [manifests.config_map(f"large-{one}", "x" * 25_000) for one in range(random.choice((0, 6)))]
        random.shuffle(self.objects)
        random.shuffle(self._obsolete)

    def kubectl(self, words: str, objects: Sequence[Object] = (), namespace: str = "") -> None:
        names = " ".join(f"{one['kind']}/{one['metadata']['name']}" for one in objects)
        words += f" --namespace={namespace or self.name}"
        self._log.append(f"after revision {self.site.machines.revision()}: kubectl {words} {names}")
        self.site.kubectl(words, objects)

    def helm(self, words: str) -> None:
        self._log.append(f"after revision {self.site.machines.revision()}: helm {words}")
        self.site.helm(f"{words} --namespace={self.name}")

    def state(self) -> State:
        """Return the state of the whole cluster. This waits while a member restarts or a kind is not served yet."""
        states = []

        def read() -> list[State]:
            self.site.controller.reconcile()
            states.append(read_state(self.site.api))
            return states

        self.site.plane.wait_until(read, "all lists")
        return states[0]

    def settle(self) -> State:
        return settled_state(self.state)

    def create_namespace(self) -> None:
        self.kubectl(APPLY, [self.namespace])
        self.site.plane.wait_until(lambda: f"serviceaccounts/{self.name}/default" in self.state(), "a ServiceAccount")

    def install(self) -> None:
        self.create_namespace()
        self.site.define(self.definition)
        self.kubectl(APPLY, self.objects + self._obsolete)
        manifests.write_chart(self._chart)
        self.helm(f"install blog {self._chart} --set value=1 --disable-openapi-validation")
        self._create_owned_secret()
        neighbour = [manifests.new("v1", "Namespace", self._neighbour), manifests.config_map("settings")]
        self.kubectl(APPLY, neighbour, self._neighbour)
        if self._has_bundle:
            bundle = manifests.bundle(self.bundle_target, self.random.choice((0, 0, SLOW_UNINSTALL_S)))
            self.kubectl(APPLY, [manifests.new("v1", "Namespace", f"{self.name}-system"), bundle], self.bundle_home)

    def _create_owned_secret(self) -> None:
        till = self.site.api.get(f"/apis/{SHARED_GROUP}/v1/namespaces/{self.name}/tills/front")
        owner = {"kind": "Till", "name": "front", "uid": till["metadata"]["uid"], "controller": True}
        owner["apiVersion"] = f"{SHARED_GROUP}/{self.random.choice(('v1', 'v1beta1'))}"
        owned = manifests.secret("owned")
        owned["metadata"]["ownerReferences"] = [owner]
        self.site.api.create(f"/api/v1/namespaces/{self.name}/secrets", owned)

    def remove(self) -> None:
        """Begin to delete everything."""
        names = [label for label in self.state() if self.name in label and not namespace_of(label)]
        self.site.kubectl(f"delete --wait=false --ignore-not-found {' '.join(names)}")

    def edit(self, count: int) -> list[str]:
        """Edit up to ``count`` existing objects, and return them as KIND/NAME."""
        value = str(self.random.randrange(2, 10**6))
        rollout = {"template": {"spec": {"containers": [{"name": "main", "image": f"main:{value}"}]}}}
        patches = {
            "configmaps/settings": {"data": {"value": value}},
            "secrets/password": {"stringData": {"value": PASSWORD + value}},
            "secrets/owned": {"stringData": {"value": PASSWORD + value}},
            "serviceaccounts/default": {"imagePullSecrets": [{"name": value}]},
            "services/web": {"spec": {"selector": {"version": value}}},
            "deployments/web": {"spec": rollout | {"replicas": self.random.randint(1, 3)}},
            "statefulsets/database": {"spec": rollout},
            f"carts.{self.name}.test/one": {"spec": {"value": value}},
        }
        state = self.state()
        existing = [name for name in patches if name.replace("/", f"/{self.name}/") in state]
        chosen = self.random.sample(existing, min(count, len(existing)))
        for name in chosen:
            self.kubectl(f"patch {name} --type=merge --patch={json.dumps(patches[name], separators=(',', ':'))}")
        return chosen

    def edit_data(self) -> list[str]:
        """Edit a ConfigMap and a Secret, which starts no rollout, and return their labels."""
        self.kubectl(APPLY, [manifests.config_map("settings", "latest"), manifests.secret("password", f"{PASSWORD}-2")])
        return [f"configmaps/{self.name}/settings", f"secrets/{self.name}/password"]

    def upgrade_release(self) -> None:
        value = str(self.random.randrange(2, 10**6))
        self.helm(f"upgrade blog {self._chart} --set-string value={value} --disable-openapi-validation")
        assert self.state()[f"configmaps/{self.name}/blog"]["data"] == {"value": value}, "helm upgrade: no effect"

    def recreate_settings(self) -> None:
        self.kubectl("replace --force --validate=false", [manifests.config_map("settings", "recreated")])

    def redeploy(self) -> None:
        """Bring the web servers back by hand, as an operator in a hurry does."""
        self.create_namespace()
        self.kubectl(APPLY, [manifests.workload("Deployment", "web", replicas=2)])

    def makeshifts(self) -> dict[str, Object]:
        """Return objects with other data that the operator may create in place of lost ones, by their labels."""
        return {
            f"configmaps/{self.name}/settings": manifests.config_map("settings", "makeshift"),
            f"secrets/{self.name}/password": manifests.secret("password", f"{PASSWORD}-makeshift"),
            f"secrets/{self.name}/blog": manifests.secret("blog", f"{PASSWORD}-makeshift"),
        }

    def delete(self, label: str) -> None:
        """Delete an object of a namespace, and wait until it is gone or was recreated."""
        kind, namespace, name = label.split("/")
        self.kubectl(f"delete --ignore-not-found {kind}/{name}", namespace=namespace)

    @contextmanager
    def without_users(self, claim: str) -> Iterator[None]:
        """Stop whatever uses or recreates a claim during the block."""
        if claim != self.database_claim:
            with self.site.controller.stopped():
                yield
            return
        self.kubectl("scale statefulset/database --replicas=0")
        yield
        self.kubectl("scale statefulset/database --replicas=1")

    def restart_database(self) -> None:
        self.kubectl("delete pod/database-0 --wait=false")
        self.settle()

    def evict_pods(self) -> None:
        self.kubectl(f"delete pods --wait=false --selector=app={self.random.choice(('web', 'blog', 'agent'))}")

    def delete_obsolete(self) -> None:
        one = self._obsolete.pop()
        if one["kind"] != "Cart" or f"carts.{self.name}.test/{self.name}/obsolete" in self.state():
            self.kubectl("delete --ignore-not-found", [one])

    def delete_in_neighbour(self) -> str:
        """Delete an object of the neighbouring namespace, and return its label."""
        self.site.api.call("DELETE", f"/api/v1/namespaces/{self._neighbour}/configmaps/settings")
        return f"configmaps/{self._neighbour}/settings"

    def make_cron_job_due(self) -> None:
        """Date the CronJob's last run to yesterday, so that the controller starts today's at once."""
        status = {"status": {"lastScheduleTime": (self._due - timedelta(days=1)).isoformat()}}
        self.site.api.call("PATCH", f"/apis/batch/v1/namespaces/{self.name}/cronjobs/invoices/status", status, MERGE)

    def finish_jobs(self) -> None:
        """Wait for the CronJob's run, and let most Jobs succeed."""
        wait = self.site.plane.wait_until
        wait(lambda: self.state()[f"cronjobs/{self.name}/invoices"]["status"].get("active"), "the CronJob runs")
        for pod in filter(job_of, running_pods(self.settle()).values()):
            if self.random.random() < 0.75:
                path = f"/api/v1/namespaces/{self.name}/pods/{pod['metadata']['name']}/status"
                self.site.api.call("PATCH", path, {"status": {"phase": "Succeeded"}}, MERGE)
                job = f"jobs/{self.name}/{job_of(pod)}"
                wait(lambda job=job: "completionTime" in self.state()[job]["status"], f"{job} completes")
                self._log.append(f"{job} has completed")
