"""Why a request about, or by, a user is refused.

Part of the tree in ``errors``; a module of its own because only authentication raises them.
"""

from __future__ import annotations

from dqlite_py.errors import RequestRefused


class AuthRefusal(RequestRefused):
    """The request had no effect because of who asked, or of what it asked about users."""


class RootUserNotExist(AuthRefusal):
    """Authentication can not be enabled without a user root."""


class RootRoleNotExist(AuthRefusal):
    """Authentication can not be enabled unless user root has the role root."""


class UserAlreadyExists(AuthRefusal):
    """The user's name is taken."""


class UserEmpty(AuthRefusal):
    """A user is needed: none is named, or the call says nothing of who makes it."""


class UserNotFound(AuthRefusal):
    """No such user."""


class RoleAlreadyExists(AuthRefusal):
    """The role's name is taken."""


class RoleNotFound(AuthRefusal):
    """No such role."""


class RoleEmpty(AuthRefusal):
    """A role is needed and none is named."""


class WrongPassword(AuthRefusal):
    """No such user, or the password is not that user's."""


class NoPasswordUser(AuthRefusal):
    """A password was given for a user that has none."""


class PasswordTooLong(AuthRefusal):
    """bcrypt looks at 72 bytes only, so that a longer password would be cut in silence."""


class PermissionNotGiven(AuthRefusal):
    """A permission is needed and none is given."""


class PermissionDenied(AuthRefusal):
    """The user may not do this."""

    MAY_BE_STALE = True


class RoleNotGranted(AuthRefusal):
    """The user does not have the role that should be taken away."""


class PermissionNotGranted(AuthRefusal):
    """The role does not have the permission that should be taken away."""


class AuthNotEnabled(AuthRefusal):
    """Nobody can log in while authentication is off."""


class InvalidAuthToken(AuthRefusal):
    """The token is unknown, has expired, or was not signed by the right key."""


class InvalidAuthManagement(AuthRefusal):
    """The change would lock everybody out, or the range of keys holds none."""


class AuthOldRevision(AuthRefusal):
    """Users or roles have changed since the caller was looked at."""


class VerifyOnlyKey(AuthRefusal):
    """This member has only a public key, so it can not sign a token."""
