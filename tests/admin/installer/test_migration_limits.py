"""Migrations of data that exceeds the server's limits, on machines with systemd and a stand-in for k3s."""

from __future__ import annotations

import base64
import hashlib
import json
import re
from contextlib import closing

import pytest

from harness.systemd.k3s import CONFIG, K3S_DATA
from harness.systemd.machine import INSTALL, UNITS, SystemdMachine, booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import refusal, run_steps
from tests.admin.transfer.kine_writer import KineWriter
from tests.kit.requirements import program

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.requires(*SYSTEMD_MACHINES, program("curl", "curl"))]

MIB = 1 << 20
MIGRATE = "--k3s --cluster-init --migrate"
DROP_IN = f"{CONFIG}.d/dqlite-py.yaml"
LARGE_KEY, LARGE_BYTES = "/registry/example.test/reports/nightly", 1_900_000
# Without the drop-in, k3s uses its own SQLite, which the stand-in's mode for agents imitates.
K3S = f"""#!/bin/sh
[ "$1" != server ] || [ -e {DROP_IN} ] || set -- agent
K3S_TOKEN=secret exec sh /srv/dqlite_py/tests/admin/installer/k3s_stand_in.sh "$@"
"""


def add_k3s(machine: SystemdMachine, *, objects: int, versions: int) -> None:
    """Start a k3s whose SQLite has one large object, and others of 1 MiB with ``versions`` versions each."""
    machine.link_program()
    (machine.path / "mnt/k3s").write_text(K3S)
    (machine.path / UNITS / "k3s.service").write_text(
        "[Service]\nType=notify\nExecStart=/usr/local/bin/k3s server\n[Install]\nWantedBy=multi-user.target\n"
    )
    machine.check_output(f"""install /mnt/k3s /usr/local/bin; mkdir -p /{K3S_DATA}/db {CONFIG}.d
        echo K10abc::server:secret >/{K3S_DATA}/token; systemctl daemon-reload; systemctl start k3s""")
    with closing(KineWriter(machine.path / K3S_DATA / "db/state.db", 0)) as writer:
        writer.create(f"/bootstrap/{hashlib.sha256(b'secret').hexdigest()[:12]}", b"certificates")
        writer.create(LARGE_KEY, bytes(LARGE_BYTES))
        for number in range(objects):
            for version in range(versions):
                (writer.update if version else writer.create)(f"/registry/secrets/default/{number}", bytes(MIB))


def assert_rewrites_the_large_object(machine: SystemdMachine) -> None:
    fields = {"key": LARGE_KEY.encode(), "value": bytes(LARGE_BYTES)}
    body = {name: base64.b64encode(value).decode() for name, value in fields.items()}
    (machine.path / "mnt/put.json").write_text(json.dumps(body))
    machine.check_output(
        "cd /etc/dqlite-py && curl -sS --fail-with-body --cacert ca.crt --cert client.crt --key client.key "
        "https://localhost:2379/v3/kv/put -d @/mnt/put.json"
    )


def test_a_refused_migration_leaves_k3s_running_and_its_advice_works(machine: SystemdMachine) -> None:
    add_k3s(machine, objects=8, versions=2)
    old_data = machine.check_output(f"sha256sum /{K3S_DATA}/db/*")
    command = f"{INSTALL} {MIGRATE} --quota-backend-bytes={8 * MIB} --max-request-bytes={MIB + MIB // 2}"
    message = refusal(machine, command)
    assert (LARGE_KEY in message, "/registry/secrets/default/" in message) == (True, True), message
    machine.check_output(f"systemctl is-active k3s && test ! -e {DROP_IN}")
    assert machine.check_output(f"sha256sum /{K3S_DATA}/db/*") == old_data

    machine.check_output(f"{command} {' '.join(re.findall(r'--[a-z-]+=[0-9]+', message))}")
    assert_rewrites_the_large_object(machine)

    machine.check_output("echo 'invalid: true' >/etc/rancher/k3s/config.yaml")
    assert "k3s.service" in refusal(machine, "dqlite-py service undo-migration")


def test_raised_limits_outlast_an_interruption_and_a_repetition_and_are_inherited(tmp_path) -> None:
    with booted(2, tmp_path) as (first, second):
        add_k3s(first, objects=1, versions=24)
        words, count = f"{MIGRATE} --quota-backend-bytes={16 * MIB}", 0
        # Stop soon after the import. The step numbers include the steps that are not needed.
        while not (first.path / "var/lib/dqlite-py/restore.zip").exists():
            assert not run_steps(first, count := count + 5, f"install {words}")
        assert not (first.path / "var/lib/dqlite-py/data/raft").exists()
        for _ in range(2):
            first.check_output(f"{INSTALL} {words}")
            assert_rewrites_the_large_object(first)
        second.link_program()
        token = first.check_output("dqlite-py service token").strip()
        second.check_output(f"{INSTALL} --server https://10.0.0.1:2379 --token {token}")
        assert_rewrites_the_large_object(second)


def test_a_restore_of_sqlite_fits_the_data_too(machine: SystemdMachine) -> None:
    add_k3s(machine, objects=1, versions=24)
    restore = f"--restore /{K3S_DATA}/db/state.db --quota-backend-bytes={16 * MIB}"
    assert LARGE_KEY in machine.check_output(f"{INSTALL} --cluster-init {restore}")
    assert_rewrites_the_large_object(machine)
