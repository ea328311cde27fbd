"""etcd's Auth service: login, identification of callers, and management of users and roles."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from dqlite_py import errors
from dqlite_py.etcd.auth import refusals, tables
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.passwords import PasswordHasher
from dqlite_py.etcd.auth.state import READWRITE, ROOT_NAME, AuthState, Caller
from dqlite_py.etcd.auth.tokens import AuthCommands, TokenProvider
from dqlite_py.lib.system.audit import UNKNOWN_USER, AuditLog, AuditOutcome
from dqlite_py.pb import auth_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import ReplicaPort

MAX_LOGIN_BYTES = 4096  # a password has 72 bytes at most
MAX_LOGIN_ATTEMPTS = 10  # a login is retried if users or roles change during it
RELOAD_BACKOFF_S = 0.05
TOKEN_METADATA_KEYS = ("token", "authorization")  # gRPC metadata, in order of precedence
BEARER_PREFIX = "bearer "
GATEWAY_METADATA_KEY = "grpcgateway-accept"


class AuthService:
    """Logs clients in, identifies the caller of a request, and manages users and roles.

    Changes go through the Raft log, and the leader checks the caller's permission just before it
    executes each change. Reads are linearizable. Every method may raise an AuthRefusal, or a
    replication error such as NoLeader. Only the revision is set in response headers.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        cache: AuthCache,
        commands: AuthCommands,
        tokens: TokenProvider,
        passwords: PasswordHasher,
        *,
        trusts_certificates: bool = False,
    ) -> None:
        """Set up the Auth service.

        With ``trusts_certificates``, the common name in a client's TLS certificate is accepted as
        its user name.
        """
        self.cache = cache
        self.audit = AuditLog()
        self._replica = replica
        self._commands = commands
        self._tokens = tokens
        self.passwords = passwords
        self._trusts_certificates = trusts_certificates

    async def run(self) -> None:
        """Run the background tasks until cancelled: auth cache reloads, token expiry and auditing."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._reload_when_stale())
            group.create_task(self._tokens.run())
            group.create_task(self.audit.run())

    async def _reload_when_stale(self) -> None:
        while True:
            serial = await self.cache.wait_until_stale()
            try:
                self.cache.finish_reload(serial, await self._replica.read_committed(tables.load_state))
            except (errors.RequestRefused, errors.OutcomeUnknown, errors.ReadInterrupted):
                await asyncio.sleep(RELOAD_BACKOFF_S)

    # --- identifying callers ----------------------------------------------------------------------
    async def identify_caller(self, metadata: Mapping[str, str | bytes], certificate_name: str | None) -> Caller | None:
        """Return the authenticated user of a request, from its token or its client certificate.

        The token takes precedence. Returns None if the request has no credentials or authentication
        is off. Raises InvalidAuthToken.
        """
        state = await self.cache.committed_state()
        if not state.enabled:
            return None
        token = _token_in(metadata)
        if token is None:
            return self.known_caller(metadata, certificate_name)
        if isinstance(token, bytes):
            raise refusals.InvalidAuthToken
        return await self._tokens.identify_caller(token)

    def known_caller(self, metadata: Mapping[str, str | bytes], certificate_name: str | None) -> Caller | None:
        """Return the user of a request if it can be identified without waiting. After None, use ``identify_caller``."""
        state = self.cache.fresh_state
        if state is None or not state.enabled:
            return None
        token = _token_in(metadata)
        if token is not None:
            return None if isinstance(token, bytes) else self._tokens.known_caller(token, state)
        name = self.certificate_user(metadata, certificate_name)
        return None if name is None else Caller(name, state.revision)

    def certificate_user(self, metadata: Mapping[str, str | bytes], certificate_name: str | None) -> str | None:
        """Return the user name from a verified client certificate, or None if it cannot be trusted.

        The certificate of a request that came through a gRPC gateway is never trusted, because it
        identifies the gateway, not the client (etcd behaviour).
        """
        trusted = self._trusts_certificates and GATEWAY_METADATA_KEY not in metadata
        return certificate_name or None if trusted else None

    @property
    def would_lock_out(self) -> bool:
        """Whether authentication is disabled, and no user with the role root could log in to this member."""
        state = self.cache.state
        if state.enabled or self._trusts_certificates:
            return False
        with_token = {token.user for token in state.bearer_tokens.values()}
        # The user root gets its role when authentication is enabled.
        admins = {name: user for name, user in state.users.items() if ROOT_NAME in (name, *user.roles)}
        return not any(user.password or name in with_token for name, user in admins.items())

    async def authenticate(self, request: rpc.AuthenticateRequest, client: str = "") -> rpc.AuthenticateResponse:
        """Log a user in: verify the password and return a token.

        The attempt is written to the audit log with ``client``, the client's address. If users or
        roles change during the password check, the check is repeated. Raises AuthNotEnabled,
        NoPasswordUser, WrongPassword or TooManyRequests.
        """
        try:
            response = await self._authenticate(request, client)
        except refusals.AuthNotEnabled:
            raise  # clients that have a password always try it first
        except errors.DqliteError as error:
            is_denied = isinstance(error, refusals.WrongPassword | refusals.NoPasswordUser)
            outcome = AuditOutcome.DENIED if is_denied else AuditOutcome.FAILED
            user = request.name if request.name in self.cache.state.users else UNKNOWN_USER
            reason = type(error).__name__
            self.audit.record("login", outcome, user=user, client=client, reason=reason)
            raise
        self.audit.record("login", user=request.name, client=client)
        return response

    async def _authenticate(self, request: rpc.AuthenticateRequest, client: str) -> rpc.AuthenticateResponse:
        for _ in range(MAX_LOGIN_ATTEMPTS):
            state = await self.linearizable_state()
            if not state.enabled:
                raise refusals.AuthNotEnabled
            user = state.users.get(request.name)
            if request.ByteSize() > MAX_LOGIN_BYTES + (0 if user is None else len(request.name)):
                # An oversized request would hold memory while it is queued.
                raise refusals.WrongPassword
            if user is not None and user.no_password:
                raise refusals.NoPasswordUser
            stored = None if user is None else user.password
            if not await self.passwords.check_password(stored, request.password, client=client, user=request.name):
                raise refusals.WrongPassword
            try:
                token = await self._tokens.issue_token(Caller(request.name, state.revision))
            except refusals.AuthOldRevision:
                continue
            return rpc.AuthenticateResponse(header=self._header(), token=token)
        raise refusals.AuthOldRevision

    # --- changes -------------------------------------------------------------------------------
    async def apply_change(self, request: Any, caller: Caller | None) -> Any:
        """Change users or roles. The change is durable on a quorum when this returns."""
        return await self._commands.change_users_or_roles(request, caller)

    async def user_add(self, request: rpc.AuthUserAddRequest, caller: Caller | None) -> rpc.AuthUserAddResponse:
        """Add a user. The password is hashed on this member, and only the hash is replicated."""
        hashed = rpc.AuthUserAddRequest(name=request.name, options=request.options)
        if not request.options.no_password:
            hashed.hashedPassword = await self._hash_for_root(request.password, caller)
        response: rpc.AuthUserAddResponse = await self._commands.change_users_or_roles(hashed, caller)
        return response

    async def user_change_password(
        self, request: rpc.AuthUserChangePasswordRequest, caller: Caller | None
    ) -> rpc.AuthUserChangePasswordResponse:
        """Change a user's password, which invalidates that user's tokens.

        If the request has no plaintext password, its ``hashedPassword`` field is stored as it is.
        If both are empty, no password will match (etcd behaviour).
        """
        hashed = rpc.AuthUserChangePasswordRequest(name=request.name)
        hashed.hashedPassword = request.hashedPassword
        if request.password:
            hashed.hashedPassword = await self._hash_for_root(request.password, caller)
        response: rpc.AuthUserChangePasswordResponse = await self._commands.change_users_or_roles(hashed, caller)
        return response

    async def _hash_for_root(self, password: str, caller: Caller | None) -> str:
        # Hashing is expensive, so reject an unauthorized caller first.
        (await self.linearizable_state()).require_root(caller)
        return await self.passwords.hash_password(password)

    # --- reads ---------------------------------------------------------------------------------
    async def status(self, _request: rpc.AuthStatusRequest) -> rpc.AuthStatusResponse:
        """Return whether authentication is enabled. Needs no permission, as in etcd 3.7."""
        state = await self.linearizable_state()
        return rpc.AuthStatusResponse(header=self._header(), enabled=state.enabled, authRevision=state.revision)

    async def user_get(self, request: rpc.AuthUserGetRequest, caller: Caller | None) -> rpc.AuthUserGetResponse:
        """Return a user's roles. The caller must be root or that user."""
        state = await self.linearizable_state()
        try:
            state.require_root(caller)
        except refusals.AuthRefusal:
            if caller is None or caller.name != request.name:
                raise
        user = state.users.get(request.name)
        if user is None:
            raise refusals.UserNotFound
        return rpc.AuthUserGetResponse(header=self._header(), roles=user.roles)

    async def user_list(self, _request: rpc.AuthUserListRequest, caller: Caller | None) -> rpc.AuthUserListResponse:
        """Return the sorted names of all users. The caller must be root."""
        state = await self.linearizable_state()
        state.require_root(caller)
        return rpc.AuthUserListResponse(header=self._header(), users=sorted(state.users))

    async def role_get(self, request: rpc.AuthRoleGetRequest, caller: Caller | None) -> rpc.AuthRoleGetResponse:
        """Return a role's permissions. The caller must be root or have that role."""
        state = await self.linearizable_state()
        try:
            state.require_root(caller)
        except refusals.AuthRefusal:
            if not state.has_role(caller, request.role):
                raise
        granted = state.roles.get(request.role)
        if granted is None:
            raise refusals.RoleNotFound
        response = rpc.AuthRoleGetResponse(header=self._header())
        if request.role == ROOT_NAME:
            response.perm.add(permType=READWRITE, range_end=b"\x00")
        else:
            response.perm.extend(
                auth_pb2.Permission(permType=kind, key=key, range_end=end)  # type: ignore[arg-type]
                for key, end, kind in granted
            )
        return response

    async def role_list(self, _request: rpc.AuthRoleListRequest, caller: Caller | None) -> rpc.AuthRoleListResponse:
        """Return the sorted names of all roles. The caller must be root."""
        state = await self.linearizable_state()
        state.require_root(caller)
        return rpc.AuthRoleListResponse(header=self._header(), roles=sorted(state.roles))

    def _header(self) -> rpc.ResponseHeader:
        return rpc.ResponseHeader(revision=self._commands.kv_revision)

    async def linearizable_state(self) -> AuthState:
        """Return the users and roles, including every change acknowledged before this call."""
        await self._replica.read_barrier()
        return await self.cache.committed_state()

    async def state_for_authorizing_change(self) -> AuthState:
        """Return an up-to-date copy of the users and roles, for checking permission for a write.

        Use it for writes whose permission the leader does not check again when it executes them.

        A follower first waits for a read barrier (ReadIndex). The leader skips the barrier, so it
        can reject a write immediately, even without a quorum. This is safe because the leader has
        applied every change that it acknowledged, and a deposed leader could not commit the write
        anyway.
        """
        return await (self.cache.committed_state() if self._replica.is_leader else self.linearizable_state())


def _token_in(metadata: Mapping[str, str | bytes]) -> str | bytes | None:
    """Return a request's token without the prefix "Bearer". It is bytes if it is not UTF-8."""
    for key in TOKEN_METADATA_KEYS:
        if (token := metadata.get(key)) is not None:
            is_prefixed = isinstance(token, str) and token[: len(BEARER_PREFIX)].lower() == BEARER_PREFIX
            return token[len(BEARER_PREFIX) :].strip() if is_prefixed else token
    return None
