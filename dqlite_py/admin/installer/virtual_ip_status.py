"""The part of ``dqlite-py status --cluster`` that finds the holders of the virtual IP."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

import click

from dqlite_py.admin.installer.layout import VIRTUAL_IP_DIRECTORY
from dqlite_py.admin.remote.endpoints import CallRefused
from dqlite_py.admin.remote.rpc import call_first_available
from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb import rpc_pb2
from dqlite_py.server.status.findings import ClusterView, ServerReport, member_name
from dqlite_py.server.status.problem import Finding, Severity

_MOVE_TIMEOUT_S: Final = 6.0
_POLL_INTERVAL_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class Holders:
    """The servers that have the virtual IP."""

    address: str
    names: Mapping[int, str]  # by member id
    unknown: tuple[str, ...]  # the servers that are unreachable, or whose release does not report it

    @classmethod
    def of(cls, address: str, view: ClusterView) -> Holders:
        """Return the holders according to the servers' reports."""
        held = (one.member_id for one in view.reports if address in one.description.held_addresses)
        known = {one.member_id for one in view.reports if one.description.process_id}
        unknown = (member_name(view, one.ID) for one in view.members if one.clientURLs and one.ID not in known)
        return cls(address, {one: member_name(view, one) for one in held}, tuple(sorted(unknown)))

    def fields(self, report: ServerReport) -> dict[str, object]:
        """Return the additions to a server's row of the JSON output."""
        holds = report.member_id in self.names if report.description.process_id else None
        return {"virtual_ip": self.address, "holds_virtual_ip": holds}

    @property
    def summary(self) -> str:
        """The line below the table of members."""
        nobody = f"holder unknown (no report from {', '.join(self.unknown)})" if self.unknown else "no holder"
        return f"Virtual IP: {self.address}, {f'held by {self._listed}' if self.names else nobody}"

    @property
    def findings(self) -> list[Finding]:
        """The problem if several servers have the address, or if certainly none has."""
        if len(self.names) > 1:
            problem = f"several servers hold the virtual IP {self.address}: {self._listed}"
            return [Finding(problem, "allow VRRP (IP protocol 112) between the servers", Severity.CRITICAL)]
        if self.names or self.unknown:
            return []
        problem = f"no server of this cluster holds the virtual IP {self.address}"
        return [Finding(problem, "run `dqlite-py status` as root on each k3s server for the reason", Severity.CRITICAL)]

    @property
    def _listed(self) -> str:
        return ", ".join(sorted(self.names.values()))


def find_holders(view: ClusterView, refresh: Callable[[ClusterView], ClusterView]) -> Holders | None:
    """Return the holders after any move has ended; None if there is no virtual IP, or the user may not read it."""
    if not (address := _recorded_address(view)):
        return None
    deadline_s = time.monotonic() + _MOVE_TIMEOUT_S
    while (holders := Holders.of(address, view)).findings and time.monotonic() < deadline_s:
        time.sleep(_POLL_INTERVAL_S)
        view = refresh(view)
    return holders


def _recorded_address(view: ClusterView) -> str:
    is_reported = any(one.description.held_addresses or one.description.excluded_addresses for one in view.reports)
    if not (is_reported or (view.reports and VIRTUAL_IP_DIRECTORY.exists())):
        return ""
    # Other clusters do not need these modules.
    from dqlite_py.admin.installer.k3s.shared_settings import VIRTUAL_IP
    from dqlite_py.admin.installer.k3s.state import RECORD_KEY, parse_record
    from dqlite_py.lib.system.address_choice import is_ip_address

    request = rpc_pb2.RangeRequest(key=RECORD_KEY, serializable=True)
    try:
        response = call_first_available([one.target for one in view.reports], request)[1]
    except CallRefused as error:
        click.echo(printable(f"The holder of the virtual IP was not checked: {error}"), err=True)
        return ""
    address = (parse_record(b"".join(one.value for one in response.kvs)) or {}).get(VIRTUAL_IP, "")
    return str(ip_address(address)) if is_ip_address(address) else ""
