"""Three machines with k3s and a datastore, each on a disk image of its own.

A datastore is installed once, and its machines then lose their power. Every round boots a copy of
those images, so all rounds start from the same state.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import sys
import tempfile
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from bench.failures import CannotMeasure
from bench.products import compile_all
from harness import REPOSITORY, released
from harness.machines import Machines, why_namespaces_unavailable
from harness.processes import eventually, run
from harness.products import etcd_binary
from harness.slow_links import LinkEnd
from harness.systemd.cgroups import own_cgroup
from harness.systemd.k3s import (
    CONFIG,
    INSTALLER,
    K3S_DATA,
    MANIFESTS,
    SETTINGS_WITHOUT_AGENT,
    add_manifests,
    install_k3s,
    k3s_program,
    prepare_k3s,
    wait_for_k3s,
)
from harness.systemd.machine import INSTALL, SYSTEMD, SystemdMachine
from harness.systemd.networks import connect, cut_power

OURS: Final = "dqlite"
ETCD: Final = "etcd"
RELEASED: Final = "released"  # the previous release of this server
DATASTORES: Final = (OURS, ETCD)
NAMES: Final = ("n1", "n2", "n3")
DISK_SIZE: Final = "8G"  # the images are sparse
INODES: Final = 8192  # few enough to use them up quickly
COMMAND_TIMEOUT_S: Final = 300.0
# The directory of each datastore's client certificate, and the name of its CA there.
CREDENTIALS: Final = {OURS: ("/etc/dqlite-py", "ca.crt"), ETCD: (f"/{K3S_DATA}/tls/etcd", "server-ca.crt")}
COMPACTION_KEY: Final = "compact_rev_key"  # an API server writes the revision to it before each compaction


class K3sCluster:
    """The machines of one datastore. A failed command on a machine raises AssertionError."""

    def __init__(self, datastore: str, machines: Sequence[SystemdMachine], links: Sequence[LinkEnd]) -> None:
        self.datastore = datastore
        self.machines = machines
        self.links = links

    def install(self) -> None:
        """Install k3s and the datastore with their installers, and wait until all servers are ready."""
        for machine in self.machines:
            machine.boot()
            (machine.path / "local/k3s").symlink_to("/srv/k3s/program")
            add_manifests(machine)
            (self._install_embedded if self.datastore == ETCD else self._install_ours)(machine)
            wait_for_k3s(machine)

    def _install_ours(self, machine: SystemdMachine) -> None:
        first, role = self.machines[0], "--cluster-init"
        if machine is not first:
            role = f"--server https://10.0.0.1:2379 --token {first.check_output('dqlite-py service token').strip()}"
        prepare_k3s(machine, SETTINGS_WITHOUT_AGENT)
        machine.link_program()
        machine.check_output(f"INSTALL_K3S_SKIP_DOWNLOAD=true {INSTALL} --k3s --k3s-installer {INSTALLER} {role}")

    def _install_embedded(self, machine: SystemdMachine) -> None:
        first, role = self.machines[0], "cluster-init: true\n"
        if machine is not first:
            role = f"server: https://10.0.0.1:6443\ntoken: {(first.path / K3S_DATA / 'token').read_text()}"
        prepare_k3s(machine, SETTINGS_WITHOUT_AGENT + role)
        install_k3s(machine)

    def boot(self, compaction_seconds: int, launcher: Sequence[str] = ()) -> None:
        """Boot the installed machines under a further command prefix, and wait until all API servers are ready."""
        for machine in self.machines:
            write_settings(
                machine, "compaction", f"kube-apiserver-arg+: [etcd-compaction-interval={compaction_seconds}s]"
            )
            machine.launcher = [*launcher, *machine.launcher]
            machine.boot()
        for machine in self.machines:
            wait_for_k3s(machine)

    def wait_until_healthy(self) -> None:
        """Wait until every member serves linearizable reads, and every API server is ready."""
        read = self._etcdctl(f"get {COMPACTION_KEY}", timeout_s=2)
        eventually(
            lambda: not any(one.run(read).returncode for one in self.machines),
            "all members serve",
            COMMAND_TIMEOUT_S,
            0.5,
        )
        for machine in self.machines:
            wait_for_k3s(machine)

    def wait_for_local_connections(self) -> None:
        """Wait until no proxy relays k3s's connections to another machine."""
        if self.datastore == ETCD:
            return
        remote = "ss --no-header --tcp --numeric state established 'dport = :2379 and not dst 127.0.0.1'"
        what = "k3s returns to its local member"
        eventually(lambda: not any(one.check_output(remote) for one in self.machines), what, COMMAND_TIMEOUT_S, 0.5)

    def reset_proxies(self) -> None:
        """Restart the proxies, which would otherwise return to the local member later after each fault."""
        if self.datastore == ETCD:
            return
        for machine in self.machines:
            machine.check_output("systemctl restart dqlite-py.proxy")
        self.wait_until_healthy()
        self.wait_for_local_connections()

    def installed_release(self) -> str:
        """Return the release number of the dqlite_py that the machines run."""
        code = "from dqlite_py.version import RELEASE; print(RELEASE)"
        return self.machines[0].check_output(f"/opt/dqlite-py/bin/python -I -c '{code}'").strip()

    def term(self) -> int:
        return self._query(self.machines[0], "endpoint status")[0]["Status"]["raftTerm"]

    def invocations(self) -> list[str]:
        """Return a value that changes whenever k3s or a service of the datastore restarts."""
        command = "systemctl show --value -p InvocationID k3s dqlite-py dqlite-py.proxy"
        return [machine.check_output(command) for machine in self.machines]

    def leader(self) -> SystemdMachine:
        """Return the machine whose member leads the datastore. Raises CannotMeasure if there is none."""
        for machine in self.machines:
            status = self._query(machine, "endpoint status")[0]["Status"]
            if status.get("leader") == status["header"]["member_id"]:
                return machine
        raise CannotMeasure("the datastore has no leader")

    def last_compaction(self) -> tuple[int, int]:
        """Return the sequence number and the revision of the API servers' last compaction, or zeros."""
        found = self._query(self.machines[0], f"get {COMPACTION_KEY}").get("kvs")
        return (found[0]["version"], int(b64decode(found[0]["value"]))) if found else (0, 0)

    def is_compacted(self, revision: int) -> bool:
        """Return whether every member refuses to read below a revision."""
        command = self._etcdctl(f"get {COMPACTION_KEY} --rev={revision - 1}")
        return all("has been compacted" in machine.run(command).stderr for machine in self.machines)

    def _query(self, machine: SystemdMachine, arguments: str) -> Any:
        return json.loads(machine.check_output(self._etcdctl(arguments)))

    def _etcdctl(self, arguments: str, timeout_s: int = 30) -> str:
        directory, ca = CREDENTIALS[self.datastore]
        tls = f"--cacert={ca} --cert=client.crt --key=client.key"
        options = f"{tls} --dial-timeout={timeout_s}s --command-timeout={timeout_s}s -w json"
        return f"cd {directory} && /srv/etcd/etcdctl --endpoints=https://127.0.0.1:2379 {options} {arguments}"


def write_settings(machine: SystemdMachine, name: str, line: str) -> None:
    """Add a configuration file, which k3s reads at its next start."""
    path = machine.path / f"{CONFIG[1:]}.d/zz-benchmark-{name}.yaml"
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"{line}\n")


def run_on_host(*command: str | Path) -> None:
    """Run a command. Raises CannotMeasure if it fails."""
    done = run(list(map(str, command)), COMMAND_TIMEOUT_S)
    if done.returncode:
        raise CannotMeasure(f"{command[0]} failed: {done.stderr.strip()}")


@contextmanager
def installed_disks(
    directory: Path | None, log: Callable[[str], None], datastores: Sequence[str] = DATASTORES
) -> Iterator[dict[str, Path]]:
    """Yield the directory of each datastore's disk images, after any installation that ``directory`` lacks.

    Without a directory, the images are temporary. Raises CannotMeasure or NotBuilt if a requirement is missing.
    """
    if reason := why_namespaces_unavailable():
        raise CannotMeasure(reason)
    if not (SYSTEMD.exists() and own_cgroup()):
        raise CannotMeasure("the machines need systemd and a writable cgroup v2 hierarchy")
    compile_all(sys.executable, REPOSITORY)
    with tempfile.TemporaryDirectory(prefix="bench-k3s-") as temporary:
        disks = {name: Path(directory or temporary).resolve() / f"{name}-{_fingerprint(name)}" for name in datastores}
        for datastore, images in disks.items():
            images.parent.mkdir(parents=True, exist_ok=True)
            with images.with_suffix(".lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)  # another run may be installing the same images
                if not images.exists():
                    log(f"{datastore}: installing three machines")
                    _install(datastore, images)
        yield disks


def _fingerprint(datastore: str) -> str:
    """Return a digest of the programs that make an installation, so that an outdated one is never reused."""
    inputs = f"{k3s_program(build=True)} {sys.version} {SETTINGS_WITHOUT_AGENT} {MANIFESTS} {INODES}"
    digest = hashlib.sha256(inputs.encode())
    if datastore != ETCD:
        for path in sorted(_package(datastore).rglob("*.py")):
            digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


def _package(datastore: str) -> Path:
    return (released.source() if datastore == RELEASED else REPOSITORY) / "dqlite_py"


def _install(datastore: str, images: Path) -> None:
    with tempfile.TemporaryDirectory(dir=images.parent) as scratch:
        unfinished = Path(scratch, "images")
        unfinished.mkdir(0o700)
        for name in NAMES:
            # With lazy initialization, the kernel would write inode tables during the measurements.
            options = ("-q", "-N", str(INODES), "-E", "lazy_itable_init=0,lazy_journal_init=0")
            run_on_host("mkfs.ext4", *options, unfinished / name, DISK_SIZE)
        with _attached(datastore, unfinished) as cluster:
            cluster.install()
        unfinished.rename(images)


@contextmanager
def copy_of_cluster(datastore: str, images: Path) -> Iterator[K3sCluster]:
    """Yield machines that are switched off, on temporary copies of installed disk images."""
    with tempfile.TemporaryDirectory(dir=images.parent) as scratch:
        run_on_host("cp", "--recursive", "--sparse=always", images, f"{scratch}/images")
        run_on_host("sync", "--file-system", scratch)
        with _attached(datastore, Path(scratch, "images")) as cluster:
            yield cluster


@contextmanager
def _attached(datastore: str, images: Path) -> Iterator[K3sCluster]:
    """Mount the images beside their directory, and yield machines that are switched off before and after."""
    programs = {"/srv/k3s": k3s_program(build=False).parent, "/srv/etcd": Path(etcd_binary("etcdctl")).parent}
    programs["/srv/dqlite_py/dqlite_py"] = _package(datastore)
    with Machines(len(NAMES), images.parent, datastore) as network, ExitStack() as mounts, ExitStack() as power:
        machines = []
        for name, host, link in zip(NAMES, network.all, network.ends, strict=True):
            mounts.callback(_unmount, host.folder)
            run_on_host("mount", "-o", "loop", images / name, host.folder)
            machine = SystemdMachine(host, name)
            machine.shared = programs
            connect(machine, link.address)
            power.callback(cut_power, machine)
            machines.append(machine)
        yield K3sCluster(datastore, machines, network.ends)


def _unmount(directory: Path) -> None:
    if directory.is_mount():
        run_on_host("sync", "--file-system", directory)
        run_on_host("umount", "--lazy", directory)
