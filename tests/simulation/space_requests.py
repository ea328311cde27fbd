"""The simulated operator's response to members that ask for disk space.

The operator helps only where a member must not overwrite its files. Any other member has to catch
up within the space that it has, or the run fails.
"""

from __future__ import annotations

import re

from dqlite_py.replica.core.catch_up import Cause
from tests.kit.simulation.cluster import SimReplica

_AMOUNT = re.compile(r"([\d.]+) MiB")


def grant_requested_space(member: SimReplica) -> bool:
    """Enlarge a running member's disk by the amount that it rightly asks for; return whether it did ask."""
    servers = member.catalog.voting_server_ids()
    if not member.disk.capacity or member.number not in servers or len(servers) > 2:
        return False
    has_witness = any(record.is_witness for record in member.catalog.members)
    causes = (Cause.REPAIR, Cause.RECEIVER_SPACE) if has_witness else (Cause.REPAIR,)
    for delay in member.parts.env.catch_up.rows_for_leader():
        if delay.cause in causes and (amount := _AMOUNT.search(delay.remedy)):
            member.disk.capacity += int(float(amount[1]) * (1 << 20))
            return True
    return False
