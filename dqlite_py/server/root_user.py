"""``--root-password-file``: enabling authentication before the client port opens."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.etcd.auth.refusals import UserAlreadyExists
from dqlite_py.etcd.auth.service import AuthService
from dqlite_py.etcd.auth.state import ROOT_NAME
from dqlite_py.lib.system import audit
from dqlite_py.pb import rpc_pb2 as rpc

log = logging.getLogger(__name__)

RETRY_S = 0.2


async def ensure_authentication(service: AuthService, root_password: str) -> None:
    """Return once this member enforces authentication, and enable it if necessary.

    An existing user root keeps its password. A member whose own data has authentication enabled
    needs no quorum; any other waits for one. Every step is idempotent, so all members may run this
    at once, and a later start completes an interrupted attempt.
    """
    while True:
        try:
            if (await service.cache.committed_state()).enabled:
                return
            await _enable(service, root_password)
        except (RequestRefused, OutcomeUnknown) as error:  # also if another member was faster
            log.debug("cannot enable authentication yet; retrying", extra={"reason": str(error)})
            await asyncio.sleep(RETRY_S)


async def _enable(service: AuthService, root_password: str) -> None:
    state = await service.linearizable_state()
    if state.enabled:
        return
    if ROOT_NAME not in state.users:
        with suppress(UserAlreadyExists):
            await service.user_add(rpc.AuthUserAddRequest(name=ROOT_NAME, password=root_password), None)
    await service.apply_change(rpc.AuthUserGrantRoleRequest(user=ROOT_NAME, role=ROOT_NAME), None)
    await service.apply_change(rpc.AuthEnableRequest(), None)
    log.info("authentication enabled")
    audit.log_event("auth.enable")
