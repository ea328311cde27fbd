"""Backups and restores of an installed server over an uplink of 1 Mbit/s with outages, to a real S3 server."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from pyrage import x25519

from harness.bucket import BUCKET, BucketServer
from harness.ports import free_ports
from harness.processes import eventually
from harness.systemd.uplink_site import UplinkSite, stored_sizes, uplink_site
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.kit.requirements import UPLINK

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(3600),
    pytest.mark.requires(*SYSTEMD_MACHINES, *UPLINK),
]

OUTAGE_S = 20.0
PART_BYTES = 5 << 20
PACKET_OVERHEAD = 1.15  # headers, acknowledgements and retransmissions
CONTENT = "dqlite-py sql app -m list 'SELECT length(data), hex(substr(data, -16)) FROM t'"


@pytest.fixture(scope="module")
def bucket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BucketServer]:
    with BucketServer(tmp_path_factory.mktemp("seaweed"), free_ports()) as started:
        yield started


@contextmanager
def outages(site: UplinkSite, generator: random.Random) -> Iterator[list[str]]:
    """Interrupt the link at two or three points of the block's traffic. Yields the kinds of the outages so far."""
    ended = threading.Event()
    kinds: list[str] = []
    plan = [(generator.choice(["drop", "reset"]), generator.randint(200_000, 2_500_000)) for _ in range(3)]

    def traffic_bytes() -> int:
        return site.uplink.sent_bytes() + site.uplink.received_bytes()

    def interrupt() -> None:
        for kind, gap_bytes in plan:
            due_bytes = traffic_bytes() + gap_bytes
            while traffic_bytes() < due_bytes:
                if ended.wait(1.0):
                    return
            kinds.append(kind)
            with site.uplink.outage() if kind == "drop" else site.resets():
                ended.wait(OUTAGE_S)

    with ThreadPoolExecutor(1) as thread:
        interrupting = thread.submit(interrupt)
        try:
            yield kinds
        finally:
            ended.set()
        interrupting.result()
    print("outages:", kinds, flush=True)
    assert len(kinds) >= 2


def put_key(site: UplinkSite, key: x25519.Identity) -> None:
    (site.machine.path / "mnt/key").write_text(f"{key}\n")


@pytest.mark.parametrize("seed", range(4))
def test_commands_save_and_verify_a_snapshot(bucket: BucketServer, tmp_path: Path, seed: int) -> None:
    generator, key, prefix = random.Random(seed), x25519.Identity.generate(), f"commands-{seed}"
    with uplink_site(tmp_path, bucket, 1, is_proxied=seed % 2 == 1) as site:
        site.install()
        put_key(site, key)
        site.add_random_data(generator.randint(6, 11))
        with outages(site, generator) as kinds:
            site.run(f"dqlite-py snapshot save --dir s3://{BUCKET}/{prefix} --recipient {key.to_public()}")
        size_bytes = max(stored_sizes(bucket, prefix).values())
        assert site.uplink.sent_bytes() < (size_bytes + kinds.count("reset") * PART_BYTES) * PACKET_OVERHEAD
        before_bytes = site.uplink.received_bytes()
        with outages(site, generator):
            site.run(f"dqlite-py snapshot verify --dir s3://{BUCKET}/{prefix} --identity /mnt/key")
        assert size_bytes < site.uplink.received_bytes() - before_bytes < size_bytes * PACKET_OVERHEAD + (1 << 20)


@pytest.mark.parametrize("seed", range(4))
def test_a_stop_completes_the_backups_and_a_blank_machine_restores_them(
    bucket: BucketServer, tmp_path: Path, seed: int
) -> None:
    """The stop takes longer than systemd's timeout of 90 s."""
    generator, key, place = random.Random(seed), x25519.Identity.generate(), f"s3://{BUCKET}/server-{seed}"
    backups = "--snapshot-changes 1h" if seed & 2 else "--snapshot-schedule @yearly"
    flags = f"--auto-restore --snapshot-dir {place} {backups} --snapshot-recipients {key.to_public()}"
    with uplink_site(tmp_path, bucket, 1, is_proxied=seed % 2 == 0) as site:
        put_key(site, key)
        site.install(f"{flags} --restore-identity /mnt/key")
        site.add_random_data(generator.randint(7, 9))
        expected = site.run(CONTENT)
        with outages(site, generator):
            site.run("systemctl stop dqlite-py")
        assert site.run("systemctl show -P Result dqlite-py") == "success\n", site.machine.logs()
        site.machine.lose_disk()
        put_key(site, key)
        with outages(site, generator):
            site.install(f"{flags} --restore-identity /mnt/key")
        assert site.run(CONTENT) == expected
        assert site.run("systemctl show -P NRestarts dqlite-py") == "0\n", site.machine.logs()


def test_a_stop_does_not_wait_for_a_scheduled_upload(bucket: BucketServer, tmp_path: Path) -> None:
    with uplink_site(tmp_path, bucket, 1, is_proxied=True) as site:
        site.install()
        site.add_random_data(11)
        site.run(f"dqlite-py service set --snapshot-dir s3://{BUCKET}/stopped --snapshot-changes 1m")
        eventually(lambda: site.uplink.sent_bytes() > 500_000, "the upload runs", 120.0, 1.0)
        with site.uplink.outage():  # it lasts, so a stop that waited would be killed or report a timeout
            site.run("systemctl stop dqlite-py")
        assert site.run("systemctl show -P Result dqlite-py") == "success\n", site.machine.logs()
        assert "timeout" not in site.machine.logs().rpartition("stopping")[2].lower()
        assert not any(name.endswith(".zip") for name in stored_sizes(bucket, "stopped"))
