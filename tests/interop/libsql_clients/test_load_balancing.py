"""deploy/haproxy.cfg and the Service of deploy/statefulset.yaml, as docs/hrana.md describes them."""

from __future__ import annotations

import json
import re
import shlex
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import yaml

from harness import REPOSITORY
from harness.machines import Machine, Machines
from harness.processes import eventually
from tests.docs.control_plane import STORE, ControlPlane, programs
from tests.docs.pages import ANONYMOUS, PageRunner
from tests.interop.libsql_clients import faulty_member
from tests.interop.libsql_clients.deployment import CONFIG, MEMBERS, TIMEOUT_S, Balancer, Deployment, guide_block
from tests.kit.requirements import program, requires

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.timeout(900)]

FAULTS = [fault for fault in faulty_member.RESPONSES if fault != "ok"]
# With the zeros, kube-proxy leaves the kernel's limits for connection tracking as they are.
PROXY_FLAGS = (
    "--proxy-mode=nftables --hostname-override=node --oom-score-adj=0 --conntrack-max-per-core=0"
    " --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0"
)


def start_faulty_members(machines: Machines, config: str) -> None:
    for machine in machines.all[:3]:
        machine.serve(f"exec python -P {faulty_member.__file__}")
        machine.wait_for(b"listening")
    balancer = Balancer(machines)
    balancer.start(config)
    balancer.wait_up()


def post(machines: Machines, paths: list[str]) -> list[str]:
    """POST to each path on one connection, as far as it stays open, and return the statuses.

    Unlike curl, this client never repeats a request by itself. The requests have no body,
    because HAProxy is able to resend only a request that has arrived in one piece.
    """
    script = f"""
from http.client import HTTPConnection, HTTPException
connection = HTTPConnection("10.0.0.4", 2379)
for path in {paths}:
    try:
        connection.request("POST", path)
        response = connection.getresponse()
        response.read()
        print(response.status)
    except (OSError, HTTPException):
        connection.close()
        print("closed")
"""
    return machines.all[4].run(f"python -c {shlex.quote(script)}").stdout.split()


def received(machines: Machines) -> Counter[str]:
    logs = ((machine.folder / "log").read_text() for machine in machines.all[:3])
    return Counter(line for log in logs for line in log.splitlines() if line.startswith("/"))


def faulty_requests() -> list[str]:
    """Return each fault on a new connection to a member, and on one that has been used."""
    paths = [f"/{fault}/new" for fault in FAULTS]
    for fault in FAULTS:
        paths += [*(f"/ok/{fault}/{number}" for number in MEMBERS), f"/{fault}/reused"]
    return paths


def test_haproxy_never_resends_a_request_that_a_member_has_read(machines: Machines) -> None:
    start_faulty_members(machines, CONFIG.read_text())
    paths = faulty_requests()
    statuses = post(machines, paths)
    assert received(machines) == Counter(paths)
    assert [status == "200" for status in statuses] == [path.startswith("/ok") for path in paths]


def test_the_check_for_resent_requests_detects_an_unsafe_configuration(machines: Machines) -> None:
    start_faulty_members(machines, CONFIG.read_text().replace("retry-on conn-failure", "retry-on all-retryable-errors"))
    post(machines, faulty_requests())
    assert received(machines)["/close/new"] > 1


@pytest.mark.parametrize("fault", ["refuses", "is silent"])
def test_haproxy_tries_another_member_if_it_cannot_connect(machines: Machines, fault: str) -> None:
    start_faulty_members(machines, CONFIG.read_text())
    if fault == "refuses":
        machines.all[0].die()
    else:
        assert machines.all[0].run("ip address flush dev eth0").returncode == 0
    paths = [f"/ok/{number}" for number in range(9)]
    assert post(machines, paths) == ["200"] * len(paths)
    assert received(machines) == Counter(paths)


def test_haproxy_fails_a_request_whose_member_loses_power(machines: Machines) -> None:
    start_faulty_members(machines, CONFIG.read_text())
    with ThreadPoolExecutor(1) as pool:
        statuses = pool.submit(post, machines, ["/hang"])  # it gives up before `timeout server`
        eventually(lambda: received(machines), "the request")
        (member,) = (machine for machine in machines.all[:3] if "/hang" in (machine.folder / "log").read_text())
        assert member.run("ip address flush dev eth0").returncode == 0
        assert statuses.result() in (["502"], ["504"])
    assert received(machines) == {"/hang": 1}


def test_a_client_that_gives_up_behind_haproxy_does_not_take_the_write_lock(machines: Machines) -> None:
    deployment = Deployment(machines, secure=False)
    deployment.start()

    def send(baton: str | None, sql: str, *options: str) -> str:
        statements = ("PRAGMA busy_timeout = 5000", sql)  # half of the idle timeout of a transaction
        requests = [{"type": "execute", "stmt": {"sql": text}} for text in statements]
        return deployment.get(
            "/hrana/app/v2/pipeline", "-d", json.dumps({"baton": baton, "requests": requests}), *options
        )

    baton = json.loads(send(None, "BEGIN IMMEDIATE"))["baton"]
    assert send(None, "BEGIN IMMEDIATE", "--max-time", "1") == ""
    for response in (send(baton, "COMMIT"), send(None, "CREATE TABLE t (n)")):
        assert [result["type"] for result in json.loads(response)["results"]] == ["ok", "ok"], response


def test_haproxy_avoids_a_member_without_a_quorum(machines: Machines) -> None:
    deployment = Deployment(machines, secure=False)
    deployment.start()
    PageRunner(machines).run_block(guide_block("curl"))
    assert machines.all[0].run("ip route add blackhole 10.0.0.2/31").returncode == 0
    deployment.balancer.wait_up([2, 3])
    assert [deployment.rows("SELECT 1") for _ in MEMBERS] == [[[1]]] * len(MEMBERS)
    assert machines.all[0].run("ip route delete blackhole 10.0.0.2/31").returncode == 0
    deployment.balancer.wait_up()


def test_the_certificate_of_haproxy_gives_its_clients_no_access(machines: Machines) -> None:
    deployment = Deployment(machines, secure=True)
    deployment.start()
    body = json.dumps({"requests": [{"type": "execute", "stmt": {"sql": "SELECT 6 * 7"}}, {"type": "close"}]})

    def is_served(*, authorized: bool) -> bool:
        response = deployment.get("/hrana/app/v2/pipeline", "-d", body, authorized=authorized)
        assert json.loads(response)
        return '"42"' in response

    assert is_served(authorized=True)
    assert not is_served(authorized=False)
    deployment.admin(f"dqlite-py bearer-token revoke {deployment.environment['DATABASE_TOKEN']} --user root:SECRET")
    eventually(lambda: not any(is_served(authorized=True) for _ in MEMBERS), "the revocation on all members")


def set_pod_status(machine: Machine, number: int, *, ready: bool) -> None:
    """Report the address and readiness of a pod, in place of its kubelet."""
    address = f"10.0.0.{number}"
    conditions = [{"type": "Ready", "status": str(ready)}]
    status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": conditions}
    words = ["curl", "-skf", "-X", "PATCH", "-d", json.dumps({"status": status})]
    words += ["-H", "Authorization: Bearer secret", "-H", "Content-Type: application/merge-patch+json"]
    words += [f"https://10.0.0.4:6443/api/v1/namespaces/default/pods/dqlite-py-{number - 1}/status"]
    assert machine.run(shlex.join(words)).returncode == 0


def create_service(plane: ControlPlane) -> str:
    """Create the manifest's Service and pods, and return the Service's address."""
    objects = yaml.safe_load_all((REPOSITORY / "deploy" / "statefulset.yaml").read_text())
    by_name: dict[tuple[str, str], Any] = {(each["kind"], each["metadata"]["name"]): each for each in objects}
    template = by_name["StatefulSet", "dqlite-py"]["spec"]["template"]
    template["spec"]["volumes"].append({"name": "data", "emptyDir": {}})
    template["spec"]["nodeName"] = "node"
    node = {"metadata": {"name": "node"}, "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.5"}]}}
    assert '"uid"' in plane.request("/api/v1/nodes", node)
    for number in MEMBERS:
        template["metadata"]["name"] = f"dqlite-py-{number - 1}"
        assert '"uid"' in plane.request("/api/v1/namespaces/default/pods", template)
    created = plane.request(
        "/api/v1/namespaces/default/services?fieldValidation=Strict", by_name["Service", "dqlite-py"]
    )
    return json.loads(created)["spec"]["clusterIP"]


def test_the_service_leads_to_the_ready_members(machines: Machines) -> None:
    requires(program("nft", "nftables", also_in=["/usr/sbin"]))
    folder = programs(build=True)
    PageRunner(machines).start_cluster(ANONYMOUS)
    master, node = machines.all[3:]
    plane = ControlPlane(master, folder)
    plane.start(f"kube-apiserver {STORE}")
    address = create_service(plane)
    assert node.run("ip route add 10.96.0.0/16 dev eth0").returncode == 0
    node.serve(f"PATH=$PATH:/usr/sbin exec {folder}/kube-proxy --kubeconfig={master.folder}/config {PROXY_FLAGS}")

    def members_reached() -> set[str]:
        """Return the IDs of the members that respond to 40 new connections."""
        request = f"curl -sf -m 1 {address}:2379/v3/maintenance/status -d '{{}}'"
        return {
            *re.findall(r'"member_id": ?"(\d+)"', node.run(f"for _ in $(seq 40); do {request} || break; done").stdout)
        }

    def send(baton: str | None, sql: str) -> Any:
        body = json.dumps({"baton": baton, "requests": [{"type": "execute", "stmt": {"sql": sql}}]})
        response = json.loads(node.run(f"curl -sS {address}:2379/v2/pipeline -d {shlex.quote(body)}").stdout)
        assert response["results"][0]["type"] == "ok", response
        return response

    for number in MEMBERS:
        set_pod_status(master, number, ready=True)
    eventually(lambda: len(members_reached()) == len(MEMBERS), "all members behind the Service", TIMEOUT_S, 0.2)
    baton = None  # each statement has a new connection, which leads to a random member
    for sql in ("BEGIN", "CREATE TABLE t (n)", *["INSERT INTO t VALUES (1)"] * 10, "COMMIT"):
        baton = send(baton, sql)["baton"]
    set_pod_status(master, 1, ready=False)
    eventually(lambda: len(members_reached()) == len(MEMBERS) - 1, "only the ready members", TIMEOUT_S, 0.2)
    machines.all[0].die()
    for _ in range(10):
        assert send(None, "SELECT sum(n) FROM t")["results"][0]["response"]["result"]["rows"][0][0]["value"] == "10"
