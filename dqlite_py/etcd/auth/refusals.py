"""Errors of authentication, authorization and user management.

They are part of the exception tree in ``dqlite_py.errors``, but only auth code raises them.
"""

from __future__ import annotations

from dqlite_py.errors import RequestRefused


class AuthRefusal(RequestRefused):
    """Base class of auth errors: the request was rejected and had no effect."""


class RootUserNotExist(AuthRefusal):
    """Authentication cannot be enabled, because the user root does not exist."""


class RootRoleNotExist(AuthRefusal):
    """Authentication cannot be enabled, because the user root lacks the role root."""


class UserAlreadyExists(AuthRefusal):
    """A user with this name already exists."""


class UserEmpty(AuthRefusal):
    """The request has an empty user name, or carries no credentials."""


class UserNotFound(AuthRefusal):
    """The user does not exist."""


class RoleAlreadyExists(AuthRefusal):
    """A role with this name already exists."""


class RoleNotFound(AuthRefusal):
    """The role does not exist."""


class RoleEmpty(AuthRefusal):
    """The request has an empty role name."""


class WrongPassword(AuthRefusal):
    """The password is wrong, or the user does not exist."""


class NoPasswordUser(AuthRefusal):
    """A password was given for a user that was created without one."""


class PasswordTooLong(AuthRefusal):
    """The password is longer than 72 bytes, which bcrypt would silently truncate."""


class PermissionNotGiven(AuthRefusal):
    """A request to grant a permission does not contain one."""


class PermissionDenied(AuthRefusal):
    """The user lacks the permission for this request."""

    MAY_BE_STALE = True


class CredentialRequired(PermissionDenied):
    """Authentication is disabled, and a client on another machine has no verified certificate."""


class RoleNotGranted(AuthRefusal):
    """The role cannot be revoked, because the user does not have it."""


class PermissionNotGranted(AuthRefusal):
    """The permission cannot be revoked, because the role does not have it."""


class AuthNotEnabled(AuthRefusal):
    """A client tried to log in while authentication is disabled."""


class InvalidAuthToken(AuthRefusal):
    """The token is unknown, has expired, or has an invalid signature."""


class InvalidAuthManagement(AuthRefusal):
    """The change would lock out the root user, or the permission's key range is empty."""


class AuthOldRevision(AuthRefusal):
    """Users or roles have changed since the caller was authenticated."""


class VerifyOnlyKey(AuthRefusal):
    """This member cannot issue a JWT, because it has only the public key that verifies tokens."""


class BearerTokenNotFound(AuthRefusal):
    """No bearer token has this id."""


class TooManyBearerTokens(AuthRefusal):
    """The cluster already has the maximum number of bearer tokens."""


class TokenDescriptionTooLong(AuthRefusal):
    """The description of a bearer token is too long."""
