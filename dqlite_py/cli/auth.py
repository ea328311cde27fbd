"""``dqlite-py auth``: access control for users that log in with a certificate or a bearer token."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Sequence

import click

from dqlite_py.admin.installer.arguments import INSTANCE_VARIABLE
from dqlite_py.admin.remote.endpoints import (
    CallRefused,
    ClientTlsOptions,
    connection_and_output_options,
    connection_options,
    parse_endpoints,
)
from dqlite_py.admin.remote.rpc import ServerCallFailed, ServerConnection, fetch_members
from dqlite_py.cli.output import print_table
from dqlite_py.cli.suggestions import SuggestingGroup
from dqlite_py.etcd.auth.state import READWRITE, ROOT_NAME, SQL_KEY_PREFIX
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.system.tls import der, pem
from dqlite_py.pb import admin_pb2, auth_pb2, sql_pb2
from dqlite_py.pb import rpc_pb2 as rpc


class AuthenticationDisabled(CallRefused):
    """A credential for ``user`` was refused, because it would have full access.

    ``administrator`` is the user of the administrator's certificate, or None if there is no certificate.
    """

    def __init__(self, user: str, administrator: str | None) -> None:
        program = "-".join(filter(None, ("dqlite-py", os.environ.get(INSTANCE_VARIABLE))))
        if administrator is None:
            enable = "`etcdctl user add root` and `etcdctl auth enable`"
        else:
            enable = f"`{program} auth grant {shlex.quote(administrator)} --root` and `{program} auth enable`"
        super().__init__(
            printable(
                f"authentication is disabled, so {user} could read and write all data. Nothing was changed. "
                f"First enable it with {enable}. "
                f"If {user} needs full access, run `{program} auth grant {shlex.quote(user)} --root` instead"
            )
        )


@click.group("auth", cls=SuggestingGroup)
def command() -> None:
    """Control the access of users that have a certificate or a bearer token.

    These commands need the role root. For passwords and for permissions on keys, use etcdctl.
    """


@command.command("status")
@connection_and_output_options
def status_command(endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Show whether authentication is enabled, and list the users."""
    with _connect(endpoints, tls) as server:
        is_enabled = _is_enabled(server)
        users = [{"user": name, "roles": _roles_of(server, name)} for name in _users(server)]
    if output == "json":
        click.echo(json.dumps({"enabled": is_enabled, "users": users}, indent=2))
    else:
        click.echo(f"Authentication: {'enabled' if is_enabled else 'disabled'}")
        print_table(users)


@command.command("grant")
@click.argument("name", metavar="USER")
@click.option(
    "--database",
    "databases",
    multiple=True,
    metavar="NAME",
    help="Let the user read and write this SQL database. Can be repeated.",
)
@click.option("--root", is_flag=True, help="Give the user the role root, which has every permission.")
@connection_options
def grant_command(name: str, databases: Sequence[str], root: bool, endpoints: str, tls: ClientTlsOptions) -> None:
    """Give a user access to SQL databases, or to everything.

    A user that does not exist is created without a password. --database needs authentication to be
    enabled.
    """
    databases = list(dict.fromkeys(filter(None, databases)))
    if root == bool(databases):
        raise click.UsageError("pass either --database NAME or --root")
    if not name:
        raise click.UsageError("USER must not be empty")
    with _connect(endpoints, tls) as server:
        if databases and not _is_enabled(server):
            raise AuthenticationDisabled(name, _certificate_user(server))
        for role in [_create_database_role(server, database) for database in databases] or [ROOT_NAME]:
            _grant_role(server, name, role)
            click.echo(printable(f"User {name} has the role {role}."))
        if databases:
            _warn_of_missing_databases(server, databases)


@command.command("enable")
@connection_options
def enable_command(endpoints: str, tls: ClientTlsOptions) -> None:
    """Enable authentication, and create the user root if needed.

    The user of your client certificate must have the role root. The servers must accept certificates
    as logins (--client-cert-auth), as installed services do.
    """
    with _connect(endpoints, tls) as server:
        name = _certificate_user(server)
        if name is None:
            raise CallRefused(
                "you would be locked out without a client certificate. To log in with a password, run "
                "`etcdctl user add root` and `etcdctl auth enable`; see docs/authentication.md"
            )
        if not _has_role_root(server, name):
            grant = f"dqlite-py auth grant {shlex.quote(name)} --root"
            raise CallRefused(printable(f"your certificate would be locked out. First run `{grant}`"))
        if _would_lock_out(server):
            raise CallRefused(
                "everyone would be locked out, because this server does not accept certificates as logins. "
                "First restart the servers with --client-cert-auth"
            )
        _grant_role(server, ROOT_NAME, ROOT_NAME)
        server.call(rpc.AuthEnableRequest())
    click.echo("Authentication is enabled.")


@command.command("remove")
@click.argument("name", metavar="USER")
@connection_options
def remove_command(name: str, endpoints: str, tls: ClientTlsOptions) -> None:
    """Delete a user, which revokes its access if authentication is enabled."""
    with _connect(endpoints, tls) as server:
        if name == _certificate_user(server):
            raise CallRefused(f"cannot remove {printable(name)}, because your own certificate would be locked out")
        is_enabled = _is_enabled(server)
        server.call(rpc.AuthUserDeleteRequest(name=name))
    click.echo(f"Removed user {printable(name)}.")
    if not is_enabled:
        click.echo(
            "Authentication is disabled, so every client keeps its access. See `dqlite-py auth enable`.", err=True
        )


def require_enforced_permissions(server: ServerConnection, user: str, administrator: str | None = None) -> None:
    """Check that a new credential of ``user`` would have no more access than the user's roles give.

    Raises AuthenticationDisabled unless authentication is enabled or the user has the role root. Raises
    ServerCallFailed if the server does not accept the connection as root's. ``administrator`` is the user
    that the advice names, by default that of the connection's certificate.
    """
    if not _has_role_root(server, user) and not _is_enabled(server):
        raise AuthenticationDisabled(user, administrator or _certificate_user(server))


def _is_enabled(server: ServerConnection) -> bool:
    return bool(server.call(rpc.AuthStatusRequest()).enabled)


def _has_role_root(server: ServerConnection, name: str) -> bool:
    return name in _users(server) and ROOT_NAME in _roles_of(server, name)


def _connect(endpoints: str, tls: ClientTlsOptions) -> ServerConnection:
    return ServerConnection(fetch_members(parse_endpoints(endpoints, tls))[0])


def _certificate_user(server: ServerConnection) -> str | None:
    """Return the common name of the client certificate that the connection uses, if any."""
    tls = server.target.tls
    if tls is None or not tls.cert:
        return None
    return der.read_certificate(pem.sort_leaf_first(pem.read_certificates(tls.cert))[0].der).name


def _would_lock_out(server: ServerConnection) -> bool:
    """Return whether the server reports that no administrator could log in. etcd does not."""
    try:
        return bool(server.call(admin_pb2.DescribeRequest()).auth_would_lock_out)
    except ServerCallFailed as error:
        if error.is_unimplemented:
            return False
        raise


def _users(server: ServerConnection) -> list[str]:
    return list(server.call(rpc.AuthUserListRequest()).users)


def _roles_of(server: ServerConnection, name: str) -> list[str]:
    return list(server.call(rpc.AuthUserGetRequest(name=name)).roles)


def _create_database_role(server: ServerConnection, database: str) -> str:
    """Return the role that may read and write a database, after creating it if needed."""
    role = SQL_KEY_PREFIX.decode() + database
    if role not in server.call(rpc.AuthRoleListRequest()).roles:
        server.call(rpc.AuthRoleAddRequest(name=role))
    permission = auth_pb2.Permission(permType=READWRITE, key=role.encode())
    server.call(rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission))
    return role


def _warn_of_missing_databases(server: ServerConnection, names: Sequence[str]) -> None:
    """A grant may precede its database, so neither a missing one nor a failed check is an error."""
    try:
        existing = {database.name for database in server.call(sql_pb2.ListDatabasesRequest()).databases}
    except ServerCallFailed as error:
        click.echo(printable(f"Cannot check that the databases exist: {error.cause}"), err=True)
        return
    for name in names:
        if name not in existing:
            click.echo(printable(f"The database {name} does not exist. Check its name, or create it."), err=True)


def _grant_role(server: ServerConnection, name: str, role: str) -> None:
    if name not in _users(server):
        server.call(rpc.AuthUserAddRequest(name=name, options=auth_pb2.UserAddOptions(no_password=True)))
    server.call(rpc.AuthUserGrantRoleRequest(user=name, role=role))
