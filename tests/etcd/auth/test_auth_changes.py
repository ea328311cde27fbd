"""Changes of users and roles: their effects, their errors, and the auth revision."""

from __future__ import annotations

from typing import Any

import pytest

from dqlite_py.etcd.auth import refusals, tables
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.clients.users import READ, WRITE, add_user, grant, grant_role
from tests.kit.fakes.single_auth import SingleAuth


@pytest.fixture
def etcd() -> SingleAuth:
    return SingleAuth()


def test_the_revision_starts_at_one_and_every_change_but_enabling_adds_one(etcd: SingleAuth) -> None:
    assert etcd.book.state.revision == 1
    etcd.populate(enable=False)
    assert etcd.book.state.revision == 7
    etcd.change(rpc.AuthEnableRequest())
    assert etcd.book.state.revision == 7
    assert etcd.book.state.enabled
    etcd.change(rpc.AuthEnableRequest(), etcd.root)  # repeated: no effect
    etcd.change(rpc.AuthDisableRequest(), etcd.root)
    assert etcd.book.state.revision == 8
    etcd.change(rpc.AuthDisableRequest())
    assert etcd.book.state.revision == 8


def test_the_cached_state_equals_the_tables(etcd: SingleAuth) -> None:
    etcd.populate()
    etcd.change(grant("as", b"x", b"", READ), etcd.root)
    etcd.change(grant("as", b"x", b"y", WRITE), etcd.root)
    etcd.change(grant("as", b"x", b"", WRITE), etcd.root)  # replaces the first
    assert [one[:2] for one in etcd.book.state.roles["as"]] == [(b"a", b"b"), (b"x", b""), (b"x", b"y")]
    etcd.change(rpc.AuthUserRevokeRoleRequest(name="alice", role="as"), etcd.root)
    assert tables.load_state(etcd.replica.session) == etcd.book.state


def test_deleting_a_role_revokes_it_from_its_users(etcd: SingleAuth) -> None:
    etcd.populate()
    etcd.change(rpc.AuthRoleDeleteRequest(role="as"), etcd.root)
    assert etcd.book.state.users["alice"].roles == ()
    assert tables.load_state(etcd.replica.session) == etcd.book.state
    # The old role's users do not get a new role of the same name.
    etcd.change(rpc.AuthRoleAddRequest(name="as"), etcd.root)
    assert tables.load_state(etcd.replica.session).users["alice"].roles == ()


def test_granting_a_role_twice_changes_nothing(etcd: SingleAuth) -> None:
    etcd.populate()
    before = etcd.book.state
    etcd.change(grant_role("alice", "as"), etcd.root)
    assert etcd.book.state is before


REFUSED: list[tuple[Any, type[refusals.AuthRefusal]]] = [
    (add_user("", "x"), refusals.UserEmpty),
    (add_user("alice", "x"), refusals.UserAlreadyExists),
    (add_user("bob", "x" * 73), refusals.PasswordTooLong),
    (rpc.AuthUserDeleteRequest(name="root"), refusals.InvalidAuthManagement),
    (rpc.AuthUserDeleteRequest(name="nobody"), refusals.UserNotFound),
    (rpc.AuthUserChangePasswordRequest(name="nobody", password="x"), refusals.UserNotFound),
    (rpc.AuthUserChangePasswordRequest(name="alice", hashedPassword="no base64"), refusals.NoPasswordUser),
    (grant_role("nobody", "as"), refusals.UserNotFound),
    (grant_role("alice", "none"), refusals.RoleNotFound),
    (rpc.AuthUserRevokeRoleRequest(name="root", role="root"), refusals.InvalidAuthManagement),
    (rpc.AuthUserRevokeRoleRequest(name="alice", role="none"), refusals.RoleNotGranted),
    (rpc.AuthUserRevokeRoleRequest(name="nobody", role="as"), refusals.UserNotFound),
    (rpc.AuthRoleAddRequest(name=""), refusals.RoleEmpty),
    (rpc.AuthRoleAddRequest(name="as"), refusals.RoleAlreadyExists),
    (rpc.AuthRoleDeleteRequest(role="root"), refusals.InvalidAuthManagement),
    (rpc.AuthRoleDeleteRequest(role="none"), refusals.RoleNotFound),
    (rpc.AuthRoleGrantPermissionRequest(name="as"), refusals.PermissionNotGiven),
    (grant("none", b"k"), refusals.RoleNotFound),
    (grant("as", b""), refusals.InvalidAuthManagement),
    (grant("as", b"b", b"a"), refusals.InvalidAuthManagement),
    (
        rpc.AuthRoleRevokePermissionRequest(role="as", key=b"a"),  # its end is b
        refusals.PermissionNotGranted,
    ),
    (rpc.AuthRoleRevokePermissionRequest(role="none", key=b"a"), refusals.RoleNotFound),
]


@pytest.mark.parametrize(("request_", "refusal"), REFUSED)
def test_an_invalid_change_has_no_effect(etcd: SingleAuth, request_: Any, refusal: type[refusals.AuthRefusal]) -> None:
    etcd.populate()
    before = etcd.book.state
    with pytest.raises(refusal):
        etcd.change(request_, etcd.root)
    assert etcd.book.state is before
    assert tables.load_state(etcd.replica.session) == before


@pytest.mark.parametrize(("request_", "refusal"), REFUSED)
def test_only_root_sees_why_a_change_is_invalid(
    etcd: SingleAuth, request_: Any, refusal: type[refusals.AuthRefusal]
) -> None:
    etcd.populate()
    with pytest.raises(refusals.PermissionDenied):
        etcd.change(request_, etcd.alice)
    with pytest.raises(refusals.UserEmpty):
        etcd.change(request_, None)
    with pytest.raises(refusals.UserNotFound):
        etcd.change(request_, etcd.who("nobody"))


def test_enabling_needs_a_root_user_with_the_root_role(etcd: SingleAuth) -> None:
    with pytest.raises(refusals.RootUserNotExist):
        etcd.change(rpc.AuthEnableRequest())
    etcd.change(add_user("root", "x"))
    with pytest.raises(refusals.RootRoleNotExist):
        etcd.change(rpc.AuthEnableRequest())
    etcd.change(grant_role("root", "root"))  # without a role of that name
    etcd.change(rpc.AuthEnableRequest())
    assert etcd.book.state.enabled


def test_root_can_be_deleted_while_authentication_is_off(etcd: SingleAuth) -> None:
    etcd.populate(enable=False)
    etcd.change(rpc.AuthUserRevokeRoleRequest(name="root", role="root"))
    etcd.change(rpc.AuthUserDeleteRequest(name="root"))
    assert list(etcd.book.state.users) == ["alice"]


def test_passwords_are_hashed_and_a_user_may_have_none(etcd: SingleAuth) -> None:
    etcd.populate()
    etcd.change(add_user("machine", "ignored", options={"no_password": True}), etcd.root)
    users = etcd.book.state.users
    assert users["alice"].password.startswith(b"$2a$04$")
    assert users["machine"].password == b""
    assert users["machine"].no_password
    written = str(etcd.replica.written)
    assert "secret" not in written
    assert "wonder" not in written


def test_lists_are_sorted_and_the_root_role_covers_all_keys(etcd: SingleAuth) -> None:
    etcd.populate()
    etcd.change(rpc.AuthRoleAddRequest(name="root"), etcd.root)
    users = etcd.run(etcd.auth.user_list(rpc.AuthUserListRequest(), etcd.root))
    assert list(users.users) == ["alice", "root"]
    roles = etcd.run(etcd.auth.role_list(rpc.AuthRoleListRequest(), etcd.root))
    assert list(roles.roles) == ["as", "root"]
    role = etcd.run(etcd.auth.role_get(rpc.AuthRoleGetRequest(role="root"), etcd.root))
    assert [(one.key, one.range_end, one.permType) for one in role.perm] == [(b"", b"\0", 2)]


def test_users_may_read_their_own_account_and_roles(etcd: SingleAuth) -> None:
    etcd.populate()
    etcd.change(rpc.AuthRoleAddRequest(name="other"), etcd.root)
    own = rpc.AuthUserGetRequest(name="alice")
    assert list(etcd.run(etcd.auth.user_get(own, etcd.alice)).roles) == ["as"]
    role = rpc.AuthRoleGetRequest(role="as")
    assert len(etcd.run(etcd.auth.role_get(role, etcd.alice)).perm) == 1
    for work in (
        etcd.auth.user_get(rpc.AuthUserGetRequest(name="root"), etcd.alice),
        etcd.auth.role_get(rpc.AuthRoleGetRequest(role="other"), etcd.alice),
        etcd.auth.user_list(rpc.AuthUserListRequest(), etcd.alice),
        etcd.auth.role_list(rpc.AuthRoleListRequest(), etcd.alice),
    ):
        with pytest.raises(refusals.PermissionDenied):
            etcd.run(work)
