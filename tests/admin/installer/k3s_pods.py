"""Deployments with one web server on each node, which show that pods start, keep running and are reachable."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress

from harness.processes import eventually
from harness.systemd.k3s import START_TIMEOUT_S
from harness.systemd.machine import SystemdMachine
from tests.admin.installer.containers import IMAGE
from tests.admin.installer.k3s_objects import NAMESPACE
from tests.admin.installer.k3s_servers import call
from tests.interop.kubernetes.api_client import ApiError

DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
# Each start of a container serves another random id.
WEB_SERVER = "/busybox cat /proc/sys/kernel/random/uuid >/index.html && exec /busybox httpd -f -h /"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
RECORDED_ID = "run/container-id"  # a boot deletes it


def deploy(nodes: Sequence[SystemdMachine], name: str) -> None:
    """Create a Deployment with one pod for each node. The first node must be a server."""
    selector = {"matchLabels": {"app": name}}
    apart = {"labelSelector": selector, "topologyKey": "kubernetes.io/hostname"}
    # The scheduler would also use a lost node, until Kubernetes notices the loss.
    named = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node.name]}]} for node in nodes]
    command = ["/busybox", "sh", "-c", WEB_SERVER]
    pod = {
        "containers": [{"name": "web", "image": IMAGE, "imagePullPolicy": "Never", "command": command}],
        "affinity": {"podAntiAffinity": {REQUIRED: [apart]}, "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": named}}},
        "terminationGracePeriodSeconds": 0,
    }
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"replicas": len(nodes), "selector": selector, "template": template}
    call(nodes[0], "POST", DEPLOYMENTS, {"metadata": {"name": name}, "spec": spec})


def wait_for_containers(nodes: Sequence[SystemdMachine], name: str) -> list[str]:
    """Return the id of a Deployment's container on each node, once the previous node can reach it."""

    def fetch(node: SystemdMachine, client: SystemdMachine) -> str:
        query = f"labelSelector=app={name}&fieldSelector=spec.nodeName={node.name},status.phase=Running"
        with suppress(ApiError):  # k3s restarts if it has lost a lease during the procedure
            for pod in call(nodes[0], "GET", f"{NAMESPACE}/pods?{query}")["items"]:
                if "deletionTimestamp" not in pod["metadata"] and (address := pod["status"].get("podIP")):
                    # After a boot, the status can still have an address that another pod has now.
                    get = f"curl --silent --fail --max-time 2 http://{address}"
                    host, _, found = client.run(f"{get}/etc/hostname && {get}").stdout.partition("\n")
                    return found if host == pod["metadata"]["name"] else ""
        return ""

    def wait(node: SystemdMachine, client: SystemdMachine) -> str:
        what = f"{client.name} reaches the pod of {name} on {node.name}"
        return eventually(lambda: fetch(node, client), what, START_TIMEOUT_S, 1.0)

    return [wait(node, nodes[index - 1]) for index, node in enumerate(nodes)]


def assert_containers_kept(nodes: Sequence[SystemdMachine], name: str) -> None:
    """Assert that each node runs the same container as at the last call, unless it has booted since."""
    for node, container in zip(nodes, wait_for_containers(nodes, name), strict=True):
        recorded = node.path / RECORDED_ID
        if recorded.exists():
            assert container == recorded.read_text(), f"the container on {node.name} was replaced"
        recorded.write_text(container)


def assert_pods_start(nodes: Sequence[SystemdMachine]) -> None:
    """Assert that a new Deployment gets a running pod on each node, and delete it."""
    name = f"new-{os.urandom(4).hex()}"
    deploy(nodes, name)
    wait_for_containers(nodes, name)
    call(nodes[0], "DELETE", f"{DEPLOYMENTS}/{name}")
