"""The ``certificates`` nemesis, which renews and revokes certificates while servers run."""

from __future__ import annotations

from typing import Any

from jepsen.nemesis.kill import KillOne
from jepsen.nodes.node_setup import NemesisNeeds


class RenewedCertificates(KillOne):
    """Renews every member's certificate, then kills one member to force new connections."""

    name = "certificates"
    needs = NemesisNeeds(certificates=True)

    def start(self) -> Any:
        certificates = self.equipment.certificates
        assert certificates is not None
        renewed = [node.name for node in self.cluster.everyone]
        certificates.renew(renewed)
        return {"renewed": renewed, "killed": super().start()}
