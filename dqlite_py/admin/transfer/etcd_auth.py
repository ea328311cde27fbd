"""Import and export of the users and roles in an etcd snapshot.

Older versions of etcd stored permissions that current ones reject. The import converts them, so
that every user can access exactly the same keys as before.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from typing import Any, Final

import apsw

from dqlite_py.admin.transfer.bolt import MAX_KEY_BYTES, BoltReader, BoltWriter
from dqlite_py.admin.transfer.keyspace import TransferRefused, WarningCallback
from dqlite_py.errors import RequestRefused
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.auth.state import ROOT_NAME, AuthState, is_valid_range
from dqlite_py.pb import auth_pb2
from dqlite_py.pb import rpc_pb2 as rpc

_LOWEST_KEY: Final = b"\0"  # keys are never empty
_KINDS: Final = frozenset(auth_pb2.Permission.Type.values())


def import_auth(bolt: BoltReader, session: apsw.Connection, warn: WarningCallback) -> None:
    """Copy the users and roles of an etcd snapshot into the SQLite database ``session``.

    They are created by applying the equivalent requests of etcd's Auth API. A grant that gives no
    access is skipped and reported to ``warn``. Raises TransferRefused, naming the user or role that
    cannot be created.
    """
    state = AuthState()
    with session:
        for subject, request in _requests(bolt, warn):
            try:
                state = tables.apply_change(session, state, request)
            except RequestRefused as error:
                raise _not_importable(subject, str(error)) from error


def _requests(bolt: BoltReader, warn: WarningCallback) -> Iterator[tuple[str, Any]]:
    """Yield the etcd Auth API requests that recreate the roles and users of an etcd snapshot.

    Each item is a pair: a description such as "user 'ann'" for error messages, and the request.
    """
    roles = {ROOT_NAME}  # this role needs no record
    for _, packed in bolt.bucket(b"authRoles"):
        role = auth_pb2.Role.FromString(packed)
        name = _decoded("role", role.name)
        subject = f"role {name!r}"
        roles.add(name)
        yield subject, rpc.AuthRoleAddRequest(name=name)
        for permission in _permissions(role, subject, warn):
            yield subject, rpc.AuthRoleGrantPermissionRequest(name=name, perm=permission)
    for _, packed in bolt.bucket(b"authUsers"):
        user = auth_pb2.User.FromString(packed)
        name, password = _decoded("user", user.name), b64encode(user.password).decode()
        subject = f"user {name!r}"
        request = rpc.AuthUserAddRequest(name=name, hashedPassword=password, options=user.options)
        yield subject, request
        for granted in user.roles:
            if granted in roles:
                yield subject, rpc.AuthUserGrantRoleRequest(user=name, role=granted)
            else:
                warn(f"{subject}: role {granted!r} does not exist, so the grant is left out")
    if dict(bolt.bucket(b"auth")).get(b"authEnabled") == b"\x01":
        yield "the setting that enables authentication", rpc.AuthEnableRequest()


def _permissions(role: auth_pb2.Role, subject: str, warn: WarningCallback) -> list[auth_pb2.Permission]:
    """Return the permissions of a role in an etcd snapshot, in a form that is valid today.

    Permissions for the same key range are merged. A permission that gives no access is skipped and
    reported to ``warn``.
    """
    by_range: dict[tuple[bytes, bytes], auth_pb2.Permission] = {}
    for stored in role.keyPermission:
        key, range_end = stored.key, stored.range_end
        if range_end and not key:
            key = _LOWEST_KEY
        if not is_valid_range(key, range_end) or stored.permType not in _KINDS:
            warn(
                f"{subject}: the permission for the range from {_quoted(stored.key)} to "
                f"{_quoted(range_end)} gives no access, so it is left out"
            )
            continue
        permission = auth_pb2.Permission(key=key, range_end=range_end, permType=stored.permType)
        # etcd can store one range twice, and then allows what either entry allows.
        if by_range.setdefault((key, range_end), permission).permType != stored.permType:
            by_range[key, range_end].permType = auth_pb2.Permission.READWRITE
    return list(by_range.values())


def _quoted(value: bytes) -> str:
    return repr(value).removeprefix("b")


def _decoded(kind: str, name: bytes) -> str:
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise _not_importable(f"{kind} {_quoted(name)}", "its name is not UTF-8") from None


def _not_importable(subject: str, cause: str) -> TransferRefused:
    return TransferRefused(reason=f"cannot import {subject}: {cause}. Correct it in etcd and take a new snapshot")


def export_auth(session: apsw.Connection, bolt: BoltWriter) -> None:
    """Write the users, the roles and whether authentication is enabled to an etcd bbolt file.

    Raises TransferRefused if a user or role name is too long for etcd.
    """
    state = tables.load_state(session)
    revision = state.revision.to_bytes(8, "big")
    bolt.add_bucket(b"auth", [(b"authEnabled", bytes([state.enabled])), (b"authRevision", revision)])
    bolt.add_bucket(b"authRoles", _roles(state))
    bolt.add_bucket(b"authUsers", _users(state))


def _roles(state: AuthState) -> Iterator[tuple[bytes, bytes]]:
    for name, granted in sorted(state.roles.items()):
        role = auth_pb2.Role(name=_bolt_key("role", name))
        for key, range_end, kind in granted:
            role.keyPermission.add(key=key, range_end=range_end, permType=kind)
        yield role.name, role.SerializeToString()


def _users(state: AuthState) -> Iterator[tuple[bytes, bytes]]:
    for name, user in sorted(state.users.items()):
        stored = auth_pb2.User(name=_bolt_key("user", name), password=user.password, roles=user.roles)
        stored.options.no_password = user.no_password
        yield stored.name, stored.SerializeToString()


def _bolt_key(kind: str, name: str) -> bytes:
    key = name.encode()
    if len(key) > MAX_KEY_BYTES:
        raise TransferRefused(
            reason=f"cannot export {kind} {name[:40]!r}...: its name has {len(key)} bytes and "
            f"etcd stores at most {MAX_KEY_BYTES}. Delete the {kind} and save a new snapshot"
        )
    return key
