"""Everything there is to know about users at one moment, and what they may do then.

A state never changes: a change makes another one. So the leader's writer, its rollbacks and the
readers of the committed state share states between threads without a lock.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import field
from typing import NamedTuple

from dqlite_py.auth.refusals import (
    AuthOldRevision,
    PermissionDenied,
    UserEmpty,
    UserNotFound,
)
from dqlite_py.pb import auth_pb2
from dqlite_py.records import dataclass

ROOT = "root"  # the user that must exist, and the role that may do everything
FIRST_REVISION = 1  # etcd behaviour

NO_END = b"\x00"  # etcd behaviour: as range_end it means "to the end of the key space"

READ = auth_pb2.Permission.READ
WRITE = auth_pb2.Permission.WRITE
READWRITE = auth_pb2.Permission.READWRITE


class Caller(NamedTuple):
    """Who makes a call, and the revision of users and roles at which that was established."""

    name: str
    revision: int


ANONYMOUS = Caller("", 0)
# The program that a member runs in. It has the member's files, so nothing could be kept from it.
OWNER = Caller(ROOT, 1 << 62)  # whatever has become of users since


class Permission(NamedTuple):
    """Leave to read, write or both, in an interval of keys; ``kind`` is READ, WRITE, READWRITE."""

    key: bytes
    range_end: bytes
    kind: int


@dataclass(frozen=True, slots=True)
class User:
    """One user; ``password`` is what bcrypt made of it, empty if nothing matches."""

    password: bytes
    no_password: bool
    roles: tuple[str, ...]  # ordered


@dataclass(frozen=True, slots=True)
class AuthState:
    """Users, roles, whether anybody is asked for them, and how often they have changed.

    ``version`` names this very state: equal versions are equal states on every member, whatever
    became of speculation. ``revision`` is etcd's, which enabling does not raise.
    """

    version: bytes = b""
    revision: int = FIRST_REVISION
    enabled: bool = False
    users: Mapping[str, User] = field(default_factory=dict)
    roles: Mapping[str, tuple[Permission, ...]] = field(default_factory=dict)
    # What each user may read and write, worked out when first asked for; any thread may do it.
    _key_sets: dict[str, tuple[KeySet, KeySet]] = field(default_factory=dict, compare=False)

    def require_read(self, caller: Caller | None, key: bytes, range_end: bytes) -> None:
        """Raise unless the caller may read the interval; see ``require_write``."""
        if self.enabled:
            self._require(caller, key, range_end, 0)

    def require_write(self, caller: Caller | None, key: bytes, range_end: bytes) -> None:
        """Raise unless the caller may write the interval, or authentication is off.

        Raises UserEmpty, AuthOldRevision (users or roles changed since the caller was looked at)
        or PermissionDenied. Source: etcd behaviour.
        """
        if self.enabled:
            self._require(caller, key, range_end, 1)

    def require_root(self, caller: Caller | None) -> None:
        """Raise UserEmpty, UserNotFound or PermissionDenied unless the caller has the role root.

        The revision is not looked at (etcd behaviour): whoever changes users one after another
        need not log in again in between.
        """
        if not self.enabled:
            return
        user = self.users.get(_named(caller).name)
        if user is None:
            raise UserNotFound
        if ROOT not in user.roles:
            raise PermissionDenied

    def require_user(self, caller: Caller | None) -> None:
        """Raise UserEmpty or PermissionDenied unless the caller is a user at all."""
        if self.enabled and _named(caller).name not in self.users:
            raise PermissionDenied

    def require_reads_of(self, earlier: AuthState, caller: Caller | None) -> None:
        """Raise an AuthRefusal unless the caller can still read all that it could ``earlier``."""
        self.require_user(caller)
        if earlier.is_root(caller):
            self.require_root(caller)
        elif caller is not None and (user := earlier.users.get(caller.name)) is not None:
            for role in user.roles:
                for key, range_end, kind in earlier.roles.get(role, ()):
                    if kind != WRITE:
                        self.require_read(caller, key, range_end)

    def is_root(self, caller: Caller | None) -> bool:
        """Tell whether no permission would be refused to the caller."""
        if not self.enabled:
            return True
        user = None if caller is None else self.users.get(caller.name)
        return user is not None and ROOT in user.roles

    def has_role(self, caller: Caller | None, role: str) -> bool:
        """Tell whether the caller has the role."""
        user = None if caller is None else self.users.get(caller.name)
        return user is not None and role in user.roles

    def _require(self, caller: Caller | None, key: bytes, range_end: bytes, side: int) -> None:
        name, revision = _named(caller)
        if revision < self.revision:
            raise AuthOldRevision
        user = self.users.get(name)
        if user is None:
            raise PermissionDenied
        if ROOT not in user.roles and not self._sets(name, user)[side].covers(key, range_end):
            raise PermissionDenied

    def _sets(self, name: str, user: User) -> tuple[KeySet, KeySet]:
        found = self._key_sets.get(name)
        if found is None:
            granted = [p for role in user.roles for p in self.roles.get(role, ())]
            found = (_united(granted, READ), _united(granted, WRITE))
            self._key_sets[name] = found
        return found


def _named(caller: Caller | None) -> Caller:
    if caller is None or not caller.name:
        raise UserEmpty
    return caller


def _united(granted: Iterable[Permission], kind: int) -> KeySet:
    return KeySet((p.key, p.range_end) for p in granted if p.kind in (kind, READWRITE))


# --- sets of keys, as intervals in etcd's notation ------------------------------------------------
class KeySet:
    """A union of intervals; those that touch have become one (etcd behaviour)."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, intervals: Iterable[tuple[bytes, bytes]]) -> None:
        """Unite ``(key, range_end)`` pairs: no end is the single key, one zero byte is no bound."""
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []  # None: to the end of the key space
        for start, end in sorted(map(_bounds, intervals), key=lambda bounds: bounds[0]):
            if not self._starts or not _reaches(self._ends[-1], start):
                self._starts.append(start)
                self._ends.append(end)
            elif _is_later(end, self._ends[-1]):
                self._ends[-1] = end

    def covers(self, key: bytes, range_end: bytes) -> bool:
        """Tell whether every key of the interval is in the set.

        An interval without keys is covered where its start is (etcd behaviour, but for chance: its
        search among several permissions may miss that one).
        """
        start, end = _bounds((key, range_end))
        at = bisect_right(self._starts, start) - 1
        if at < 0:
            return False
        last = self._ends[at]
        return last is None or (end is not None and end <= last and start < last)


def is_valid_range(key: bytes, range_end: bytes) -> bool:
    """Tell whether a permission may be granted for the interval: it must be able to hold a key."""
    return bool(key) and (not range_end or range_end == NO_END or key < range_end)


def _bounds(interval: tuple[bytes, bytes]) -> tuple[bytes, bytes | None]:
    start, end = interval
    if not end:
        return start, start + b"\x00"
    return start, None if end == NO_END else end


def _reaches(end: bytes | None, start: bytes) -> bool:
    return end is None or start <= end


def _is_later(end: bytes | None, than: bytes | None) -> bool:
    return than is not None and (end is None or end > than)
