"""The Auth service, who makes a call, and whether a password is right."""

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
MOST_ATTEMPTS = 10  # to log in while users and roles keep changing
RELOAD_PAUSE_S = 0.05
TOKEN_KEYS = ("token", "authorization")  # metadata, in the order in which they are looked at
BEARER = "bearer "
GATEWAY_MARK = "grpcgateway-accept"


class AuthService:
    """Logs clients in, tells who makes a call, and changes users and roles.

    Changes go through the log, where the leader checks who makes them against the state on which
    they are executed. Reads are linearizable. Every method raises an AuthRefusal, or what the
    replica raises. Of the header only the revision is set.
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
        """``trusts_certificates``: the common name of a client's certificate may be its user."""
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

    # --- who makes a call ----------------------------------------------------------------------
    async def caller(
        self, metadata: Mapping[str, str | bytes], certificate_name: str | None
    ) -> Caller | None:
        """Return who makes a call, None if it does not say or authentication is off.

        A token goes before the name in a verified client certificate. Raises InvalidAuthToken.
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
        """Return the user that a verified client certificate names, None if it does not count.

        Never for a gateway's call: the certificate is the gateway's own (etcd behaviour).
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
                raise WrongPassword  # it would hold its memory in the queue of password checks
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
            response = rpc.AuthenticateResponse(token=token)
            response.header.revision = self._commands.revision
            return response
        raise AuthOldRevision

    # --- changes -------------------------------------------------------------------------------
    async def change(self, request: Any, caller: Caller | None) -> Any:
        """Make a change of users or roles; durable on a quorum when answered."""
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
        """Change a password; the user's tokens end.

        Without a password the hash in the request is taken, and nothing matches if there is none
        (etcd behaviour).
        """
        hashed = rpc.AuthUserChangePasswordRequest(name=request.name)
        hashed.hashedPassword = request.hashedPassword
        if request.password:
            hashed.hashedPassword = await self._hashed(request.password, caller)
        response: rpc.AuthUserChangePasswordResponse = await self._commands.change(hashed, caller)
        return response

    async def _hashed(self, password: str, caller: Caller | None) -> str:
        # Hashing is dear, so nobody gets it who will be refused anyway.
        (await self.newest()).require_root(caller)
        return await self.passwords.hashed(password)

    # --- reads ---------------------------------------------------------------------------------
    async def status(self, _request: rpc.AuthStatusRequest) -> rpc.AuthStatusResponse:
        """Tell whether authentication is on; anybody may ask (etcd behaviour from 3.7 on)."""
        state = await self.newest()
        response = rpc.AuthStatusResponse(enabled=state.enabled, authRevision=state.revision)
        response.header.revision = self._commands.revision
        return response

    async def user_get(
        self, request: rpc.AuthUserGetRequest, caller: Caller | None
    ) -> rpc.AuthUserGetResponse:
        """Tell a user's roles, to root or to the user itself."""
        state = await self.newest()
        try:
            state.require_root(caller)
        except AuthRefusal:
            if caller is None or caller.name != request.name:
                raise
        user = state.users.get(request.name)
        if user is None:
            raise UserNotFound
        response = rpc.AuthUserGetResponse(roles=user.roles)
        response.header.revision = self._commands.revision
        return response

    async def user_list(
        self, _request: rpc.AuthUserListRequest, caller: Caller | None
    ) -> rpc.AuthUserListResponse:
        """Tell all users, in order."""
        state = await self.newest()
        state.require_root(caller)
        response = rpc.AuthUserListResponse(users=sorted(state.users))
        response.header.revision = self._commands.revision
        return response

    async def role_get(
        self, request: rpc.AuthRoleGetRequest, caller: Caller | None
    ) -> rpc.AuthRoleGetResponse:
        """Tell a role's permissions, to root or to a user that has the role."""
        state = await self.newest()
        try:
            state.require_root(caller)
        except AuthRefusal:
            if not state.has_role(caller, request.role):
                raise
        granted = state.roles.get(request.role)
        if granted is None:
            raise RoleNotFound
        response = rpc.AuthRoleGetResponse()
        response.header.revision = self._commands.revision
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
        """Tell all roles, in order."""
        state = await self.newest()
        state.require_root(caller)
        response = rpc.AuthRoleListResponse(roles=sorted(state.roles))
        response.header.revision = self._commands.revision
        return response

    async def newest(self) -> AuthState:
        """Return the state after all changes acknowledged before this call."""
        await self._replica.barrier()
        return await self.book.known()

    async def before_change(self) -> AuthState:
        """Return a state new enough to judge what the leader will do without judging it.

        The leader's own is: nothing that it has not applied was acknowledged, and one that others
        have replaced gets nothing done. So it can still say at once why a change can not be.
        """
        return await (self.book.known() if self._replica.is_leader else self.newest())


def _bare(token: str | bytes) -> str:
    if isinstance(token, bytes):
        raise InvalidAuthToken
    if token[: len(BEARER)].lower() == BEARER:
        return token[len(BEARER) :].strip()
    return token
