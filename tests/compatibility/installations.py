"""Operators' scripts for the installer, ``status`` and the playbooks, on a machine with systemd.

The result of a command is its effect, as seen from outside the program: the service's settings, and the restarts.
"""

from __future__ import annotations

import json
import shlex
import subprocess
import tempfile
from pathlib import Path

from harness import REPOSITORY
from harness.systemd.k3s import CONFIG, K3S_DATA
from harness.systemd.machine import booted
from tests.compatibility.transcripts import Observation
from tests.install import small_bucket
from tests.install.roots import SYSTEMD_MACHINES
from tests.install.services import use_released_program
from tests.kit.requirements import program

REQUIREMENTS = (*SYSTEMD_MACHINES, program("curl", "curl"), program("dpkg", "dpkg"))
_UNITS = ("dqlite-py", "k3s")
_COLLECTION = "mnt/ansible_collections/dqlite_py/k3s"
_INSTALL = "/opt/dqlite-py/bin/dqlite-py service install"
_CREATE = f"{_INSTALL} --cluster-init --address 127.0.0.1"
_S3 = f"{small_bucket.CREDENTIALS} AWS_ENDPOINT_URL={small_bucket.URL}"
# Its stop ends with an error, as that of a k3s does which exceeds the timeout.
_ADD_K3S = f"""mkdir -p {CONFIG}.d && install /srv/dqlite_py/tests/install/k3s_stand_in.sh /usr/local/bin/k3s &&
    printf '%s\\n' [Install] WantedBy=multi-user.target [Service] Type=notify Restart=always KillSignal=USR1 \\
    EnvironmentFile=-/etc/systemd/system/k3s.service.env 'ExecStart=/usr/local/bin/k3s server' \\
    >/etc/systemd/system/k3s.service && systemctl daemon-reload"""
_ADD_ETCD = f"""mkdir -p /{K3S_DATA}/db/etcd/member/wal && echo n1-0 >/{K3S_DATA}/db/etcd/name &&
    echo K10a::server:secret >/{K3S_DATA}/token"""
_PACKAGE = "/mnt/dqlite-py_1.0.0_all.deb"
_ADD_PACKAGE = f"""mkdir -p /var/lib/dpkg tree/DEBIAN && cd tree && touch file && md5sum file >DEBIAN/md5sums &&
    printf 'Package: dqlite-py\\nVersion: 1.0.0\\nArchitecture: all\\n' >DEBIAN/control &&
    printf '#!/bin/sh\\nsystemctl restart dqlite-py\\n' >DEBIAN/postinst && chmod +x DEBIAN/postinst &&
    dpkg-deb -Zgzip --build . {_PACKAGE} && dpkg --install {_PACKAGE}"""


def _migrated_schedule(interval):
    settings = f"echo \"etcd-snapshot-schedule-cron: '@every {interval}'\" >{CONFIG}"
    return f"{settings} && {_CREATE} --k3s --migrate --dry-run | grep -x ' *--snapshot-schedule=.*' >/mnt/result"


def _playbook(name, **variables):
    """Return the command that runs a playbook on the machine itself."""
    host = {"ansible_connection": "local", "ansible_python_interpreter": "/usr/local/bin/python3"}
    host |= {f"dqlite_py_{key}": value for key, value in {"quorum_timeout_s": 1, **variables}.items()}
    return (
        f"echo {shlex.quote(json.dumps({'server': {'hosts': {'n1': host}}}))} >inventory.json && "
        "ANSIBLE_COLLECTIONS_PATH=/mnt ANSIBLE_HOME=/mnt ANSIBLE_PIPELINING=true /opt/dqlite-py/bin/python -m ansible "
        f"playbook -i inventory.json dqlite_py.k3s.{name} | tee /dev/stderr | grep -o 'changed=[0-9]* ' >/mnt/result"
    )


# Every command must succeed on the release. It may write a further result to /mnt/result.
PROCEDURES = {
    "flags": [
        f"{_INSTALL} -cluster-init=1 --address=127.0.0.1 --no-follow-address --max-txn-ops 5 --max-txn-ops 200",
        _INSTALL,
        "dqlite-py service set --initial-cluster-token edge --self-signed-cert-validity 5",
        "dqlite-py snapshot save /mnt/a.zip",
        "dqlite-py service restore /mnt/a.zip && dqlite-py status --cluster",
        "cp -a /opt/dqlite-py /mnt && dqlite-py service uninstall --data && cp -a /mnt/dqlite-py /opt",
        *[f"{_CREATE} --restore /mnt/a.zip"] * 2,
    ],
    "proxies": [
        f"{small_bucket.START} && {_S3} {_CREATE} --snapshot-schedule=@yearly --snapshot-dir=s3://backups/edge",
        f"HTTP_PROXY={small_bucket.URL} {_INSTALL}",
        f"https_proxy={small_bucket.CLOSED_URL} dqlite-py service set --max-txn-ops 200",
        f"HTTP_PROXY={small_bucket.CLOSED_URL} {_INSTALL} --dry-run -o json | grep '\"changed\"' >/mnt/result",
    ],
    "intervals": [f"{_ADD_K3S} && {_ADD_ETCD}", *map(_migrated_schedule, ("6h", "45m", "5h", "48h"))],
    "k3s": [f"{_ADD_K3S} && {_CREATE} --k3s", f"{_INSTALL} --k3s", "systemctl stop k3s && dqlite-py status"],
    "playbooks": [
        f"{_ADD_K3S} && {_CREATE} --k3s && {_ADD_PACKAGE}",
        _playbook("site", package=_PACKAGE),
        _playbook("upgrade", package=_PACKAGE, allow_downtime=True),
    ],
}


def record_procedure(commit, commands):
    """Return the transcript of commands on a new machine with a commit, or else with the checkout."""
    with tempfile.TemporaryDirectory() as folder, booted(1, Path(folder)) as (machine,):
        machine.link_program()
        (collection := machine.path / _COLLECTION).mkdir(parents=True)
        if commit:
            use_released_program(machine, commit)
        files = f"git archive {commit}:deploy/ansible" if commit else "tar -C deploy/ansible -c ."
        subprocess.run(["sh", "-c", f'{files} | tar -C "$0" -x', collection], cwd=REPOSITORY, check=True)
        return [_observe(machine, command) for command in commands]


def _observe(machine, command):
    before = _invocations(machine)
    done = machine.run(f"set -o pipefail; cd /mnt; rm -f result; ({command}) </dev/null")
    started = [unit for unit, now in _invocations(machine).items() if now not in ("", before[unit])]
    # The flags of a restore have no effect after the first start.
    settings = machine.run("grep -hv -e '^#' -e '^--restore' /etc/dqlite-py/{flags,environment} /mnt/result").stdout
    return Observation(command, done.returncode, (started, settings), done.stderr[-1500:])


def _invocations(machine):
    return {unit: machine.run(f"systemctl show --value -p InvocationID {unit}").stdout.strip() for unit in _UNITS}
