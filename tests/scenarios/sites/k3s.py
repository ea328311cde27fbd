"""k3s on a site's machines: the stand-in or the real program, its old data, and what it shows to an observer."""

from __future__ import annotations

import hashlib
import re
import shutil
from contextlib import closing
from pathlib import Path

from harness.systemd.k3s import CONFIG, INSTALLER, K3S_DATA, SETTINGS_WITHOUT_AGENT, add_manifests, prepare_k3s
from harness.systemd.machine import SystemdMachine
from tests.admin.transfer.kine_writer import KineWriter
from tests.scenarios.sites.settings import K3S_TOKEN, QUOTA_BYTES

OLD_KEY = "/registry/site.test/reports/nightly"
# Like k3s's script, this one saves the variables of k3s and of a proxy for the unit.
_INSTALLER = """\
set -e
unit=/etc/systemd/system/k3s.service
(umask 077; env | sed -n -E '/^(K3S_|(HTTPS?|NO)_PROXY=)/p' >$unit.env)
printf '%s\\n' '[Install]' WantedBy=multi-user.target '[Service]' Type=notify EnvironmentFile=-$unit.env \\
    Restart=always RestartSec=5s TimeoutStartSec=0 'ExecStart=/usr/local/bin/k3s server' >$unit
[ "$INSTALL_K3S_SKIP_ENABLE" = true ] || systemctl enable k3s
"""


def provide_k3s(machine: SystemdMachine, program: Path | None) -> None:
    """Put k3s's files on a machine as for a site without internet access. None selects the stand-in."""
    binary = machine.path / "local/k3s"
    if program:
        shutil.copy(program, binary)
        prepare_k3s(machine, SETTINGS_WITHOUT_AGENT)
        add_manifests(machine)
        return
    binary.write_text(f"#!/opt/dqlite-py/bin/python\n{Path(__file__).with_name('k3s_stand_in.py').read_text()}")
    binary.chmod(0o755)
    (machine.path / INSTALLER[1:]).write_text(_INSTALLER)
    (machine.path / CONFIG[1:]).parent.mkdir(parents=True)
    (machine.path / CONFIG[1:]).write_text(SETTINGS_WITHOUT_AGENT)


def old_value(kind: str) -> bytes:
    """Return the newest value of ``OLD_KEY``. kine does not limit its size, whereas a request may have 1.5 MiB."""
    return b"report" * (350_000 if kind == "large-object" else 20_000)


def start_on_old_data(machine: SystemdMachine, kind: str) -> None:
    """Install the stand-in as a k3s that has run on its own SQLite."""
    server, value = machine.path / K3S_DATA, old_value(kind)
    (server / "db").mkdir(parents=True)
    (server / "token").write_text(f"K10{'0' * 64}::server:{K3S_TOKEN}\n")
    with closing(KineWriter(server / "db/state.db", seed=0)) as kine:
        kine.create(f"/bootstrap/{hashlib.sha256(K3S_TOKEN.encode()).hexdigest()[:12]}", b"certificates")
        kine.create(OLD_KEY, value)
        for _ in range(QUOTA_BYTES * 5 // 4 // len(value) if kind == "long-history" else 0):
            kine.update(OLD_KEY, value)
    machine.check_output(f"sh {INSTALLER} && systemctl start k3s")


def api_server_flags(machine: SystemdMachine) -> dict[str, str]:
    """Return the flags with which k3s has last started its API server."""
    log = machine.path / "var/log/units/k3s.service.log"
    lines = re.findall(r'Running kube-apiserver (.*)"', log.read_text(errors="replace") if log.exists() else "")
    return dict(re.findall(r"--([\w-]+)=(\S*)", lines[-1])) if lines else {}
