"""Raises the revision in the first start after a cluster reset.

The log holds database pages, so only a running member can change the revision without copying its data.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final

from dqlite_py.cluster import reset
from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.journal.datadir import RAISE_REVISION_FILE, DataDir
from dqlite_py.replica.replica import Replica

_RETRY_DELAY_S: Final = 1.0

log = logging.getLogger(__name__)


async def raise_revision_after_reset(datadir: DataDir, replica: Replica) -> None:
    """Return once no revision that the former cluster may have issued can be issued again. No client may write before.

    A crash can make the next start raise it a second time, which is harmless. Raises DiskFailed.
    """
    # A release that ignores the file may have served this cluster and added voters.
    while reset.must_raise_revision(datadir) and sum(not one.is_learner for one in replica.members()) == 1:
        # The age separates this cluster from one that an earlier reset has made of another member.
        written_s = reset.last_write_s(datadir)
        request = rpc_pb2.CompactionRequest(revision=round(time.time() - written_s) if written_s else 0)
        try:
            await replica.read_barrier()
            response = await replica.write(KvCommand(KvCommandKind.RAISE_REVISION, request))
        except (OutcomeUnknown, RequestRefused) as error:
            log.warning("cannot raise the revision after the reset; retrying", extra={"reason": str(error)})
            await asyncio.sleep(_RETRY_DELAY_S)
        else:
            log.info("revision raised after the reset", extra={"revision": response.header.revision})
            break
    datadir.remove_state_file(RAISE_REVISION_FILE)
