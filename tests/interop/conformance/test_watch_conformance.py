"""The same watch scenarios on this server and each real etcd must give equal responses.

IDs and terms are not compared. The responses of each watcher on a stream are compared separately,
because etcd guarantees no order between watchers. A scenario reads each live event before its next
write, because a server that falls behind may send several revisions in one response.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, Stream
from harness.processes import Cluster
from harness.products import VERSIONS, EtcdVersion
from tests.kit.requirements import real_etcd, requires

pytestmark = pytest.mark.process

TIMEOUT_S = 60.0
END = b"~end"  # outside every watched range, because watchers are not ordered among each other


@pytest.fixture(params=VERSIONS)
def etcd_version(request: pytest.FixtureRequest, may_build: bool) -> EtcdVersion:
    requires(real_etcd(request.param, build=may_build))
    found: EtcdVersion = request.param
    return found


class WatchScenario:
    """One watch stream. ``expect`` reads responses into ``responses``, by watch ID."""

    def __init__(self, client: EtcdClient, stream: Stream, prefix: bytes) -> None:
        self.client = client
        self.prefix = prefix
        self.first_revision = client.revision() + 1
        self.responses: dict[int, list[Any]] = {}
        self._stream = stream

    def create(self, key: bytes, range_end: bytes = b"", *, start: int = 0, **fields: Any) -> None:
        """Create a watch. A ``start`` of 1 is the scenario's first revision."""
        request = rpc.WatchCreateRequest(
            key=self.prefix + key,
            range_end=self.prefix + range_end if range_end else b"",
            start_revision=start + self.first_revision - 1 if start > 0 else start,
            **fields,
        )
        self._stream.send(rpc.WatchRequest(create_request=request))

    def cancel(self, watch_id: int) -> None:
        request = rpc.WatchCancelRequest(watch_id=watch_id)
        self._stream.send(rpc.WatchRequest(cancel_request=request))

    def request_progress(self) -> None:
        self._stream.send(rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()))

    def put(self, key: bytes, value: bytes) -> None:
        self.client.put(self.prefix + key, value)

    def delete(self, key: bytes, range_end: bytes = b"") -> None:
        self.client.delete(self.prefix + key, self.prefix + range_end if range_end else b"")

    def expect(self, count: int) -> None:
        for _ in range(count):
            response = next(self._stream)
            self.responses.setdefault(response.watch_id, []).append(self._comparable(response))

    def _comparable(self, response: Any) -> Any:
        """Return the response with revisions relative to the scenario's first revision."""
        response.ClearField("watch_id")
        base = self.first_revision - 1
        revision = response.header.revision
        response.header.Clear()
        if revision:
            response.header.revision = revision - base
        if response.compact_revision:
            response.compact_revision -= base
        for event in response.events:
            for kv in (event.kv, event.prev_kv):
                for field in ("mod_revision", "create_revision"):
                    if getattr(kv, field):
                        setattr(kv, field, getattr(kv, field) - base)
        return str(response)


def live(watch: WatchScenario) -> None:
    watch.create(b"a", b"c", prev_kv=True)
    watch.expect(1)
    watch.put(b"a", b"1")
    watch.expect(1)
    watch.put(b"b", b"2")
    watch.expect(1)
    watch.put(b"c", b"outside")
    watch.put(b"a", b"3")
    watch.expect(1)
    watch.delete(b"a", b"c")
    watch.expect(1)


def history_and_ids(watch: WatchScenario) -> None:
    for value in (b"1", b"2", b"3"):
        watch.put(b"k", value)
    watch.delete(b"k")
    watch.create(b"k", start=2, watch_id=5)
    watch.expect(2)
    watch.create(b"k", start=1, prev_kv=True)
    watch.expect(2)
    watch.create(b"k", watch_id=5)
    watch.create(b"k", b"a")
    watch.expect(2)
    watch.cancel(5)
    watch.expect(1)
    watch.cancel(77)
    watch.create(b"k", watch_id=5)
    watch.expect(1)
    watch.put(b"k", b"5")
    watch.expect(2)


def filters(watch: WatchScenario) -> None:
    no_put, no_delete = rpc.WatchCreateRequest.NOPUT, rpc.WatchCreateRequest.NODELETE
    watch.create(b"k", filters=[no_put], prev_kv=True)
    watch.create(b"k", filters=[no_delete])
    watch.create(b"k", filters=[no_put, no_delete])
    watch.expect(3)
    watch.put(b"k", b"1")
    watch.expect(1)
    watch.delete(b"k")
    watch.expect(1)


def future_revision(watch: WatchScenario) -> None:
    watch.create(b"k", start=3)
    watch.expect(1)
    for value in (b"1", b"2", b"3"):
        watch.put(b"k", value)
    watch.expect(1)
    watch.put(b"k", b"4")
    watch.expect(1)


def compaction(watch: WatchScenario) -> None:
    for value in (b"1", b"2", b"3", b"4"):
        watch.put(b"k", value)
    watch.client.compact(watch.first_revision + 2)
    watch.create(b"k", start=2)
    watch.expect(2)
    watch.create(b"k", start=3)
    watch.expect(2)


def progress(watch: WatchScenario) -> None:
    watch.create(b"k")
    watch.expect(1)
    watch.put(b"k", b"1")
    watch.expect(1)
    watch.put(b"other", b"1")
    watch.request_progress()
    watch.expect(1)


def transactions(watch: WatchScenario) -> None:
    watch.create(b"a", b"z")
    watch.expect(1)
    operations = [
        rpc.RequestOp(request_put=rpc.PutRequest(key=watch.prefix + key, value=b"v")) for key in (b"c", b"a", b"b")
    ]
    watch.client.txn(rpc.TxnRequest(success=operations))
    watch.expect(1)
    watch.delete(b"a", b"z")
    watch.expect(1)


SCENARIOS: list[Callable[[WatchScenario], None]] = [
    live,
    history_and_ids,
    filters,
    future_revision,
    compaction,
    progress,
    transactions,
]


@pytest.mark.core
def test_watch_scenarios_match_etcd(pair: tuple[Cluster, Cluster]) -> None:
    ours, theirs = pair
    for number, conversation in enumerate(SCENARIOS):
        responses = []
        for cluster in (theirs, ours):
            member = cluster.members[number % len(cluster.members)]
            client = member.client
            prefix = b"%d/" % number
            with client.watch(timeout_s=TIMEOUT_S) as stream:
                watch = WatchScenario(client, stream, prefix)
                conversation(watch)
                watch.create(END)
                watch.expect(1)
                watch.put(END, b"")
                watch.expect(1)
                responses.append(watch.responses)
        assert responses[1] == responses[0], conversation.__name__
