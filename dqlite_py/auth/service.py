"""etcd's Auth service: login, identification of callers, and management of users and roles."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from dqlite_py import errors
from dqlite_py.auth import tables
from dqlite_py.auth.book import AuthBook
from dqlite_py.auth.passwords import Passwords
from dqlite_py.auth.refusals import (
    AuthNotEnabled,
    AuthOldRevision,
    AuthRefusal,
    InvalidAuthToken,
    NoPasswordUser,
    RoleNotFound,
    UserNotFound,
    WrongPassword,
)
from dqlite_py.auth.state import READWRITE, ROOT, AuthState, Caller
from dqlite_py.auth.tokens import AuthCommands, TokenKind
from dqlite_py.pb import auth_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import ReplicaPort
from dqlite_py.system.audit import UNKNOWN_USER, AuditLog, Outcome

LOGIN_BYTES_MAX = 4096  # a password has 72 bytes at most
MOST_ATTEMPTS = 10  # a login is retried if users or roles change during it
RELOAD_PAUSE_S = 0.05
TOKEN_KEYS = ("token", "authorization")  # gRPC metadata, in order of precedence
BEARER = "bearer "
GATEWAY_MARK = "grpcgateway-accept"


class AuthService:
    """Logs clients in, identifies the caller of a request, and manages users and roles.

    Changes go through the Raft log, and the leader authorizes each against the state on which it
    executes. Reads are linearizable. Every method may raise an AuthRefusal or an error of the
    replica. Only the revision is set in response headers.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        book: AuthBook,
        commands: AuthCommands,
        tokens: TokenKind,
        passwords: Passwords,
        *,
        trusts_certificates: bool = False,
    ) -> None:
        """With ``trusts_certificates``, a client certificate's common name identifies a user."""
        self.book = book
        self.audit = AuditLog()
        self._replica = replica
        self._commands = commands
        self._tokens = tokens
        self.passwords = passwords
        self._trusts_certificates = trusts_certificates

    async def run(self) -> None:
        """Maintain the committed state, tokens and the audit log until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_loading())
            group.create_task(self._tokens.run())
            group.create_task(self.audit.run())

    async def _keep_loading(self) -> None:
        while True:
            serial = await self.book.wanted()
            try:
                self.book.loaded(serial, await self._replica.read_gated(tables.load))
            except (errors.RequestRefused, errors.OutcomeUnknown, errors.ReadInterrupted):
                await asyncio.sleep(RELOAD_PAUSE_S)

    # --- identifying callers ----------------------------------------------------------------------
    async def caller(
        self, metadata: Mapping[str, str | bytes], certificate_name: str | None
    ) -> Caller | None:
        """Return the caller of a request; None without credentials or with authentication off.

        A token takes precedence over the name in a verified client certificate. Raises
        InvalidAuthToken.
        """
        state = await self.book.known()
        if not state.enabled:
            return None
        for key in TOKEN_KEYS:
            token = metadata.get(key)
            if token is not None:
                return await self._tokens.caller(_bare(token))
        name = self.certificate_user(metadata, certificate_name)
        return None if name is None else Caller(name, state.revision)

    def certificate_user(
        self, metadata: Mapping[str, str | bytes], certificate_name: str | None
    ) -> str | None:
        """Return the user that a verified client certificate names, or None if it is not trusted.

        A request through a gateway is never trusted, because the certificate is the gateway's own
        (etcd behaviour).
        """
        trusted = self._trusts_certificates and GATEWAY_MARK not in metadata
        return certificate_name or None if trusted else None

    async def authenticate(
        self, request: rpc.AuthenticateRequest, client: str = ""
    ) -> rpc.AuthenticateResponse:
        """Return a token for a correct password, and audit the attempt from address ``client``.

        Raises AuthNotEnabled, NoPasswordUser, WrongPassword or TooManyRequests. If users or roles
        change during the password check, the check is repeated.
        """
        try:
            response = await self._authenticate(request, client)
        except AuthNotEnabled:
            raise  # clients that have a password always try it first
        except errors.DqliteError as error:
            is_denied = isinstance(error, WrongPassword | NoPasswordUser)
            outcome = Outcome.DENIED if is_denied else Outcome.FAILED
            user = request.name if request.name in self.book.state.users else UNKNOWN_USER
            reason = type(error).__name__
            self.audit.record("login", outcome, user=user, client=client, reason=reason)
            raise
        self.audit.record("login", user=request.name, client=client)
        return response

    async def _authenticate(
        self, request: rpc.AuthenticateRequest, client: str
    ) -> rpc.AuthenticateResponse:
        for _ in range(MOST_ATTEMPTS):
            state = await self.newest()
            if not state.enabled:
                raise AuthNotEnabled
            user = state.users.get(request.name)
            if request.ByteSize() > LOGIN_BYTES_MAX + (0 if user is None else len(request.name)):
                raise WrongPassword  # an oversized request would hold memory while it is queued
            if user is not None and user.no_password:
                raise NoPasswordUser
            stored = None if user is None else user.password
            if not await self.passwords.match(
                stored, request.password, client=client, user=request.name
            ):
                raise WrongPassword
            try:
                token = await self._tokens.assign(Caller(request.name, state.revision))
            except AuthOldRevision:
                continue
            return rpc.AuthenticateResponse(header=self._header(), token=token)
        raise AuthOldRevision

    # --- changes -------------------------------------------------------------------------------
    async def change(self, request: Any, caller: Caller | None) -> Any:
        """Change users or roles. The change is durable on a quorum when this returns."""
        return await self._commands.change(request, caller)

    async def user_add(
        self, request: rpc.AuthUserAddRequest, caller: Caller | None
    ) -> rpc.AuthUserAddResponse:
        """Add a user; only a hash of its password leaves this member."""
        hashed = rpc.AuthUserAddRequest(name=request.name, options=request.options)
        if not request.options.no_password:
            hashed.hashedPassword = await self._hashed(request.password, caller)
        response: rpc.AuthUserAddResponse = await self._commands.change(hashed, caller)
        return response

    async def user_change_password(
        self, request: rpc.AuthUserChangePasswordRequest, caller: Caller | None
    ) -> rpc.AuthUserChangePasswordResponse:
        """Change a user's password, which invalidates that user's tokens.

        If the request has no password, its hash is stored instead. If it has neither, no password
        will match (etcd behaviour).
        """
        hashed = rpc.AuthUserChangePasswordRequest(name=request.name)
        hashed.hashedPassword = request.hashedPassword
        if request.password:
            hashed.hashedPassword = await self._hashed(request.password, caller)
        response: rpc.AuthUserChangePasswordResponse = await self._commands.change(hashed, caller)
        return response

    async def _hashed(self, password: str, caller: Caller | None) -> str:
        # Hashing is expensive, so reject an unauthorized caller first.
        (await self.newest()).require_root(caller)
        return await self.passwords.hashed(password)

    # --- reads ---------------------------------------------------------------------------------
    async def status(self, _request: rpc.AuthStatusRequest) -> rpc.AuthStatusResponse:
        """Return whether authentication is enabled. Needs no permission, as in etcd 3.7."""
        state = await self.newest()
        return rpc.AuthStatusResponse(
            header=self._header(), enabled=state.enabled, authRevision=state.revision
        )

    async def user_get(
        self, request: rpc.AuthUserGetRequest, caller: Caller | None
    ) -> rpc.AuthUserGetResponse:
        """Return a user's roles. The caller must be root or that user."""
        state = await self.newest()
        try:
            state.require_root(caller)
        except AuthRefusal:
            if caller is None or caller.name != request.name:
                raise
        user = state.users.get(request.name)
        if user is None:
            raise UserNotFound
        return rpc.AuthUserGetResponse(header=self._header(), roles=user.roles)

    async def user_list(
        self, _request: rpc.AuthUserListRequest, caller: Caller | None
    ) -> rpc.AuthUserListResponse:
        """Return the sorted names of all users. The caller must be root."""
        state = await self.newest()
        state.require_root(caller)
        return rpc.AuthUserListResponse(header=self._header(), users=sorted(state.users))

    async def role_get(
        self, request: rpc.AuthRoleGetRequest, caller: Caller | None
    ) -> rpc.AuthRoleGetResponse:
        """Return a role's permissions. The caller must be root or have that role."""
        state = await self.newest()
        try:
            state.require_root(caller)
        except AuthRefusal:
            if not state.has_role(caller, request.role):
                raise
        granted = state.roles.get(request.role)
        if granted is None:
            raise RoleNotFound
        response = rpc.AuthRoleGetResponse(header=self._header())
        if request.role == ROOT:
            response.perm.add(permType=READWRITE, range_end=b"\x00")
        else:
            response.perm.extend(
                auth_pb2.Permission(permType=kind, key=key, range_end=end)  # type: ignore[arg-type]
                for key, end, kind in granted
            )
        return response

    async def role_list(
        self, _request: rpc.AuthRoleListRequest, caller: Caller | None
    ) -> rpc.AuthRoleListResponse:
        """Return the sorted names of all roles. The caller must be root."""
        state = await self.newest()
        state.require_root(caller)
        return rpc.AuthRoleListResponse(header=self._header(), roles=sorted(state.roles))

    def _header(self) -> rpc.ResponseHeader:
        return rpc.ResponseHeader(revision=self._commands.revision)

    async def newest(self) -> AuthState:
        """Return the auth state with every change that was acknowledged before this call."""
        await self._replica.barrier()
        return await self.book.known()

    async def before_change(self) -> AuthState:
        """Return an auth state recent enough to authorize a change that the leader will not check.

        A follower needs a read barrier. The leader's own state suffices: it has acknowledged
        nothing that it has not applied, and a deposed leader cannot commit the change. So the
        leader can reject a change immediately, even without a quorum.
        """
        return await (self.book.known() if self._replica.is_leader else self.newest())


def _bare(token: str | bytes) -> str:
    if isinstance(token, bytes):
        raise InvalidAuthToken
    if token[: len(BEARER)].lower() == BEARER:
        return token[len(BEARER) :].strip()
    return token
