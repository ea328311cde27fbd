"""The installer's rules for tokens and settings, confirmed with real k3s servers."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from harness.bucket import ADMIN, BUCKET, BucketServer
from harness.processes import eventually
from harness.systemd.k3s import API, CONFIG, K3S_DATA, SETTINGS_WITHOUT_AGENT, install_k3s, k3s_program
from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.k3s_page import members, type_block
from tests.admin.installer.k3s_servers import copy_k3s, without_download
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import refusal
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import program

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*SYSTEMD_MACHINES, program("curl", "curl")),
]

INSTALL = without_download("/opt/dqlite-py/bin/dqlite-py service install --k3s")
# The fields that k3s compares between servers with embedded etcd, and its list of disabled components.
SHARED_FIELDS = (
    *("ClusterDNSs", "ClusterDomain", "ClusterIPRanges", "DisableCCM", "DisableHelmController", "DisableNPC"),
    *("DisableServiceLB", "Disables", "EgressSelectorMode", "EncryptProvider", "EncryptSecrets", "FlannelBackend"),
    *("ServiceIPRanges", "ServiceNodePortRange"),
)
FIRST_SETTINGS = "cluster-domain: file.test\nservice-cidr: 10.90.0.0/16\ndisable-helm-controller: yes\n"
FIRST_DROP_IN = "cluster-domain: drop-in.test\nservice-cidr: [10.91.0.0/16]\ndisable+: [traefik]\n"
FIRST_FLAGS = "--cluster-domain flag.test --cluster-cidr 10.200.0.0/16 --secrets-encryption --disable coredns"


def configure(machine: SystemdMachine, text: str = "") -> None:
    (machine.path / CONFIG[1:]).write_text(f"disable-agent: true\n{text}\n")


def settings_in_use(machine: SystemdMachine, secret: str) -> dict[str, object]:
    """Return the shared settings as k3s itself reports them to an agent that has this token."""
    curl = f"curl -sS --fail --cacert /{K3S_DATA}/tls/server-ca.crt --user node:{secret} {API}/v1-k3s/config"
    reported = json.loads(machine.check_output(curl))
    return {name: reported[name] for name in SHARED_FIELDS}


def notes(machine: SystemdMachine) -> str:
    return "\n".join(line for line in machine.run("dqlite-py status").stderr.splitlines() if "k3s" in line)


def join_after_mistakes(first: SystemdMachine, second: SystemdMachine, printed: str) -> None:
    join = printed.replace("dqlite-py service", "/opt/dqlite-py/bin/dqlite-py service")
    without_secret = join.partition("::k3s:")[0]
    for text, command, named in [
        ("cluster-cidr: 10.20.0.0/16", join, "cluster-cidr"),
        ("token: of-another-cluster", join, CONFIG),
        ("", f"K3S_TOKEN=old-secert {without_secret}", "K3S_TOKEN"),
    ]:
        configure(second, text)
        assert named in refusal(second, command)
        assert not (second.path / "etc/dqlite-py").exists()
    assert "k3s.service failed" in refusal(second, f"INSTALL_K3S_EXEC=--mistyped {join}")
    assert {*members(first)} == {"n1"}
    second.check_output(f"K3S_TOKEN=old-secret {without_secret}")


def rotate_and_change(first: SystemdMachine, second: SystemdMachine) -> None:
    """Each restart of k3s is slow, so one carries both a new token and a new setting."""
    rotate, apply = code_blocks(DOCS / "cluster-management.md", "Rotate k3s's token")
    type_block(rotate, [first])
    assert "outdated token" in notes(second)
    text = f"{SETTINGS_WITHOUT_AGENT}{FIRST_SETTINGS}token: NEW_TOKEN\ndisable-network-policy: true\n"
    (first.path / CONFIG[1:]).write_text(text)
    first.check_output("systemctl restart k3s")
    assert "disable-network-policy" in notes(first)
    record, _ = code_blocks(DOCS / "installation.md", "Settings that all servers share")
    type_block(record, [first])
    assert "disable-network-policy" in notes(second)
    second.check_output(apply.text)
    assert "K3S_TOKEN" in second.check_output("K3S_TOKEN=mistyped dqlite-py service install --k3s 2>&1")


def test_servers_share_their_settings_and_follow_a_rotated_token(tmp_path: Path, may_build: bool) -> None:
    k3s = k3s_program(build=may_build)
    with booted(2, tmp_path) as (first, second):
        for machine in (first, second):
            copy_k3s(machine, k3s, FIRST_SETTINGS, registers_node=False)
            machine.link_program()
        first.check_output(f"mkdir {CONFIG}.d && echo '{FIRST_DROP_IN}' >{CONFIG}.d/site.yaml")
        printed = first.check_output(f"K3S_TOKEN=old-secret INSTALL_K3S_EXEC='{FIRST_FLAGS}' {INSTALL} --cluster-init")
        used = settings_in_use(first, "old-secret")
        assert (used["ClusterDomain"], used["ClusterDNSs"], used["EncryptSecrets"]) == (
            "flag.test",
            ["10.91.0.10"],
            True,
        )

        join_after_mistakes(first, second, printed.splitlines()[-1])
        assert settings_in_use(second, "old-secret") == used
        assert notes(first) == notes(second) == ""

        rotate_and_change(first, second)
        for machine in (first, second):
            assert settings_in_use(machine, "NEW_TOKEN") == used | {"DisableNPC": True}
            assert machine.check_output("dqlite-py service token").endswith("::k3s:NEW_TOKEN\n")
            assert notes(machine) == ""


BUCKET_SERVER = """
import pathlib, signal
from harness.bucket import BucketServer
with BucketServer(pathlib.Path("/mnt/s3"), iter(range(9000, 9008))):
    pathlib.Path("/run/s3-ready").touch()
    signal.pause()
"""


@pytest.mark.requires(program("weed", "seaweedfs"))
def test_a_migrated_server_keeps_uploading_to_the_bucket_of_embedded_etcd(
    machine: SystemdMachine, may_build: bool
) -> None:
    access = BucketServer(Path(), iter(range(9000, 9008))).environment()
    settings = {"bucket": BUCKET, "folder": "edge", "insecure": "true", "access-key": ADMIN}
    settings |= {
        "secret-key": access["AWS_SECRET_ACCESS_KEY"],
        "endpoint": access["AWS_ENDPOINT_URL"].partition("//")[2],
    }
    text = "cluster-init: true\netcd-snapshot-schedule-cron: '* * * * *'\netcd-snapshot-dir: /mnt\netcd-s3: true\n"
    text += "".join(f"etcd-s3-{name}: {value}\n" for name, value in settings.items())
    copy_k3s(machine, k3s_program(build=may_build), text, registers_node=False)
    machine.link_program()
    shutil.copy(shutil.which("weed"), machine.path / "local")
    machine.serve(f"/opt/dqlite-py/bin/python -c '{BUCKET_SERVER}'")
    install_k3s(machine)
    eventually((machine.path / "run/s3-ready").exists, "the bucket exists", 300.0)

    printed = machine.check_output(f"{INSTALL} --cluster-init --migrate 2>&1")
    assert not any(word in printed for word in ("--restore", "stops working", access["AWS_SECRET_ACCESS_KEY"])), printed
    variables = " ".join(f"{name}='{value}'" for name, value in access.items())
    for place in (f"s3://{BUCKET}/edge", "/mnt/dqlite-py"):
        listing = f"{variables} dqlite-py snapshot list --dir {place}"
        # The server has saved the first one at its start.
        eventually(lambda listing=listing: machine.run(listing).stdout.count("scheduled-") > 1, place, 300.0, 10.0)
