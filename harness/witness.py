"""Clusters of two servers and a witness."""

from __future__ import annotations

import urllib.request
from dataclasses import replace
from pathlib import Path

from harness.processes import Cluster, ServerProcess, addresses
from harness.products import TOKEN, Dqlite, Options

WITNESS_READY_TEXT = b"this witness votes"


class WitnessProcess(ServerProcess):
    """The process of a witness."""

    ready_text = WITNESS_READY_TEXT
    may_fork = False  # a witness execs another program


class WitnessCluster:
    """Two servers, and a witness that joins them. The caller starts and closes both parts."""

    def __init__(self, folder: Path) -> None:
        self.servers = Cluster(size=2, directory=folder)
        self.witness = self.new_joiner(folder / "witness", "--witness")

    def new_joiner(self, folder: Path, *flags: str) -> WitnessProcess:
        """Return another process that joins the first server; its client port is not used."""
        (own,) = addresses(1, folder, proxied=False)
        own = replace(own, name=folder.name)
        first = self.servers.members[0].address
        command = Dqlite().command(own, [first, own], Options(extra=flags), TOKEN)
        return WitnessProcess(own, command)

    def page(self, path: str) -> str:
        """Return a page of the witness's metrics port."""
        with urllib.request.urlopen(f"{self.witness.address.metrics_url}{path}", timeout=10) as response:
            return str(response.read().decode())
