"""Settings with paths that the unit's sandbox must permit, and the wait for a backup there."""

from __future__ import annotations

import shlex

from harness.processes import eventually
from harness.systemd.machine import SystemdMachine

LONE = "--cluster-init --address 127.0.0.1"  # on loopback the first start is quickest
BACKUPS = "--snapshot-changes 1s --snapshot-schedule '* * * * *'"
BACKUP_TIMEOUT_S = 150.0
ODD = "a b%h$c'd"
HOME, ROOT_HOME = "/home", "/root"  # on the test machines


def wait_for_backup(machine: SystemdMachine, directory: str) -> None:
    def has_files() -> bool:
        machine.check_output("dqlite-py sql app --create -c 'CREATE TABLE t (x); DROP TABLE t'")
        return bool(machine.run(f"find {shlex.quote(directory)} -type f -size +0").stdout)

    eventually(has_files, f"a backup in {directory}", BACKUP_TIMEOUT_S)


SETTINGS = f"""\
name: edge
data-dir: /srv/{ODD}/data
token-file: /etc/dqlite-py/token
listen-client-urls: [https://127.0.0.1:2379]
client-transport-security:
  cert-file: /etc/dqlite-py/server.crt
  key-file: /etc/dqlite-py/server.key
  trusted-ca-file: /etc/dqlite-py/ca.crt
snapshot-schedule: "* * * * *"
snapshot-changes: 1s
snapshot-dir: /mnt/{ODD}
"""
