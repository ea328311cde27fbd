"""The replicated tables of users, roles, permissions and tokens, and functions to change them.

A function that changes users or roles takes the current AuthState and a request, and returns the
new AuthState. It validates the whole request before it writes the tables. Passwords arrive already
hashed, because bcrypt is slow (etcd behaviour).

Only the SHA-256 hash of a token is stored, so a copy of the database files cannot be used to log
in.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from dqlite_py.etcd.auth import refusals
from dqlite_py.etcd.auth.state import ROOT_NAME, AuthState, BearerToken, RangePermission, User, is_valid_range
from dqlite_py.pb import bearer_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import SqlConnection

MAX_TOKENS_PER_USER = 10_000
MAX_BEARER_TOKENS = 10_000  # every member holds them in memory
STATE_VERSION_BYTES = 8

AuthRows = Mapping[str, Sequence[Sequence[Any]]]  # by table
# Deleting a user deletes its bearer tokens, so those come last.
_TABLE_NAMES = (
    "auth",
    *(f"auth_{one}" for one in ("users", "roles", "user_roles", "permissions", "tokens", "bearer_tokens")),
)

_STATEMENTS = (
    """CREATE TABLE IF NOT EXISTS auth(
        one INTEGER PRIMARY KEY CHECK(one = 1),
        version BLOB NOT NULL,
        revision INTEGER NOT NULL,
        enabled INTEGER NOT NULL)""",
    """CREATE TABLE IF NOT EXISTS auth_users(
        name TEXT PRIMARY KEY,
        password BLOB NOT NULL,
        no_password INTEGER NOT NULL) WITHOUT ROWID""",
    "CREATE TABLE IF NOT EXISTS auth_roles(name TEXT PRIMARY KEY) WITHOUT ROWID",
    """CREATE TABLE IF NOT EXISTS auth_user_roles(
        user TEXT NOT NULL,
        role TEXT NOT NULL,
        PRIMARY KEY(user, role)) WITHOUT ROWID""",
    # The id keeps the order in which permissions of one key were granted.
    """CREATE TABLE IF NOT EXISTS auth_permissions(
        id INTEGER PRIMARY KEY,
        role TEXT NOT NULL,
        key BLOB NOT NULL,
        range_end BLOB NOT NULL,
        kind INTEGER NOT NULL,
        UNIQUE(role, key, range_end))""",
    """CREATE TABLE IF NOT EXISTS auth_tokens(
        sha256 BLOB PRIMARY KEY,
        user TEXT NOT NULL) WITHOUT ROWID""",
    "CREATE INDEX IF NOT EXISTS auth_tokens_user ON auth_tokens(user)",
)
# These run when a bearer token is issued.
_BEARER_TOKEN_STATEMENTS = (
    """CREATE TABLE IF NOT EXISTS auth_bearer_tokens(
        id TEXT PRIMARY KEY,
        user TEXT NOT NULL,
        sha256 BLOB NOT NULL,
        description TEXT NOT NULL,
        created_s INTEGER NOT NULL,
        expires_s INTEGER NOT NULL) WITHOUT ROWID""",
    # Without this trigger, the tokens of a deleted user would be valid for a new user with the same name.
    """CREATE TRIGGER IF NOT EXISTS auth_user_deleted AFTER DELETE ON auth_users
        BEGIN DELETE FROM auth_bearer_tokens WHERE user = old.name; END""",
)


def create_tables(session: SqlConnection) -> None:
    """Create any missing auth tables, within the caller's transaction."""
    for statement in _STATEMENTS:
        _run(session, statement)


def tables_exist(session: SqlConnection) -> bool:
    """Return whether the auth tables exist. A database from an earlier version has none."""
    query = "SELECT 1 FROM sqlite_schema WHERE name='auth_tokens_user'"
    return bool(list(session.execute(query)))


def load_state(session: SqlConnection) -> AuthState:
    """Read the users and roles from the tables. A database that has none gives the initial state."""
    if not tables_exist(session):
        return AuthState()
    heads = list(session.execute("SELECT version, revision, enabled FROM auth"))
    if not heads:
        return AuthState()
    version, revision, enabled = heads[0]
    granted: dict[str, list[str]] = {}
    query = "SELECT user, role FROM auth_user_roles ORDER BY user, role"
    for user, role in session.execute(query):
        granted.setdefault(user, []).append(role)
    users = {
        name: User(password, bool(no_password), tuple(granted.get(name, ())))
        for name, password, no_password in session.execute(
            "SELECT name, password, no_password FROM auth_users ORDER BY name"
        )
    }
    permissions: dict[str, list[RangePermission]] = {}
    query = "SELECT role, key, range_end, kind FROM auth_permissions ORDER BY role, key, id"
    for role, *permission in session.execute(query):
        permissions.setdefault(role, []).append(RangePermission(*permission))
    roles = {
        name: tuple(permissions.get(name, ()))
        for (name,) in session.execute("SELECT name FROM auth_roles ORDER BY name")
    }
    return AuthState(version, revision, bool(enabled), users, roles, _load_bearer_tokens(session))


def _load_bearer_tokens(session: SqlConnection) -> dict[str, BearerToken]:
    if not list(session.execute("SELECT 1 FROM sqlite_schema WHERE name='auth_bearer_tokens'")):
        return {}
    query = "SELECT id, user, sha256, description, created_s, expires_s FROM auth_bearer_tokens"
    return {token_id: BearerToken(*fields) for token_id, *fields in session.execute(query)}


def read_rows(session: SqlConnection) -> AuthRows:
    """Return the whole content of the auth tables that exist."""
    present = {name for (name,) in session.execute("SELECT name FROM sqlite_schema WHERE type='table'")}
    return {name: list(session.execute(f"SELECT * FROM {name}")) for name in _TABLE_NAMES if name in present}  # noqa: S608


def replace_rows(session: SqlConnection, rows: AuthRows) -> None:
    """Replace the content of the auth tables by the result of ``read_rows``, within the caller's transaction."""
    for statement in (*_STATEMENTS, *_BEARER_TOKEN_STATEMENTS):
        _run(session, statement)
    for name in _TABLE_NAMES:
        _run(session, f"DELETE FROM {name}")  # noqa: S608
        for row in rows.get(name, ()):
            _run(session, f"INSERT INTO {name} VALUES({', '.join('?' * len(row))})", row)


def add_token(session: SqlConnection, sha256: bytes, user: str) -> None:
    """Store the hash of a user's login token.

    If the user already has ``MAX_TOKENS_PER_USER`` tokens, a random one of them is deleted.
    """
    query = "SELECT 1 FROM auth_tokens WHERE user=? LIMIT 1 OFFSET ?"
    if list(session.execute(query, (user, MAX_TOKENS_PER_USER - 1))):
        # The table records no ages. Hashes are random, so the next one is a random choice.
        evict = """DELETE FROM auth_tokens WHERE sha256 = coalesce(
            (SELECT min(sha256) FROM auth_tokens WHERE user=?1 AND sha256>?2),
            (SELECT min(sha256) FROM auth_tokens WHERE user=?1))"""
        _run(session, evict, (user, sha256))
    _run(session, "INSERT OR REPLACE INTO auth_tokens VALUES(?, ?)", (sha256, user))


def token_user(session: SqlConnection, sha256: bytes) -> str | None:
    """Return the user of the token with this hash, or None if the token is unknown."""
    if not tables_exist(session):
        return None
    query = "SELECT user FROM auth_tokens WHERE sha256=?"
    rows = list(session.execute(query, (sha256,)))
    return str(rows[0][0]) if rows else None


def token_hashes(session: SqlConnection) -> list[bytes]:
    """Return the hashes of all tokens."""
    if not tables_exist(session):
        return []
    return [row[0] for row in session.execute("SELECT sha256 FROM auth_tokens")]


def delete_tokens(session: SqlConnection, hashes: Iterable[bytes]) -> None:
    """Delete the tokens with these hashes."""
    for sha256 in hashes:
        _run(session, "DELETE FROM auth_tokens WHERE sha256=?", (sha256,))


def _delete_tokens_of(session: SqlConnection, user: str) -> None:
    """Delete all tokens of a user."""
    _run(session, "DELETE FROM auth_tokens WHERE user=?", (user,))


def _run(session: SqlConnection, statement: str, bindings: Sequence[Any] = ()) -> None:
    list(session.execute(statement, bindings))


# --- changes --------------------------------------------------------------------------------------
def apply_change(session: SqlConnection, state: AuthState, request: Any) -> AuthState:
    """Apply a request of the Auth service to the tables, and return the new state.

    Returns ``state`` itself if nothing had to change. Raises an AuthRefusal before anything is
    written.
    """
    after = _CHANGE_HANDLERS[type(request)](session, state, request)
    if after is state:
        return state
    digest = hashlib.sha256(state.version + type(request).__name__.encode())
    digest.update(request.SerializeToString(deterministic=True))
    after = replace(after, version=digest.digest()[:STATE_VERSION_BYTES])
    bindings = (after.version, after.revision, int(after.enabled))
    _run(session, "INSERT OR REPLACE INTO auth VALUES(1, ?, ?, ?)", bindings)
    return after


def _enable(_session: SqlConnection, state: AuthState, _request: rpc.AuthEnableRequest) -> AuthState:
    if state.enabled:
        return state
    root = state.users.get(ROOT_NAME)
    if root is None:
        raise refusals.RootUserNotExist
    if ROOT_NAME not in root.roles:
        raise refusals.RootRoleNotExist
    return replace(state, enabled=True)


def _disable(session: SqlConnection, state: AuthState, _request: rpc.AuthDisableRequest) -> AuthState:
    if not state.enabled:
        return state
    _run(session, "DELETE FROM auth_tokens")
    return replace(state, enabled=False, revision=state.revision + 1)


def _add_user(session: SqlConnection, state: AuthState, request: rpc.AuthUserAddRequest) -> AuthState:
    name = request.name
    if not name:
        raise refusals.UserEmpty
    if name in state.users:
        raise refusals.UserAlreadyExists
    no_password = request.options.no_password
    password = b"" if no_password else _password(request.hashedPassword)
    return _with_user(session, state, name, User(password, no_password, ()))


def _delete_user(session: SqlConnection, state: AuthState, request: rpc.AuthUserDeleteRequest) -> AuthState:
    name = request.name
    if state.enabled and name == ROOT_NAME:
        raise refusals.InvalidAuthManagement
    _user(state, name)
    _run(session, "DELETE FROM auth_users WHERE name=?", (name,))
    _run(session, "DELETE FROM auth_user_roles WHERE user=?", (name,))
    _delete_tokens_of(session, name)
    users = {other: user for other, user in state.users.items() if other != name}
    bearer_tokens = {token_id: token for token_id, token in state.bearer_tokens.items() if token.user != name}
    return _next_state(state, users=users, bearer_tokens=bearer_tokens)


def _change_password(session: SqlConnection, state: AuthState, request: rpc.AuthUserChangePasswordRequest) -> AuthState:
    name = request.name
    user = _user(state, name)
    password = b"" if user.no_password else _password(request.hashedPassword)
    _delete_tokens_of(session, name)
    return _with_user(session, state, name, replace(user, password=password))


def _grant_role(session: SqlConnection, state: AuthState, request: rpc.AuthUserGrantRoleRequest) -> AuthState:
    name, role = request.user, request.role
    user = _user(state, name)
    if role != ROOT_NAME and role not in state.roles:  # etcd behaviour: role root needs no record
        raise refusals.RoleNotFound
    if role in user.roles:
        return state
    roles = tuple(sorted((*user.roles, role)))
    return _with_user(session, state, name, replace(user, roles=roles))


def _revoke_role(session: SqlConnection, state: AuthState, request: rpc.AuthUserRevokeRoleRequest) -> AuthState:
    name, role = request.name, request.role
    if state.enabled and name == ROOT_NAME and role == ROOT_NAME:
        raise refusals.InvalidAuthManagement
    user = _user(state, name)
    if role not in user.roles:
        raise refusals.RoleNotGranted
    return _with_user(session, state, name, _without_role(user, role))


def _add_role(session: SqlConnection, state: AuthState, request: rpc.AuthRoleAddRequest) -> AuthState:
    name = request.name
    if not name:
        raise refusals.RoleEmpty
    if name in state.roles:
        raise refusals.RoleAlreadyExists
    _run(session, "INSERT INTO auth_roles VALUES(?)", (name,))
    return _with_role(state, name, ())


def _delete_role(session: SqlConnection, state: AuthState, request: rpc.AuthRoleDeleteRequest) -> AuthState:
    name = request.role
    if state.enabled and name == ROOT_NAME:
        raise refusals.InvalidAuthManagement
    _role(state, name)
    _run(session, "DELETE FROM auth_roles WHERE name=?", (name,))
    _run(session, "DELETE FROM auth_permissions WHERE role=?", (name,))
    _run(session, "DELETE FROM auth_user_roles WHERE role=?", (name,))
    roles = {other: granted for other, granted in state.roles.items() if other != name}
    users = {other: _without_role(user, name) for other, user in state.users.items()}
    return _next_state(state, users=users, roles=roles)


def _grant_permission(
    session: SqlConnection, state: AuthState, request: rpc.AuthRoleGrantPermissionRequest
) -> AuthState:
    if not request.HasField("perm"):
        raise refusals.PermissionNotGiven
    perm = request.perm
    if not is_valid_range(perm.key, perm.range_end):
        raise refusals.InvalidAuthManagement
    granted = list(_role(state, request.name))
    permission = RangePermission(perm.key, perm.range_end, perm.permType)
    for at, known in enumerate(granted):
        if known[:2] == permission[:2]:
            granted[at] = permission
            break
    else:
        granted.append(permission)
        granted.sort(key=lambda one: one.key)  # stable, so equal keys stay in grant order
    statement = """INSERT INTO auth_permissions(role, key, range_end, kind) VALUES(?, ?, ?, ?)
        ON CONFLICT(role, key, range_end) DO UPDATE SET kind=excluded.kind"""
    _run(session, statement, (request.name, *permission))
    return _with_role(state, request.name, tuple(granted))


def _revoke_permission(
    session: SqlConnection, state: AuthState, request: rpc.AuthRoleRevokePermissionRequest
) -> AuthState:
    granted = _role(state, request.role)
    interval = (request.key, request.range_end)
    left = tuple(permission for permission in granted if permission[:2] != interval)
    if len(left) == len(granted):
        raise refusals.PermissionNotGranted
    statement = "DELETE FROM auth_permissions WHERE role=? AND key=? AND range_end=?"
    _run(session, statement, (request.role, *interval))
    return _with_role(state, request.role, left)


def _store_bearer_token(session: SqlConnection, state: AuthState, request: bearer_pb2.StoreTokenRequest) -> AuthState:
    info = request.info
    _user(state, info.user)
    if len(state.bearer_tokens) >= MAX_BEARER_TOKENS:
        raise refusals.TooManyBearerTokens
    token = BearerToken(info.user, request.sha256, info.description, info.created_s, info.expires_s)
    for statement in _BEARER_TOKEN_STATEMENTS:
        _run(session, statement)
    _run(session, "INSERT OR REPLACE INTO auth_bearer_tokens VALUES(?, ?, ?, ?, ?, ?)", (info.id, *token))
    # The revision stays, because no caller loses a permission and no JWT needs to be replaced.
    return replace(state, bearer_tokens={**state.bearer_tokens, info.id: token})


def _revoke_bearer_token(session: SqlConnection, state: AuthState, request: bearer_pb2.RevokeTokenRequest) -> AuthState:
    remaining = dict(state.bearer_tokens)
    if remaining.pop(request.id, None) is None:
        raise refusals.BearerTokenNotFound
    _run(session, "DELETE FROM auth_bearer_tokens WHERE id=?", (request.id,))
    return _next_state(state, bearer_tokens=remaining)


_CHANGE_HANDLERS: dict[type, Callable[[SqlConnection, AuthState, Any], AuthState]] = {
    rpc.AuthEnableRequest: _enable,
    rpc.AuthDisableRequest: _disable,
    rpc.AuthUserAddRequest: _add_user,
    rpc.AuthUserDeleteRequest: _delete_user,
    rpc.AuthUserChangePasswordRequest: _change_password,
    rpc.AuthUserGrantRoleRequest: _grant_role,
    rpc.AuthUserRevokeRoleRequest: _revoke_role,
    rpc.AuthRoleAddRequest: _add_role,
    rpc.AuthRoleDeleteRequest: _delete_role,
    rpc.AuthRoleGrantPermissionRequest: _grant_permission,
    rpc.AuthRoleRevokePermissionRequest: _revoke_permission,
    bearer_pb2.StoreTokenRequest: _store_bearer_token,
    bearer_pb2.RevokeTokenRequest: _revoke_bearer_token,
}


def _user(state: AuthState, name: str) -> User:
    user = state.users.get(name)
    if user is None:
        raise refusals.UserNotFound
    return user


def _role(state: AuthState, name: str) -> tuple[RangePermission, ...]:
    granted = state.roles.get(name)
    if granted is None:
        raise refusals.RoleNotFound
    return granted


def _password(encoded: str) -> bytes:
    try:
        return base64.b64decode(encoded, validate=True)
    except (binascii.Error, ValueError):
        raise refusals.NoPasswordUser from None  # etcd behaviour


def _without_role(user: User, role: str) -> User:
    return replace(user, roles=tuple(other for other in user.roles if other != role))


def _with_user(session: SqlConnection, state: AuthState, name: str, user: User) -> AuthState:
    bindings = (name, user.password, int(user.no_password))
    _run(session, "INSERT OR REPLACE INTO auth_users VALUES(?, ?, ?)", bindings)
    _run(session, "DELETE FROM auth_user_roles WHERE user=?", (name,))
    for role in user.roles:
        _run(session, "INSERT INTO auth_user_roles VALUES(?, ?)", (name, role))
    return _next_state(state, users={**state.users, name: user})


def _with_role(state: AuthState, name: str, granted: tuple[RangePermission, ...]) -> AuthState:
    return _next_state(state, roles={**state.roles, name: granted})


def _next_state(state: AuthState, **changed: Any) -> AuthState:
    # The cached key sets belong to the old state.
    return replace(state, revision=state.revision + 1, _key_sets={}, **changed)
