"""A bounded wait queue that serves groups of waiters, such as clients and users, round-robin."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from itertools import islice
from typing import Final

from dqlite_py.errors import TooManyRequests
from dqlite_py.lib.loop.shield import shielded

# More than one round, because a client that pauses between requests is not always a sibling.
PENALTY_ROUNDS: Final = 4
MAX_COMPARED_GROUPS: Final = 1024  # siblings, to find the largest; this bounds the cost of a refusal
MAX_PENALTIES: Final = 4096  # remembered for groups that have no waiter

GroupPath = tuple[Hashable, ...]


class _Group:
    """A group of waiters in the fair queue, such as those of one client address or one user.

    The groups form a tree. A group's children are its subgroups, and each leaf is a single waiter.
    """

    __slots__ = ("children", "rank", "size")

    def __init__(self, rank: int) -> None:
        self.children: dict[Hashable, _Group] = {}
        self.rank = rank  # the sibling with the lowest rank is served next
        self.size = 0


class FairQueue:
    """A semaphore that shares its slots fairly among groups of waiters.

    Use it only on the event loop.

    Groups are nested. Each waiter gives a path of group names from the widest to the narrowest,
    such as (client address, user). Groups with the same parent are served round-robin, regardless
    of how many waiters each has. When the queue is full, the newest waiter of the largest group is
    refused.
    """

    def __init__(self, slots: int, max_waiting: int) -> None:
        self._slots = self._free = slots
        self._max_waiting = max_waiting
        self._root = _Group(0)
        self._clock = 0  # advances with each slot that is handed out
        self._penalties: dict[GroupPath, int] = {}  # ranks, the oldest first

    @property
    def waiter_count(self) -> int:
        """The number of callers that wait for a slot."""
        return self._root.size

    @property
    def is_idle(self) -> bool:
        """Whether no slot is in use."""
        return self._free == self._slots

    async def acquire(self, path: GroupPath) -> None:
        """Wait for a slot as a member of the groups in ``path``. The caller must release the slot.

        Raises TooManyRequests if the queue overflows and this is the newest waiter of the largest
        group.
        """
        granted: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._insert((*path, granted))
        if self._root.size > self._max_waiting:
            self._resolve(self._largest(), is_granted=False)
        self._dispatch()
        try:
            if not await shielded(granted):
                raise TooManyRequests
        except asyncio.CancelledError:
            if not granted.done():
                self._remove((*path, granted))
            elif granted.result():
                self.release()
            raise

    def release(self) -> None:
        """Release the caller's slot, and give it to the next waiter if there is one."""
        self._free += 1
        self._dispatch()

    def penalize(self, path: GroupPath) -> None:
        """Lower the priority of the waiter groups in ``path``, such as a client address and a user.

        For the next few rounds, other groups are served first. The penalty is remembered even while
        a group has no waiters.
        """
        parent: _Group | None = self._root
        for depth, key in enumerate(path, 1):
            rank = self._clock + 1 + PENALTY_ROUNDS * (len(parent.children) if parent else 0)
            self._penalties.pop(path[:depth], None)
            self._penalties[path[:depth]] = rank
            parent = parent.children.get(key) if parent else None
            if parent is not None:
                parent.rank = rank
        while len(self._penalties) > MAX_PENALTIES:
            del self._penalties[next(iter(self._penalties))]

    def _dispatch(self) -> None:
        while self._free and self._root.size:
            self._free -= 1
            self._clock += 1
            group, path = self._root, []
            while group.children:
                key, group = min(group.children.items(), key=lambda item: item[1].rank)
                group.rank = self._clock + 1
                path.append(key)
            self._resolve(tuple(path), is_granted=True)

    def _largest(self) -> GroupPath:
        group, path = self._root, []
        while group.children:
            newest_first = islice(reversed(group.children.items()), MAX_COMPARED_GROUPS)
            key, group = max(newest_first, key=lambda item: (item[1].size, item[1].rank))
            path.append(key)
        return tuple(path)

    def _resolve(self, path: GroupPath, *, is_granted: bool) -> None:
        self._remove(path)
        waiter = path[-1]
        assert isinstance(waiter, asyncio.Future)
        waiter.set_result(is_granted)

    def _insert(self, path: GroupPath) -> None:
        group = self._root
        group.size += 1
        for depth, key in enumerate(path, 1):
            if key not in group.children:
                rank = max(self._clock, self._penalties.get(path[:depth], 0))
                group.children[key] = _Group(rank)
            group = group.children[key]
            group.size += 1

    def _remove(self, path: GroupPath) -> None:
        parent = self._root
        parent.size -= 1
        for key in path:
            group = parent.children[key]
            group.size -= 1
            if not group.size:
                del parent.children[key]
            parent = group
