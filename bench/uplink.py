"""The share of a limited uplink that the upload of an encrypted snapshot uses.

bench/README.md describes the method.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from harness.bucket import BUCKET, BucketServer
from harness.ports import free_ports
from harness.processes import eventually
from harness.systemd.uplink_site import UplinkSite, stored_sizes, uplink_site

HEADER: Final = (
    "| link, Mbit/s | uploader | file, MB | seconds | share of the link | load average |\n|---|---|---|---|---|---|"
)
_TIMEOUT_S: Final = 3600.0


class Upload(NamedTuple):
    """One measured upload."""

    rate_mbit: float
    uploader: str
    size_bytes: int
    duration_s: float
    load: float

    def row(self) -> str:
        """Return the line for the table under ``HEADER``."""
        share = self.size_bytes * 8 / self.duration_s / (self.rate_mbit * 1e6)
        figures = f"{self.size_bytes / 1e6:.1f} | {self.duration_s:.1f} | {100 * share:.0f} % | {self.load:.1f}"
        return f"| {self.rate_mbit:g} | {self.uploader} | {figures} |"


def measure(rates_mbit: Sequence[float], seconds: float, *, is_proxied: bool) -> Iterator[Upload]:
    """Yield the uploads of the command and of the server, with data that occupies each link for ``seconds``."""
    with (
        TemporaryDirectory(prefix="dqlite-uplink-") as scratch,
        BucketServer(Path(scratch, "bucket"), free_ports()) as bucket,
    ):
        for number, rate_mbit in enumerate(rates_mbit):
            (folder := Path(scratch, str(number))).mkdir()
            with uplink_site(folder, bucket, rate_mbit, is_proxied=is_proxied) as site:
                site.install()
                site.add_random_data(max(1, round(rate_mbit * seconds / 8)))
                for uploader, save in (("command", _save_with_command), ("server", _save_with_server)):
                    duration_s = save(site, f"s3://{BUCKET}/{number}{uploader}")
                    size_bytes = max(stored_sizes(bucket, f"{number}{uploader}").values())
                    yield Upload(rate_mbit, uploader, size_bytes, duration_s, os.getloadavg()[0])


def _new_recipient() -> str:
    from pyrage import x25519

    return str(x25519.Identity.generate().to_public())


def _save_with_command(site: UplinkSite, place: str) -> float:
    began_s = time.monotonic()
    site.run(f"dqlite-py snapshot save --dir {place} --recipient {_new_recipient()}")
    return time.monotonic() - began_s


def _save_with_server(site: UplinkSite, place: str) -> float:
    site.run(
        f"dqlite-py service set --snapshot-dir {place} --snapshot-changes 1m --snapshot-recipients {_new_recipient()}"
    )
    return eventually(site.last_snapshot_s, "a base snapshot", _TIMEOUT_S, 2.0)
