"""Member ids and cluster ids. The same flags give the same member ids as in etcd.

Source: etcd behaviour (observed ids of etcd 3.5.1).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import sha1

ID_BYTES = 8


def derive_member_id(peer_urls: Iterable[str], salt: str) -> int:
    """Derive a non-zero 64-bit member id from peer URLs, as etcd does.

    For a founding member, ``salt`` is the initial cluster token. For a member added later, it is
    the Unix time in decimal seconds, so that a reused address gets a new id.
    """
    seed = "".join(sorted(peer_urls)).encode() + salt.encode()
    # 0 means "no member" in the protocol; no known input gives it.
    return int.from_bytes(sha1(seed, usedforsecurity=False).digest()[:ID_BYTES], "big") or 1


def derive_added_member_id(peer_urls: Iterable[str], wall_s: float, taken: Iterable[int]) -> int:
    """Return an id, not in ``taken``, for a member that is added at Unix time ``wall_s``.

    ``taken`` must include removed members. On a collision, the next second is tried.
    """
    urls, used, second = tuple(peer_urls), frozenset(taken), int(wall_s)
    while (candidate := derive_member_id(urls, str(second))) in used:
        second += 1
    return candidate


def new_cluster_id(random_bytes: Callable[[int], bytes]) -> int:
    """Return a random, non-zero 64-bit cluster id.

    etcd derives the id from the member ids instead, so its clusters share an id if they were
    created with the same flags.
    """
    return int.from_bytes(random_bytes(ID_BYTES), "big") or 1
