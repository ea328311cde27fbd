"""An immutable snapshot of users and roles, and the permission checks against it.

Every change creates a new snapshot. Threads can therefore share snapshots without a lock, and a
rollback only has to return to an earlier one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from dqlite_py.etcd.auth.refusals import AuthOldRevision, InvalidAuthToken, PermissionDenied, UserEmpty, UserNotFound
from dqlite_py.pb import auth_pb2

ROOT_NAME = "root"  # the user that must exist, and the role that may do everything
SQL_KEY_PREFIX = b"dqlite/sql/"  # a permission on this prefix + NAME applies to the SQL database NAME
FIRST_AUTH_REVISION = 1  # etcd behaviour

UNBOUNDED_RANGE_END = b"\x00"  # etcd behaviour: as range_end it means "to the end of the key space"

READ = auth_pb2.Permission.READ
WRITE = auth_pb2.Permission.WRITE
READWRITE = auth_pb2.Permission.READWRITE


class Caller(NamedTuple):
    """The authenticated user of a request.

    ``revision`` is etcd's auth revision, the version of users and roles, at the time of
    authentication. ``token_id`` identifies the bearer token that the request used, if any.
    """

    name: str
    revision: int
    token_id: str = ""


ANONYMOUS_CALLER = Caller("", 0)
# The program that embeds a member. It can read the member's files, so it has every permission.
EMBEDDING_PROGRAM_CALLER = Caller(ROOT_NAME, 1 << 62)  # its revision is never outdated


class RangePermission(NamedTuple):
    """Permission to read, write or both in a key range. ``kind`` is READ, WRITE or READWRITE."""

    key: bytes
    range_end: bytes
    kind: int


@dataclass(frozen=True, slots=True)
class User:
    """A user account: its password and its roles.

    ``password`` is a bcrypt hash. If it is empty, every login with a password fails.
    """

    password: bytes
    no_password: bool
    roles: tuple[str, ...]  # sorted


class BearerToken(NamedTuple):
    """The stored form of a bearer token. Times are Unix times, and an expiry of 0 means never."""

    user: str
    sha256: bytes
    description: str
    created_s: int
    expires_s: int


@dataclass(frozen=True, slots=True)
class AuthState:
    """All users and roles at one moment, and whether authentication is enabled.

    ``version`` identifies the content: equal versions mean equal states on every member, even after
    uncommitted changes were rolled back. ``revision`` is etcd's auth revision, a counter that every
    change increments, except for enabling authentication and issuing a bearer token.
    """

    version: bytes = b""
    revision: int = FIRST_AUTH_REVISION
    enabled: bool = False
    users: Mapping[str, User] = field(default_factory=dict)
    roles: Mapping[str, tuple[RangePermission, ...]] = field(default_factory=dict)
    bearer_tokens: Mapping[str, BearerToken] = field(default_factory=dict)  # by id
    # Cache of the keys that each user may read and write. Any thread may fill it.
    _key_sets: dict[str, tuple[KeyRangeSet, KeyRangeSet]] = field(default_factory=dict, compare=False)

    def require_read(self, caller: Caller | None, key: bytes, range_end: bytes) -> None:
        """Raise an AuthRefusal if authentication is on and the caller may not read the key range.

        The error is UserEmpty for an anonymous caller, AuthOldRevision if users or roles have
        changed since the caller was authenticated, and otherwise PermissionDenied.
        """
        if self.enabled:
            self._require(caller, key, range_end, 0)

    def require_write(self, caller: Caller | None, key: bytes, range_end: bytes) -> None:
        """Raise an AuthRefusal if authentication is on and the caller may not write the key range.

        As in etcd, the error is UserEmpty for an anonymous caller, AuthOldRevision if users or
        roles have changed since the caller was authenticated, and otherwise PermissionDenied.
        """
        if self.enabled:
            self._require(caller, key, range_end, 1)

    def require_root(self, caller: Caller | None) -> None:
        """Raise UserEmpty, UserNotFound or PermissionDenied unless the caller has the role root.

        The caller's auth revision is ignored (etcd behaviour), so an administrator can make several
        changes without logging in again.
        """
        if not self.enabled:
            return
        self.require_token_not_revoked(caller)
        user = self.users.get(_require_named(caller).name)
        if user is None:
            raise UserNotFound
        if ROOT_NAME not in user.roles:
            raise PermissionDenied

    def require_user(self, caller: Caller | None) -> None:
        """Raise UserEmpty or PermissionDenied unless the caller is an existing user."""
        self.require_token_not_revoked(caller)
        if self.enabled and _require_named(caller).name not in self.users:
            raise PermissionDenied

    def require_token_not_revoked(self, caller: Caller | None) -> None:
        """Raise InvalidAuthToken if the caller used a bearer token that has been revoked since.

        A revocation increases the revision. That tells it apart from a token which is missing only
        because this state is older than the token.
        """
        if caller is None or not caller.token_id or caller.token_id in self.bearer_tokens:
            return
        if self.enabled and caller.revision < self.revision:
            raise InvalidAuthToken

    def require_no_read_access_lost(self, earlier: AuthState, caller: Caller | None) -> None:
        """Raise an AuthRefusal if the caller can no longer read all that it could read before.

        ``earlier`` is an earlier state of the users and roles, with which this state is compared.
        """
        self.require_user(caller)
        if earlier.is_root_or_auth_disabled(caller):
            self.require_root(caller)
        elif caller is not None and (user := earlier.users.get(caller.name)) is not None:
            for role in user.roles:
                for key, range_end, kind in earlier.roles.get(role, ()):
                    if kind != WRITE:
                        self.require_read(caller, key, range_end)

    def readable_keys(self, caller: Caller | None) -> KeyRangeSet:
        """Return the keys that the caller may read. Raises an AuthRefusal for an unknown or outdated caller."""
        if not self.enabled:
            return ALL_KEYS
        name, revision, _ = _require_named(caller)
        if revision < self.revision:
            raise AuthOldRevision
        self.require_user(caller)
        return ALL_KEYS if self.has_role(caller, ROOT_NAME) else self._key_sets_of(name, self.users[name])[0]

    def is_root_or_auth_disabled(self, caller: Caller | None) -> bool:
        """Return whether the caller has every permission, as root or because auth is disabled."""
        return not self.enabled or self.has_role(caller, ROOT_NAME)

    def has_role(self, caller: Caller | None, role: str) -> bool:
        """Return whether the caller has the role."""
        user = None if caller is None else self.users.get(caller.name)
        return user is not None and role in user.roles

    def _require(self, caller: Caller | None, key: bytes, range_end: bytes, side: int) -> None:
        name, revision, _ = _require_named(caller)
        if revision < self.revision:
            raise AuthOldRevision
        user = self.users.get(name)
        if user is None:
            raise PermissionDenied
        if ROOT_NAME not in user.roles and not self._key_sets_of(name, user)[side].covers(key, range_end):
            raise PermissionDenied

    def _key_sets_of(self, name: str, user: User) -> tuple[KeyRangeSet, KeyRangeSet]:
        key_sets = self._key_sets.get(name)
        if key_sets is None:
            granted = [p for role in user.roles for p in self.roles.get(role, ())]
            key_sets = (_key_set_for(granted, READ), _key_set_for(granted, WRITE))
            self._key_sets[name] = key_sets
        return key_sets


def _require_named(caller: Caller | None) -> Caller:
    if caller is None or not caller.name:
        raise UserEmpty
    return caller


def _key_set_for(granted: Iterable[RangePermission], kind: int) -> KeyRangeSet:
    return KeyRangeSet((p.key, p.range_end) for p in granted if p.kind in (kind, READWRITE))


# --- sets of keys, as ranges in etcd's notation ---------------------------------------------------
class KeyRangeSet:
    """A union of key ranges. Adjacent and overlapping ranges are merged (etcd behaviour)."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, intervals: Iterable[tuple[bytes, bytes]]) -> None:
        """Build the set from ``(key, range_end)`` pairs in etcd's notation.

        An empty ``range_end`` means a single key, and a zero byte means that there is no upper
        limit.
        """
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []  # None: to the end of the key space
        for start, end in sorted(map(_bounds, intervals), key=lambda bounds: bounds[0]):
            if not self._starts or not _reaches(self._ends[-1], start):
                self._starts.append(start)
                self._ends.append(end)
            elif _is_later(end, self._ends[-1]):
                self._ends[-1] = end

    def covers(self, key: bytes, range_end: bytes) -> bool:
        """Return whether every key of the given key range is in this set.

        An empty range counts as covered if its start key is in the set. etcd has the same rule for
        empty ranges, but does not always follow it: if a user has several permissions, etcd can
        overlook the permission that contains the start key.
        """
        start, end = _bounds((key, range_end))
        at = bisect_right(self._starts, start) - 1
        if at < 0:
            return False
        last = self._ends[at]
        return last is None or (end is not None and end <= last and start < last)

    def intersect(self, key: bytes, range_end: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the start and end of each part of a key range that is in this set. None is an open end."""
        low, high = _bounds((key, range_end))
        for own_start, own_end in zip(self._starts, self._ends, strict=True):
            start, end = max(low, own_start), high if _is_later(own_end, high) else own_end
            if _is_later(end, start):
                yield start, end


def is_valid_range(key: bytes, range_end: bytes) -> bool:
    """Return whether a key range is valid in a permission, that is, whether it can contain any key."""
    return bool(key) and (not range_end or range_end == UNBOUNDED_RANGE_END or key < range_end)


def _bounds(interval: tuple[bytes, bytes]) -> tuple[bytes, bytes | None]:
    start, end = interval
    if not end:
        return start, start + b"\x00"
    return start, None if end == UNBOUNDED_RANGE_END else end


def _reaches(end: bytes | None, start: bytes) -> bool:
    return end is None or start <= end


def _is_later(end: bytes | None, than: bytes | None) -> bool:
    return than is not None and (end is None or end > than)


ALL_KEYS = KeyRangeSet([(b"", UNBOUNDED_RANGE_END)])
