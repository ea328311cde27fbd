"""Installed services with a stand-in for k3s, which has k3s's unit, settings and bootstrap key, but only sleeps."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from harness.systemd.k3s import CONFIG
from harness.systemd.machine import UNITS, SystemdMachine, booted
from tests.admin.installer.services import TOKEN, assert_cluster_recovered

K3S_TOKEN = "the-token-of-k3s"
_UNIT = """\
[Unit]
Wants=dqlite-py.service
After=dqlite-py.service
[Service]
ExecStart=/bin/sleep infinity
Restart=always
[Install]
WantedBy=multi-user.target
"""
_SETTINGS = f"""\
token: {K3S_TOKEN}
datastore-endpoint: https://127.0.0.1:2379
datastore-cafile: /etc/dqlite-py/ca.crt
"""
_CURL = "cd /etc/dqlite-py && curl -sS --fail --cacert ca.crt --cert client.crt --key client.key"


def put(machine: SystemdMachine, key: str) -> int:
    """Write an etcd key, and return its revision."""
    body = json.dumps({"key": b64encode(key.encode()).decode()})
    response = machine.check_output(f"{_CURL} https://localhost:2379/v3/kv/put -d '{body}'")
    return int(json.loads(response)["header"]["revision"])


@contextmanager
def services_with_k3s(folder: Path, flags: Sequence[str]) -> Iterator[list[SystemdMachine]]:
    """Yield a cluster with one machine for each item of ``flags``. A witness has no k3s."""
    with booted(len(flags), folder) as machines:
        for number, (machine, words) in enumerate(zip(machines, flags, strict=True), 1):
            role = "--cluster-init" if number == 1 else "--server https://10.0.0.1:2379"
            no_schedule = "" if "--witness" in words else "--snapshot-schedule="  # `status` requires a decision
            machine.install_successfully(f"{role} {TOKEN} --address 10.0.0.{number} {no_schedule} {words}")
            if "--witness" not in words:
                (machine.path / UNITS / "k3s.service").write_text(_UNIT)
                (machine.path / CONFIG[1:]).parent.mkdir(parents=True)
                (machine.path / CONFIG[1:]).write_text(_SETTINGS)
                machine.check_output("systemctl daemon-reload && systemctl enable --now k3s")
        assert_cluster_recovered(machines[:1])
        for key in (bootstrap_key(K3S_TOKEN), "/registry/namespaces/default"):
            put(machines[0], key)
        yield machines
