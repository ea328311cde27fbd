"""The requests that create the users and roles of the simulated clusters."""

from __future__ import annotations

from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.clients.users import grant, grant_role

# Simulated users have no passwords, because hashing takes real time.
SETUP_REQUESTS = (
    rpc.AuthUserAddRequest(name="root", options={"no_password": True}),
    grant_role("root", "root"),
    rpc.AuthUserAddRequest(name="alice", options={"no_password": True}),
    rpc.AuthRoleAddRequest(name="as"),
    grant("as", b"a"),
    rpc.AuthEnableRequest(),
)
