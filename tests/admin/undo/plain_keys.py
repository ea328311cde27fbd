"""The keys that tests restore into real servers."""

from __future__ import annotations

KEYS = [b"a/%02d" % number for number in range(60)]


def endpoints(members):
    return "--endpoints=" + ",".join(member.address.client for member in members)


def values(client):
    return {one.key: one.value for one in client.prefix(b"a/").kvs}


def forget_history(client):
    client.compact(client.put(b"other", b"").header.revision)
