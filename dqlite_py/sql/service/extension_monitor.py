"""Reporting of differences between the members' SQL extensions."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from dqlite_py.replica.replica import Replica

log = logging.getLogger(__name__)
CHECK_INTERVAL_S: Final = 2.0


def confirmed_mismatches(replica: Replica) -> list[str]:
    """Describe each extension that a member is known to lack, or to have in another version."""
    return [mismatch.description for mismatch in replica.all_sql_extension_mismatches() if mismatch.is_confirmed]


async def log_mismatches(replica: Replica) -> None:
    """Log each change of the differences between the members' extensions, until cancelled."""
    logged: list[str] = []
    while True:
        await asyncio.sleep(CHECK_INTERVAL_S)
        current = confirmed_mismatches(replica)
        if current and current != logged:
            fields = {"detail": "; ".join(current), "remedy": "start all servers with the same --sql-extension"}
            log.warning("members have different SQL extensions", extra=fields)
        elif logged and not current:
            log.info("members have the same SQL extensions again")
        logged = current
