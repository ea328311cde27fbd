"""One installed server whose only way to an S3 bucket is a limited uplink."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from harness.bucket import BUCKET, BucketServer
from harness.systemd.machine import INSTALL, SystemdMachine, booted
from harness.systemd.uplink import Uplink

_ROWS_PER_STATEMENT: Final = 16
_RESET: Final = """table ip resets {
    chain routed { type filter hook forward priority 0; meta l4proto tcp reject with tcp reset; }
    chain from_proxy { type filter hook output priority 0; oifname wan tcp flags & rst == 0 reject with tcp reset; }
    chain to_proxy { type filter hook input priority 0; iifname wan meta l4proto tcp reject with tcp reset; }
}"""


def exports(variables: Mapping[str, str]) -> str:
    """Return the shell command that exports ``variables``."""
    return shlex.join(["export", *(f"{name}={value}" for name, value in variables.items())])


def stored_sizes(bucket: BucketServer, prefix: str) -> dict[str, int]:
    """Return the size of each object below ``prefix`` by its name, without using the uplink."""
    with closing(bucket.client()) as client:
        pages = client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=f"{prefix}/")
        return {one["Key"].rpartition("/")[2]: one["Size"] for page in pages for one in page.get("Contents", ())}


@dataclass(frozen=True)
class UplinkSite:
    """A machine behind ``uplink``. Its commands have the variables for the bucket."""

    machine: SystemdMachine
    uplink: Uplink

    def run(self, text: str) -> str:
        """Run shell commands for as long as they take, assert that they succeed, and return their output."""
        with self.machine.spawn(f"{exports(self.uplink.environment())}; exec 2>&1; {text}") as command:
            output = command.communicate()[0]
        assert command.returncode == 0, f"{text}\n{output}{self.machine.logs()}"
        return output

    def install(self, flags: str = "") -> None:
        """Install a single server on the blank machine."""
        self.machine.link_program()
        self.run(f"{INSTALL} --cluster-init --address 10.0.0.1 {flags}")

    def add_random_data(self, size_mib: int) -> None:
        """Add rows that cannot be compressed to the table ``t`` of the database ``app``."""
        statements = ["CREATE TABLE IF NOT EXISTS t(data)"]
        for first in range(0, size_mib, _ROWS_PER_STATEMENT):
            rows = ["(randomblob(1 << 20))"] * min(_ROWS_PER_STATEMENT, size_mib - first)
            statements.append(f"INSERT INTO t VALUES {','.join(rows)}")
        self.run(f"dqlite-py sql --create app {shlex.join(statements)}")

    def last_snapshot_s(self) -> float:
        """Return how long the server took to save its last snapshot, or 0 if it has saved none."""
        metrics = self.machine.check_output("curl -fsS http://127.0.0.1:2381/metrics")
        (value,) = re.findall(r"^dqlite_snapshot_last_duration_seconds (\S+)$", metrics, re.MULTILINE)
        return float(value)

    @contextmanager
    def resets(self) -> Iterator[None]:
        """Reset and refuse all connections over the link until the block ends. The proxy stays reachable."""
        nft = ["ip", "netns", "exec", self.machine.switch, "nft"]
        subprocess.run([*nft, "-f", "-"], input=_RESET, text=True, check=True)
        try:
            yield
        finally:
            subprocess.run([*nft, "delete table ip resets"], check=True)


@contextmanager
def uplink_site(folder: Path, bucket: BucketServer, rate_mbit: float, *, is_proxied: bool) -> Iterator[UplinkSite]:
    """Yield a site with a blank machine."""
    with booted(1, folder) as machines, Uplink(machines, bucket, rate_mbit, is_proxied) as uplink:
        yield UplinkSite(machines[0], uplink)
