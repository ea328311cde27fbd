"""An application that k3s's own Helm controller has installed and uninstalled returns with its data."""

from __future__ import annotations

import time
from contextlib import suppress

import pytest

from harness.processes import eventually
from harness.systemd.k3s import START_TIMEOUT_S, k3s_program
from harness.systemd.machine import booted
from tests.admin.installer.containers import import_image
from tests.admin.installer.k3s_helm import JOB_IMAGE, helm_chart, job_image
from tests.admin.installer.k3s_namespaces import Namespace, create_volume, is_gone, run
from tests.admin.installer.k3s_servers import K3S_NODES, call, copy_k3s, wait_for_nodes, without_download
from tests.interop.kubernetes.api_client import ApiError

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*K3S_NODES),
]

INSTALL = "/opt/dqlite-py/bin/dqlite-py service install --k3s --cluster-init"
# A leader election that times out on a busy machine would restart k3s.
SETTINGS = f"secrets-encryption: true\nhelm-job-image: {JOB_IMAGE}\n" + "".join(
    f"kube-{name}-arg: [leader-elect=false]\n"
    for name in ("controller-manager", "scheduler", "cloud-controller-manager")
)
CHARTS = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmcharts"
JOB = "/apis/batch/v1/namespaces/kube-system/jobs/helm-install-db"
RESTORE = "dqlite-py snapshot restore --namespace kube-system --object helmchart/db"
PAUSE_S = 11.0  # separates the accident from the installation


def wait(condition, what):
    def holds():
        with suppress(ApiError):
            return condition()

    return eventually(holds, what, START_TIMEOUT_S, 1.0)


def releases(shop):
    """Return the status of each revision of the Helm release."""
    records = (one for one in shop.items("secrets") if one["type"] == "helm.sh/release.v1")
    return [one["metadata"]["labels"]["status"] for one in records]


def read_in_pod(shop):
    """Wait for the only pod of the application, and return the password and the file that it sees."""

    def fetch():
        pods = shop.items("pods")
        if len(pods) != 1 or not (address := pods[0]["status"].get("podIP")):
            return None
        get = f"curl --silent --fail --max-time 5 http://{address}"
        files = [shop.machine.run(f"{get}/{path}").stdout for path in ("secret/password", "data/table")]
        return all(files) and files

    return wait(fetch, "the pod serves its files")


@pytest.fixture
def server(tmp_path, may_build):
    k3s, image = k3s_program(build=may_build), job_image()
    with booted(1, tmp_path) as (machine,):
        print("\nlogs:", machine.path / "var/log/units")
        copy_k3s(machine, k3s, SETTINGS)
        import_image(machine, image)
        machine.link_program()
        machine.check_output(without_download(INSTALL))
        wait_for_nodes([machine])
        yield machine


def test_the_printed_commands_bring_a_helm_chart_back_with_its_password_and_its_volume(server):
    shop = Namespace(server, "shop")
    for name in ("first", "second"):  # a new claim would get the empty one
        create_volume(server, name, "disks")
    wait(lambda: call(server, "POST", CHARTS, helm_chart("shop", "disks")), "HelmCharts are served")
    password, table = read_in_pod(shop)
    wait(lambda: call(server, "GET", JOB)["status"].get("succeeded"), "the installation has ended")
    time.sleep(PAUSE_S)

    call(server, "DELETE", f"{CHARTS}/db")
    wait(lambda: is_gone(server, f"{CHARTS}/db"), "the HelmChart is gone")
    wait(lambda: not any(map(shop.items, ("pods", "secrets", "persistentvolumeclaims"))), "the release is gone")

    refusal = run(server, RESTORE)  # the command has no terminal
    assert (refusal.code, is_gone(server, f"{CHARTS}/db")) == (1, True)
    assert {"secrets/shop/db", "persistentvolumeclaims/shop/db"} <= set(refusal.listed("missing"))
    reports = [run(server, command) for command in (*refusal.commands, RESTORE)]
    assert {one.code for one in reports} == {0}
    assert not any(password in one.output + one.errors for one in (refusal, *reports))

    # The controller's Job finds the old release, and upgrades it instead of installing the chart again.
    wait(lambda: call(server, "GET", JOB)["status"].get("succeeded"), "the Job has run again")
    assert releases(shop) == ["superseded", "deployed"]
    assert read_in_pod(shop) == [password, table]
