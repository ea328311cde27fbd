"""The installer stores a shell's proxy only if the service needs it, and a dry run predicts that."""

from __future__ import annotations

import json

import pytest

from harness.systemd.machine import INSTALL, SystemdMachine
from tests.admin.installer.sandbox_paths import LONE
from tests.admin.installer.small_bucket import CLOSED_URL, CREDENTIALS, START, URL
from tests.kit.requirements import program

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.requires(program("curl", "curl"))]

BACKUPS = f"{LONE} --snapshot-schedule=@yearly --snapshot-dir=s3://backups/edge"


def restarts(machine: SystemdMachine, variables: str) -> bool:
    """Repeat the installation, and return whether it has restarted the service, as its dry run must predict."""
    command = f"{variables} dqlite-py service install {BACKUPS} -o json"
    predicted, actual = (json.loads(machine.check_output(f"{command} {words}")) for words in ("--dry-run", ""))
    assert (predicted["changed"], predicted["restarts"]) == (actual["changed"], actual["restarts"]), predicted
    return bool(actual["restarts"])


def stored_proxies(machine: SystemdMachine) -> list[str]:
    return [
        line for line in (machine.path / "etc/dqlite-py/environment").read_text().split() if "proxy" in line.lower()
    ]


def test_a_proxy_does_not_replace_a_route_that_works(machine: SystemdMachine) -> None:
    machine.link_program()
    variables = f"{CREDENTIALS} AWS_ENDPOINT_URL={URL} HTTP_PROXY={URL}"
    assert json.loads(machine.check_output(f"{START} && {variables} {INSTALL} {BACKUPS} -o json"))["warnings"] == []
    assert not restarts(machine, f"HTTP_PROXY={CLOSED_URL}")
    machine.check_output("systemctl stop bucket")  # an outage is no reason for a proxy either
    assert not restarts(machine, f"HTTP_PROXY={CLOSED_URL}")
    assert stored_proxies(machine) == []


def test_a_proxy_is_stored_and_replaced_if_only_it_leads_to_the_bucket(machine: SystemdMachine) -> None:
    machine.link_program()
    machine.check_output(f"{START} && {CREDENTIALS} AWS_ENDPOINT_URL={CLOSED_URL} http_proxy={URL} {INSTALL} {BACKUPS}")
    assert stored_proxies(machine) == [f'http_proxy="{URL}"']
    machine.check_output(f"sed -i '/proxy/s|{URL}|{CLOSED_URL}|' /etc/dqlite-py/environment")
    machine.check_output("systemctl restart dqlite-py")
    assert restarts(machine, f"HTTP_PROXY={URL}")
    assert stored_proxies(machine) == [f'HTTP_PROXY="{URL}"']


def test_a_dry_run_on_a_new_machine_expects_to_need_the_proxy(machine: SystemdMachine) -> None:
    machine.link_program()
    plan = machine.check_output(f"{CREDENTIALS} AWS_ENDPOINT_URL={URL} HTTP_PROXY={URL} {INSTALL} {BACKUPS} --dry-run")
    assert "store HTTP_PROXY" in plan


def test_a_restore_uses_a_proxy_that_it_needs(machine: SystemdMachine) -> None:
    machine.install_successfully(LONE)
    machine.check_output(
        f"{START} && dqlite-py snapshot save /mnt/a.zip && curl -sS -T /mnt/a.zip {URL}/backups/a.zip && "
        "dqlite-py service uninstall --data"
    )
    machine.link_program()
    variables = f"{CREDENTIALS} AWS_ENDPOINT_URL={CLOSED_URL} HTTP_PROXY={URL}"
    machine.check_output(f"{variables} {INSTALL} {LONE} --restore s3://backups/a.zip")
    assert stored_proxies(machine) == [f'HTTP_PROXY="{URL}"']
