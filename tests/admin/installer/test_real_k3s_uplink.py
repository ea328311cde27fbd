"""Real k3s servers whose only way to their bucket is an HTTP proxy and a slow uplink. ``make k3s`` runs this module."""

from __future__ import annotations

import base64
import json
import os
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from pyrage import x25519

from harness.bucket import BUCKET, BucketServer
from harness.ports import free_ports
from harness.processes import eventually
from harness.systemd.k3s import k3s_program
from harness.systemd.machine import booted
from harness.systemd.uplink import Uplink
from harness.systemd.uplink_site import UplinkSite, exports, stored_sizes
from tests.admin.installer.k3s_cluster import CONFIGMAPS, Cluster, set_up
from tests.admin.installer.k3s_servers import K3S_NODES, call, without_download
from tests.admin.installer.packages import PACKAGE_TOOLS, deb_of_checkout
from tests.admin.installer.recovery_pages import PAGES
from tests.docs.pages import code_blocks
from tests.kit.requirements import UPLINK

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*K3S_NODES, *PACKAGE_TOOLS, *UPLINK),
]

PREFIX = "edge"
PLACE = f"s3://{BUCKET}/{PREFIX}"
BACKUP_BYTES = 40_000_000
OBJECT_BYTES = 1_000_000
UPLOAD_TIMEOUT_S = 900.0
KEY_FILE = "root/backup-key.txt"


@dataclass
class Site:
    """The steps of the operator, and what the operator keeps outside the cluster."""

    bucket: BucketServer
    uplink: Uplink
    key: x25519.Identity = field(default_factory=x25519.Identity.generate)
    large_objects: dict[str, str] = field(default_factory=dict)

    @property
    def backup_flags(self) -> str:
        return f"--snapshot-mirror {PLACE} --snapshot-recipients {self.key.to_public()}"

    def back_up(self, cluster: Cluster) -> None:
        """Add random data, and direct the backups to the bucket. The servers then save a snapshot by themselves."""
        first = cluster.machines[0]
        for number in range(BACKUP_BYTES // OBJECT_BYTES):
            name, value = f"large-{number}", base64.b64encode(os.urandom(OBJECT_BYTES)).decode()
            content = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "binaryData": {"a": value}}
            (first.path / "run/object.json").write_text(json.dumps(content))
            first.check_output("kubectl create -f /run/object.json")
            self.large_objects[name] = value
        for machine in cluster.machines:
            machine.check_output(f"{exports(self.uplink.environment())}; dqlite-py service set {self.backup_flags}")
        snapshots = eventually(self._snapshots, "a snapshot in the bucket", UPLOAD_TIMEOUT_S, 5.0)
        print(f"  {snapshots}, {self.uplink.sent_bytes()} bytes sent", flush=True)
        assert all(name.endswith(".zip.age") and size_bytes >= BACKUP_BYTES for name, size_bytes in snapshots.items())
        assert f"/{BUCKET}/{PREFIX}/" in self.uplink.proxy_log.read_text()

    def _snapshots(self) -> dict[str, int]:
        sizes = stored_sizes(self.bucket, PREFIX)
        return {name: size_bytes for name, size_bytes in sizes.items() if name.endswith((".zip", ".zip.age"))}

    def rebuild(self, cluster: Cluster) -> None:
        """Lose all machines, and type the manual's commands with the flags that it names for such a backup."""
        first, *others = cluster.machines
        token = first.check_output("dqlite-py service token").strip()
        for machine in cluster.machines:
            machine.lose_disk()
        cluster.prepare(cluster.machines)
        (first.path / KEY_FILE).write_text(f"{self.key}\n")
        blocks = (block for page in PAGES for block in code_blocks(page) if block.option_value("service") == "rebuild")
        restore, join = (block.text.strip().replace("TOKEN", token) for block in blocks)
        flags = f"--restore-identity /{KEY_FILE}"
        UplinkSite(first, self.uplink).run(without_download(f"{restore.replace('/mnt/backup', PLACE)} {flags}"))
        for machine in others:
            UplinkSite(machine, self.uplink).run(without_download(join))
        for machine in cluster.machines:
            saved = machine.check_output("cat /etc/dqlite-py/flags").splitlines()
            assert {f"--snapshot-mirror={PLACE}", f"--snapshot-recipients={self.key.to_public()}"} <= {*saved}
        for name, value in self.large_objects.items():
            assert call(others[-1], "GET", f"{CONFIGMAPS}/{name}")["binaryData"] == {"a": value}


def test_a_cluster_is_rebuilt_from_its_encrypted_backup_over_a_proxy_at_2_mbit(tmp_path: Path, may_build: bool) -> None:
    k3s = k3s_program(build=may_build)
    with (
        BucketServer(tmp_path / "s3", free_ports()) as bucket,
        booted(3, tmp_path) as machines,
        Uplink(machines, bucket, rate_mbit=2, is_proxied=True) as uplink,
    ):
        cluster, site = Cluster(machines, k3s, deb_of_checkout()), Site(bucket, uplink)
        cluster.run(set_up)
        site.back_up(cluster)  # the check of `run` would add objects that the backup lacks
        cluster.run(site.rebuild)
