"""A seeded random keyspace, with each field drawn from its whole value range."""

from __future__ import annotations

from base64 import b64encode
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

from dqlite_py.admin.transfer import keyspace
from dqlite_py.admin.transfer.bolt import MAX_KEY_BYTES
from dqlite_py.admin.transfer.keyspace import KeyChange
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.auth.state import AuthState
from dqlite_py.etcd.kv import leases, store
from dqlite_py.pb import auth_pb2, kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc

LEASE_IDS = (-(2**63), -(2**32), -1, 1, 255, 256, 2**32, 2**63 - 1)
TTLS_S = (600, 2**31, 9_000_000_000)  # the last is etcd's maximum
# Three values of 1,180 bytes fill a leaf page, and 123 leaves fill a branch page.
VALUE_BYTES = (0, 1, 127, 128, 1180, 2100, 4040, 4096, 70_000)
REVISIONS = (0, 1, 2, 123, 124, 125, 247, 370, 600)


class RandomKeyspace:
    """A history of changes, leases, users and roles, and the state that results from it."""

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        lease_ids = {*random.sample(LEASE_IDS, 4), *(random.getrandbits(63) for _ in range(3))}
        self.leases = {lease: random.choice(TTLS_S) for lease in sorted(lease_ids)}
        self.live: dict[bytes, kv_pb2.KeyValue] = {}
        self.changes: list[KeyChange] = []
        self.revision = random.choice((1, 1, 2**31 - 50, 2**32 - 50, keyspace.REVISION_LIMIT - 999))
        first = self.revision
        self._value_bytes = random.choice((VALUE_BYTES, (2100,), (1180,), (0, 1)))
        self._keys = [random.randbytes(random.choice((1, 2, 30, 300))) for _ in range(150)]
        self._keys += [b"\0", b"\xff" * 9, random.randbytes(40_000)]
        self._max_batch = random.choice((1, 1, 4))
        for _ in range(random.choice(REVISIONS)):
            self._commit()
        self.compact_revision = random.choice((0, 0, self.revision, random.randint(first, self.revision)))
        self.revision += random.choice((0, 0, 0, 3))  # kine's bookkeeping uses up revisions
        self.roles = {self._name() for _ in range(random.choice((0, 1, 3, 5, 9)))}
        self.users = {self._name() for _ in range(random.choice((0, 1, 3, 5, 9)))}

    def _commit(self) -> None:
        random = self.random
        self.revision += 1
        for sub, key in enumerate(random.sample(self._keys, random.randint(1, self._max_batch))):
            before = self.live.pop(key, None)
            if before is not None and random.random() < 0.2:
                change_id = store.row_id(self.revision, sub, store.TOMBSTONE_BIT)
                self.changes.append(KeyChange(change_id, key, 0, 0, 0, None))
                continue
            self.live[key] = pair = kv_pb2.KeyValue(
                key=key,
                value=random.randbytes(random.choice(self._value_bytes)),
                create_revision=before.create_revision if before else self.revision,
                mod_revision=self.revision,
                version=before.version + 1 if before else 1,
                lease=random.choice((0, random.choice(list(self.leases)))),
            )
            fields = pair.create_revision, pair.version, pair.lease, pair.value
            self.changes.append(KeyChange(store.row_id(self.revision, sub, 0), key, *fields))

    def _name(self) -> str:
        prefix = "".join(self.random.choices("aZ\0 \u00e9\uffff\U0001f600", k=3))
        size_bytes = self.random.choice((0, 0, 1500, 3000, MAX_KEY_BYTES))
        return prefix + "x" * (size_bytes - len(prefix.encode()))

    def _auth_requests(self) -> list[Any]:
        random, requests = self.random, []
        for role in sorted(self.roles):
            requests.append(rpc.AuthRoleAddRequest(name=role))
            for key in random.sample(self._keys, 3):
                range_end = random.choice((b"", b"\0", key + b"\0"))
                kind = random.choice(auth_pb2.Permission.Type.values())
                permission = auth_pb2.Permission(key=key, range_end=range_end, permType=kind)
                requests.append(rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission))
        for user in sorted(self.users):
            password = b64encode(random.randbytes(60)).decode()
            request = rpc.AuthUserAddRequest(name=user, hashedPassword=password)
            request.options.no_password = random.random() < 0.3
            requests.append(request)
            roles = sorted(self.roles)[:2]
            requests += [rpc.AuthUserGrantRoleRequest(user=user, role=role) for role in roles]
        return requests

    def save(self, path: Path) -> AuthState:
        """Write the keyspace as a snapshot, and return its users and roles."""
        state = AuthState()
        with TemporaryDirectory(dir=path.parent) as directory:
            with keyspace.create_keyspace(directory) as session:
                with session:
                    for lease, ttl_s in self.leases.items():
                        leases.insert_lease(session, lease, ttl_s)
                    for request in self._auth_requests():
                        state = tables.apply_change(session, state, request)
                keyspace.append_changes(session, self.changes)
                keyspace.finish_import(session, self.revision, self.compact_revision)
            keyspace.save_snapshot(directory, str(path))
        return state
