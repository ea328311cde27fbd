"""The machines, the share and the uplink of one site, and the lab that all sites share."""

from __future__ import annotations

import base64
import json
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.bucket import BucketServer
from harness.disks import mount_disk
from harness.ledger import ResourceLedger
from harness.machines import Machines
from harness.ports import free_ports
from harness.systemd.machine import SystemdMachine
from harness.systemd.networks import GATEWAY
from harness.systemd.uplink import Uplink
from tests.scenarios.sites import releases, settings
from tests.scenarios.sites.k3s import provide_k3s
from tests.scenarios.sites.plans import Plan
from tests.scenarios.sites.releases import Release
from tests.scenarios.sites.stores import Directory, Prefix, Store

SLOW_MBIT = 2
CURL = "curl --silent --show-error --max-time 60"
CLIENT_FILES = "--cacert /etc/dqlite-py/ca.crt --cert /etc/dqlite-py/client.crt --key /etc/dqlite-py/client.key"
_SHARE = "/srv/nas"
_SHARE_BYTES = 1 << 30
_COMMAND_TIMEOUT_S = 570  # less than the harness's own limit, so that the output is kept
_TMP_COMMANDS = {
    "writable": ":",
    "read-only": "mount --bind $one $one && mount -o remount,bind,ro $one",
    "full": "cd $one && mount -t tmpfs -o size=1m full $one && cp -a . $one && ! cat /dev/zero >$one/filler",
}
# The spare machine stands for new hardware after the loss of the site, so it must not reach the servers.
_ISOLATION = f"""nft 'table inet apart {{ chain out {{ type filter hook output priority 0;
    oifname lo accept; ip daddr {{ {GATEWAY}, 192.0.2.0/24 }} accept; reject; }}; }}'"""


class Finding(AssertionError):
    """The product has not done what it has reported, or what the manual says. Each argument is one observation."""


@dataclass(frozen=True)
class Lab:
    """The S3 server, the versions and the key that sites share. ``k3s`` is the real program, or None."""

    folder: Path
    bucket: BucketServer
    client: Any
    releases: Mapping[str, Release]  # by the values of "installed-by"
    identity: Path
    recipient: str
    k3s: Path | None


@contextmanager
def open_lab(folder: Path, commit: str = "", k3s: Path | None = None) -> Iterator[Lab]:
    """Yield a lab that tests a commit, or else the checkout. Raises NotInClone."""
    commits = {"this": commit, **releases.COMMITS}
    copies = {name: Release.copy(folder / "releases" / name, one) for name, one in commits.items()}
    identity = folder / "backup-key.txt"
    subprocess.run(["age-keygen", "-o", identity], check=True, capture_output=True)
    recipient = subprocess.check_output(["age-keygen", "-y", identity], text=True).strip()
    with BucketServer(folder / "s3", free_ports()) as bucket, closing(bucket.client()) as client:
        yield Lab(folder, bucket, client, copies, identity, recipient, k3s)


class Site:
    """A context manager that boots the servers, a spare machine and a control node. ``row`` has the current options.

    A site with a running ``neighbour`` has its own network, but the same share, prefix in the bucket and transcript.
    """

    def __init__(self, lab: Lab, plan: Plan, name: str, neighbour: Site | None = None) -> None:
        self.lab, self.plan, self.row, self.name, self._neighbour = lab, plan, plan.first, name, neighbour
        self.prefix = neighbour.prefix if neighbour else name
        self.folder = neighbour.folder / name if neighbour else lab.folder / name
        self.share = (neighbour or self).folder / "share"
        self.release = lab.releases[self.row["installed-by"]]
        self.has_k3s = self.row["k3s"] == "yes"

    def __enter__(self) -> Site:
        count = int(self.row["servers"])
        with ExitStack() as stack:
            self.folder.mkdir()
            if not self._neighbour:
                mount_disk(self.share, _SHARE_BYTES, stack.enter_context(closing(ResourceLedger.claim())))
            network = stack.enter_context(Machines(count + 2, self.folder, self.name))
            letter = "m" if self._neighbour and self.row["neighbour"] == "other-names" else "n"
            machines = [SystemdMachine(one, f"{letter}{number}") for number, one in enumerate(network.all, 1)]
            *self.servers, self.spare, self.control = machines
            rate_mbit = 0 if self.row["uplink"] == "fast" else SLOW_MBIT
            self.uplink = stack.enter_context(Uplink(machines, self.lab.bucket, rate_mbit, self.row["proxy"] == "yes"))
            for machine in machines:
                machine.shared = {releases.MOUNT_POINT: self.lab.folder / "releases", _SHARE: self.share}
                stack.callback(machine.power_off)
            self.spare.configure_network(_ISOLATION)
            for machine in self.servers:
                machine.boot()
                self.prepare(machine)
                self.mount_share(machine)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def prepare(self, machine: SystemdMachine) -> None:
        """Give a blank machine the program, k3s's files, and the site's condition of /tmp."""
        self.provide_program(machine)
        if self.has_k3s:
            provide_k3s(machine, self.lab.k3s)
        machine.check_output(f"for one in /tmp /var/tmp; do {_TMP_COMMANDS[self.row['tmp']]} || exit; done")

    def provide_program(self, machine: SystemdMachine) -> None:
        """Give a machine the site's release, which an uninstallation deletes."""
        if not machine.program.exists():
            machine.link_program()
        self.release.select(machine)

    def provide_identity(self, machine: SystemdMachine) -> str:
        """Copy the private key of the backups to a machine, and return its path there."""
        shutil.copy(self.lab.identity, machine.path / "mnt/key.txt")
        return "/mnt/key.txt"

    def mount_share(self, machine: SystemdMachine) -> None:
        point = settings.DEFAULT_DIRECTORY if self.row["destination"] == "share-at-default" else settings.MOUNT_POINT
        # A mount reaches the service's sandbox with the flags that it has at first, and a remount does not follow.
        machine.check_output(f"mount -o remount,bind,rw {_SHARE} && mount --mkdir --bind {_SHARE} {point}")

    def flags(self) -> dict[str, str]:
        """Return the server flags for the current options."""
        return settings.server_flags(self.row, self.prefix, self.lab.recipient)

    def stores(self, destination: str) -> list[Store]:
        """Return the files behind a destination: one store if the servers share it, or else one for each."""
        if destination.startswith("s3://"):
            return [Prefix(destination, self.lab.client)]
        if destination.startswith(settings.MOUNT_POINT):
            return [Directory(destination, self.share / Path(destination).name)]
        if self.row["destination"] == "share-at-default":
            return [Directory(destination, self.share)]
        return [Directory(f"{self.label(one)}:{destination}", one.path / destination[1:]) for one in self.servers]

    def label(self, machine: SystemdMachine) -> str:
        """Return a name for a machine that no machine of the neighbour has."""
        return f"{'neighbour-' if self._neighbour else ''}{machine.name}"

    def current_stores(self) -> list[Store]:
        return [store for place in settings.destinations(self.row, self.prefix) for store in self.stores(place)]

    def run(
        self, machine: SystemdMachine, command: str, variables: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run an operator's command in root's home, and add it to the transcript. stdout includes the errors."""
        exports = shlex.join(f"{name}={value}" for name, value in (variables or {}).items())
        self.note(f"{self.label(machine)}# {exports} {command}")
        limit = f"timeout {_COMMAND_TIMEOUT_S} sh -c {shlex.quote(command)}"
        done = machine.run(f"cd /root && HOME=/root {exports} {limit} </dev/null 2>&1")
        self.note(f"exit code {done.returncode} on {self.label(machine)}\n{done.stdout}")
        return done

    def note(self, text: str) -> None:
        with ((self._neighbour or self).folder / "transcript").open("a") as transcript:
            transcript.write(f"{time.strftime('%X')} {text}\n")


def call(machine: SystemdMachine, verb: str, request: Mapping[str, object]) -> dict[str, Any]:
    """Call etcd's API on a machine's member. A failure is a response with the field "error"."""
    (machine.path / "mnt/request.json").write_text(json.dumps(request))
    done = machine.run(f"{CURL} {CLIENT_FILES} https://localhost:2379/v3/kv/{verb} --data-binary @/mnt/request.json")
    return json.loads(done.stdout) if done.returncode == 0 else {"error": done.stderr.strip()}


def encode(content: str | bytes) -> str:
    return base64.b64encode(content.encode() if isinstance(content, str) else content).decode()


def read_key(machine: SystemdMachine, key: str) -> bytes | None:
    """Return a key's value; None if it is missing or the member does not respond."""
    found = call(machine, "range", {"key": encode(key)}).get("kvs")
    return base64.b64decode(found[0]["value"]) if found else None
