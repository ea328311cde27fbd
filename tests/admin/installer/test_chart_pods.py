"""The Helm chart, installed and operated as docs/containers.md says, with its pods in real containers."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.processes import eventually
from tests.admin.installer import chart
from tests.admin.installer.chart import TIMEOUT_S, Release, page_block
from tests.admin.installer.kubelet import curl
from tests.admin.installer.podman import IMAGE, Podman, podman_with_image

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.timeout(3600)]

COUNT = "SELECT count(*) AS n FROM item"
INSERT = "INSERT INTO item (name) VALUES ('lamp')"


@pytest.fixture(scope="module")
def podman() -> Iterator[Podman]:
    with podman_with_image() as built:
        yield built


@pytest.fixture
def release(podman: Podman, tmp_path: Path) -> Iterator[Release]:
    with chart.release(podman, tmp_path) as running:
        yield running


def names(count: int) -> set[str]:
    return {f"dqlite-py-{ordinal}" for ordinal in range(count)}


def install_with_one_row(release: Release, **values: object) -> None:
    release.upgrade(**values)
    release.sql(0, f"CREATE TABLE item (name TEXT); {INSERT}")


def leader_ordinal(release: Release) -> int:
    def leads(ordinal: int) -> bool:
        url = f"http://{release.ready_pod(ordinal).end.address}:2381/metrics"
        return "\netcd_server_is_leader 1" in curl(release.cluster.api.network, url).stdout

    return eventually(lambda: [one for one in range(3) if leads(one)], "a leader", TIMEOUT_S)[0]


def run_application(release: Release) -> str:
    """Run the manual's program in a container that has only the CA's certificate and the password."""
    api, folder = release.cluster.api, release.cluster.folder
    (folder / "ca.crt").write_text(api.data("configmaps", "dqlite-py-ca")["ca.crt"])
    return release.podman.output(
        *("run", "--rm", *release.podman.run_options(api.network), "--entrypoint=python3"),
        *("--no-hosts", f"--volume={release.kubelet.hosts}:/etc/hosts:ro"),
        f"--volume={folder}/ca.crt:/etc/dqlite-py/ca.crt:ro",
        f"--env=PASSWORD={release.cluster.shell(page_block('root-password}'))}",
        *(IMAGE, "-c", page_block("import dqlite_py")),
    )


def assert_needs_tls_and_a_login(release: Release) -> None:
    network, address = release.cluster.api.network, release.ready_pod(0).end.address
    query = "2379/db/query?database=shop&q=SELECT+1"
    trusting = "--cacert", f"{release.cluster.folder}/ca.crt", "--resolve", f"dqlite-py:2379:{address}"
    status = "--output", "/dev/null", "--write-out", "%{http_code}"
    assert curl(network, *trusting, *status, f"https://dqlite-py:{query}").stdout == "401"
    assert curl(network, *status, f"http://{address}:{query}").stdout != "200"


def test_the_default_release_is_secure_and_survives_a_killed_leader_and_a_lost_volume(release: Release) -> None:
    install_with_one_row(release)
    pods = [release.ready_pod(ordinal) for ordinal in range(3)]
    assert len({pod.manifest["spec"]["nodeName"] for pod in pods}) == 3
    assert all(release.kubelet.passes(pod, probe) for pod in pods for probe in ("startupProbe", "livenessProbe"))
    assert [pod.starts for pod in pods] == [1, 1, 1]
    release.execute(0, page_block("kubectl exec").partition(" -- ")[2])
    assert run_application(release).split() == ["42"]
    assert_needs_tls_and_a_login(release)
    budget = "kubectl get poddisruptionbudget dqlite-py --output 'jsonpath={.status.disruptionsAllowed}'"
    eventually(lambda: release.cluster.shell(budget) == "1", "one allowed disruption", TIMEOUT_S, 1.0)
    founders, leader = release.members(), leader_ordinal(release)

    with release.kubelet.lock:
        release.podman.output("kill", pods[leader].uid)
        release.sql((leader + 1) % 3, INSERT)
    assert release.sql(leader, COUNT) == ["2"]
    assert release.members() == founders

    release.cluster.shell(page_block("kubectl delete persistentvolumeclaim"))
    release.ready_pod(1, other_than=pods[1].uid)
    assert release.sql(1, COUNT) == ["2"]
    members = release.members()
    assert members.keys() == names(3)
    assert [name for name in members if members[name] != founders[name]] == ["dqlite-py-1"]

    release.upgrade(backups={"changes": "1s"})  # replaces every pod, and must keep the token and the CA
    assert release.ready_pod(0).uid != pods[0].uid
    assert release.members() == members
    eventually(lambda: ".zip" in release.execute(0, "ls /data/backups"), "a backup", TIMEOUT_S, 1.0)
    release.cluster.shell(page_block("helm uninstall"))
    eventually(lambda: not any(map(release.kubelet.pod, names(3))), "no pods", TIMEOUT_S, 0.5)
    release.upgrade()
    assert release.members() == members
    assert release.sql(2, COUNT) == ["2"]


def test_scaling_changes_the_members_and_restarts_none(release: Release) -> None:
    install_with_one_row(release)
    first = release.ready_pod(0)
    release.upgrade(replicas=5)
    assert release.members().keys() == names(5)
    release.execute(0, "dqlite-py leader move dqlite-py-4")
    release.cluster.shell("helm rollback dqlite-py --wait")
    assert release.members().keys() == names(3)

    release.upgrade(replicas=1)
    eventually(lambda: not any(map(release.kubelet.pod, names(5) - names(1))), "one pod", TIMEOUT_S, 0.5)
    release.sql(0, INSERT)
    assert release.members().keys() == names(1)

    release.upgrade(replicas=3)  # on the volumes of the removed members
    assert release.members().keys() == names(3)
    assert release.sql(2, COUNT) == ["2"]
    assert (release.ready_pod(0).uid, first.starts) == (first.uid, 1)


def test_without_a_quorum_scaling_down_is_refused_and_one_member_recovers_the_cluster(release: Release) -> None:
    install_with_one_row(release)
    assert release.sql(2, COUNT) == ["1"]
    with release.kubelet.lock:
        release.podman.output("kill", release.ready_pod(0).uid, release.ready_pod(1).uid)
        lost = "persistentvolumeclaim/data-dqlite-py-{0,1} pod/dqlite-py-{0,1}"
        release.cluster.shell(f"kubectl delete --wait=false {lost}")

    release.write_values(replicas=1)
    assert "scale-down" in release.cluster.shell(page_block("helm upgrade --install"), fails=True)
    assert release.cluster.shell("kubectl get statefulset dqlite-py --output 'jsonpath={.spec.replicas}'") == "3"

    release.write_values()
    release.cluster.shell(page_block("resetToMember=2"))
    assert "-trim-" in release.cluster.shell("helm rollback dqlite-py", fails=True)  # it would reset again
    assert release.members().keys() == names(3)
    assert release.sql(0, COUNT) == ["1"]


def test_pods_without_volumes_restore_the_newest_backup(release: Release) -> None:
    spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    claims = "/api/v1/namespaces/default/persistentvolumeclaims"
    release.cluster.api.request(claims, "POST", {"metadata": {"name": "share"}, "spec": spec})
    install_with_one_row(
        release,
        persistence={"enabled": False},
        backups={"destination": "/share", "changes": "1s", "autoRestore": True},
        extraVolumes=[{"name": "share", "persistentVolumeClaim": {"claimName": "share"}}],
        extraVolumeMounts=[{"name": "share", "mountPath": "/share"}],
    )
    listing = "dqlite-py snapshot list --dir /share --output json"
    eventually(lambda: json.loads(release.execute(0, listing)), "a snapshot", TIMEOUT_S, 1.0)
    release.sql(0, INSERT)
    former = [release.ready_pod(ordinal).uid for ordinal in range(3)]
    with release.kubelet.lock:
        release.cluster.shell(page_block("kubectl delete pods").strip() + " --wait=false")
    for ordinal, uid in enumerate(former):
        release.ready_pod(ordinal, other_than=uid)
    assert release.members().keys() == names(3)
    assert release.sql(1, COUNT) == ["2"]


def test_the_manifest_without_helm_forms_a_cluster(release: Release) -> None:
    release.podman.output("tag", IMAGE, "dqlite-py:latest")
    release.cluster.shell(page_block("deploy/statefulset.yaml"))
    assert release.members().keys() == names(3)
    release.sql(0, f"CREATE TABLE item (name TEXT); {INSERT}")
    assert release.sql(2, COUNT) == ["1"]
