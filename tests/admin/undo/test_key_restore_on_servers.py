"""Restores of keys into real servers: the sources, access control, old members, and a model under faults."""

from __future__ import annotations

import json
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import count
from threading import Event

import pyrage
import pytest
from grpc import StatusCode

from dqlite_py.admin import service_backups
from dqlite_py.admin.remote.rpc import ServerCallFailed, ServerConnection
from dqlite_py.backup.storage import s3_client
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb.restore_pb2 import RestoreKeysRequest
from harness.bucket import BUCKET, BucketServer, why_no_bucket
from harness.etcd_client import RpcFailed
from harness.mixed_versions import released_server, runs_as
from harness.ports import free_ports
from harness.processes import Cluster, eventually
from harness.products import Dqlite, Options
from harness.recovery import run_snapshot, snapshot
from tests.admin.undo.memory_cluster import run_printed, run_restore
from tests.admin.undo.plain_keys import KEYS, endpoints, forget_history, values
from tests.backup.archives import moment_between_writes, wait_recoverable
from tests.kit.clients.users import UserClient, enable_auth_with_users
from tests.kit.requirements import Requirement

pytestmark = pytest.mark.process

QUOTA_BYTES = 2 << 20


@pytest.mark.core
def test_a_prefix_returns_from_each_source(tmp_path, capsys):
    place, file = tmp_path / "backups", tmp_path / "saved.zip"
    flags = ("--snapshot-changes=200ms", f"--snapshot-dir={place}")
    with Cluster(Dqlite(), 1, options=Options(extra=flags)) as servers:
        (member,) = servers.start().members
        client, server = member.client, endpoints([member])
        wait_recoverable(member, place)
        first = client.put(b"a/1", b"first").header.revision
        client.put(b"a/1", b"saved")
        snapshot("save", file, server)
        client.put(b"a/1", b"then")
        until = moment_between_writes()
        for key in (b"a/1", b"a/2"):
            client.put(key, b"last")
        for key in (b"a/1", b"a/2"):  # no single history has the whole deletion
            client.delete(key)
            forget_history(client)
        snapshot("save", f"--dir={place}", server)
        wait_recoverable(member, place)
        for words, expected in (
            ([], {b"a/1": b"last", b"a/2": b"last"}),
            ([file], {b"a/1": b"saved"}),
            ([file, f"--revision={first}"], {b"a/1": b"first"}),
            ([f"--revision={first}"], {b"a/1": b"first"}),
            ([f"--until={until}"], {b"a/1": b"then"}),
            ([], {b"a/1": b"then"}),
        ):
            report = run_restore(capsys, server, f"--dir={place}", "--prefix=a/", *words)
            assert (report.code, values(client)) == (0, expected), report
            client.delete(b"a/", b"a0")


def test_a_refusal_offers_the_newest_intact_snapshot_from_before_the_deletion(tmp_path, capsys):
    with Cluster(Dqlite(), 1) as servers:
        client, words = servers.start().members[0].client, (endpoints(servers.members), f"--dir={tmp_path}")
        for name in ("older", "wanted", "damaged"):
            for key in KEYS[:2]:
                client.put(key, name.encode())
            snapshot("save", f"--name={name}", *words)
        with next(tmp_path.glob("damaged*.zip")).open("r+b") as damaged:
            damaged.truncate(100)
        deletion = client.delete(b"a/", b"a0").header.revision
        client.put(KEYS[0], b"recreated")
        snapshot("save", tmp_path / "history", words[0])
        assert f"--since {deletion} " in run_restore(capsys, "history", "--prefix=a/", *words).commands[0]
        (tmp_path / "history").unlink()
        forget_history(client)
        snapshot("save", "--name=later", *words)
        report = run_restore(capsys, "--prefix=a/", *words)
        assert (report.code, report.listed("refused")) == (1, [KEYS[1].decode()])
        run_printed(capsys, *report.commands)
        assert values(client) == {KEYS[0]: b"recreated", KEYS[1]: b"wanted"}, report
        assert "damaged-" in report.errors


def test_a_revision_is_found_in_the_history_of_a_snapshot_in_the_directory(tmp_path, capsys):
    with Cluster(Dqlite(), 1) as servers:
        client, words = servers.start().members[0].client, (endpoints(servers.members), f"--dir={tmp_path}")
        revision = client.put(b"a/1", b"first").header.revision
        client.delete(b"a/1")
        client.put(b"a/2", b"second")
        client.delete(b"a/2")
        snapshot("save", *words)
        forget_history(client)
        report = run_restore(capsys, "--prefix=a/", f"--revision={revision}", *words)
        assert values(client) == {b"a/1": b"first"}, report


def test_the_newer_of_the_working_directory_and_the_backups_of_the_service_is_used(tmp_path, capsys, monkeypatch):
    service = service_backups.ServiceBackups("dqlite-py.service", (str(tmp_path / "backups"),), {})
    monkeypatch.setattr(service_backups, "service_backups", lambda: service)
    with Cluster(Dqlite(), 1) as servers:
        client, server = servers.start().members[0].client, endpoints(servers.members)
        monkeypatch.chdir(tmp_path)
        for name, place in (("a", tmp_path), ("b", service.locations[0]), ("c", tmp_path)):
            revision = client.put(b"a/1", name.encode()).header.revision
            snapshot("save", f"--name={name}", f"--dir={place}", server)
            for words in ([], [f"--revision={revision}"]):
                client.delete(b"a/1")
                forget_history(client)
                report = run_restore(capsys, "--prefix=a/", server, *words)
                if not words:
                    run_printed(capsys, *report.commands)
                assert values(client) == {b"a/1": name.encode()}, report


@pytest.mark.long
@pytest.mark.requires(Requirement("s3-server", why_no_bucket))
def test_keys_return_from_an_encrypted_snapshot_in_a_bucket(tmp_path, monkeypatch, capsys):
    identity = pyrage.x25519.Identity.generate()
    (tmp_path / "identity").write_text(str(identity))
    with BucketServer(tmp_path, free_ports()) as bucket, Cluster(Dqlite(), 1) as servers:
        for name, value in bucket.environment().items():
            monkeypatch.setenv(name, value)
        client, words = servers.start().members[0].client, (endpoints(servers.members), f"--dir=s3://{BUCKET}/edge")
        client.put(b"a/1", b"saved")
        snapshot("save", f"--recipient={identity.to_public()}", *words)
        client.delete(b"a/1")
        forget_history(client)
        assert "--identity" in run_snapshot("restore", "--prefix=a/", *words).stderr.splitlines()[-1]
        refusal = run_restore(capsys, "--prefix=a/", f"--identity={tmp_path / 'identity'}", *words)
        run_printed(capsys, *refusal.commands)
        s3_client.close_idle_connections()
        assert values(client) == {b"a/1": b"saved"}


def test_only_root_may_restore_and_the_audit_log_has_no_value(capsys):
    with Cluster(Dqlite(), 1, options=Options(extra=("--log-format=json",))) as servers:
        (member,) = servers.start().members
        member.client.put(b"a/1", b"swordfish")
        member.client.delete(b"a/1")
        with UserClient(member.address.client) as users:
            enable_auth_with_users(users)
        restore = partial(run_restore, capsys, endpoints([member]), "--prefix=a/")
        assert "--user" in restore().errors
        assert "permission denied" in restore("--user=alice:wonder", "--dry-run").errors
        assert restore("--user=root:secret").listed("restored") == ["a/1"]
        member.terminate()
        log = member.log().decode()
    (record,) = (json.loads(line) for line in log.splitlines() if "keys.restore" in line)
    assert (record["user"], record["selection"], record["keys"]) == ("root", "prefix 'a/'", 1)
    assert "swordfish" not in log


def test_a_member_of_the_previous_release_leads_and_replicates_a_restore(capsys):
    with Cluster(Dqlite(), 3) as servers:
        old, new, _ = servers.members
        runs_as(servers, old, released_server())
        servers.start()
        for key in KEYS[:3]:
            old.client.put(key, b"old")
        for leader in (old, new):
            servers.move_leader_to(leader)
            revision = old.client.delete(b"a/", b"a0").header.revision
            assert run_restore(capsys, endpoints([new]), "--prefix=a/").code == 0
            assert [one.kv.key for one in events_after(old.client, revision)] == KEYS[:3]


# --- the model ------------------------------------------------------------------------------------
def events_after(client, revision):
    """Return all events up to now, and check that each has the next revision."""
    events, last = [], client.revision()
    with client.watch() as stream:
        stream.watch_key(b"\0", b"\0", start_revision=revision + 1)
        while len(events) < last - revision:
            events += next(stream).events
    assert [one.kv.mod_revision for one in events] == list(range(revision + 1, revision + 1 + len(events)))
    return events


class Faults:
    """Injects one fault into each commit, in a random order, until each has occurred."""

    def __init__(self, servers, rng):
        self.servers, self.rng, self.call = servers, rng, ServerConnection.call
        self.pending = [self.kill_leader, self.fill_quota, self.interrupt, self.lose_response, self.race]
        rng.shuffle(self.pending)

    def intercept(self, server, request, timeout_s):
        send = partial(self.call, server, request, timeout_s)
        is_due = self.pending and isinstance(request, RestoreKeysRequest)
        return self.pending.pop()(send, request) if is_due else send()

    def kill_leader(self, send, _request):
        leader = self.servers.wait_leader()
        with ThreadPoolExecutor(1) as pool:
            response = pool.submit(send)
            Event().wait(self.rng.uniform(0, 0.005))
            leader.kill()
        leader.restart()
        return response.result()

    def fill_quota(self, send, _request):
        client = self.servers.wait_leader().client
        for _ in range(QUOTA_BYTES // 1000):
            try:
                client.put(b"filler", bytes(7000))
            except RpcFailed as error:
                if "space exceeded" in error.text:
                    return send()
        raise AssertionError("the quota was not enforced")

    def interrupt(self, send, _request):
        if self.rng.random() < 0.5:
            send()
        raise KeyboardInterrupt

    def lose_response(self, send, _request):
        send()
        raise ServerCallFailed("server", "connection reset", code=StatusCode.UNAVAILABLE)

    def race(self, send, request):
        with suppress(RpcFailed):
            self.servers.wait_leader().client.put(self.rng.choice(request.keys).key, b"client")
        return send()


def raise_quota(servers):
    for member in servers.members:
        member.command = [word for word in member.command if "quota-backend-bytes" not in word]
        member.restart()
    client = servers.wait_leader().client
    for alarm in client.call(rpc.AlarmRequest()).alarms:
        client.call(rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm))


@contextmanager
def concurrent_puts(member, keys, rng):
    """Yield the acknowledged puts by their revision."""
    stop, acknowledged = Event(), {}

    def write():
        with closing(member.connect()) as client:
            for number in count():
                if stop.wait(0.01):
                    return
                with suppress(RpcFailed):
                    pair = rng.choice(keys), b"client %d" % number
                    acknowledged[client.put(*pair).header.revision] = pair

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            eventually(lambda: acknowledged, "a put")
            yield acknowledged
        finally:
            stop.set()
            writer.result()


def check_against_model(source, state, events, *, replace):
    """Apply the events to ``state``. A restore may write only a source value, and only where it is due."""
    for kv in (event.kv for event in events if event.kv.key != b"filler"):
        if not kv.value.startswith(b"client"):
            assert kv.value == source[kv.key] != state.get(kv.key)
            assert replace or kv.key not in state
        state[kv.key] = kv.value
    assert source.keys() <= state.keys()
    assert not (replace and any(state[key] == b"recreated" for key in source))


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 12))])
def test_a_restore_under_faults_matches_the_model(tmp_path, capsys, monkeypatch, seed):
    rng, replace = random.Random(seed), bool(seed % 2)
    flags = ("--max-request-bytes=8192", f"--quota-backend-bytes={QUOTA_BYTES}")
    with Cluster(Dqlite(), 3, options=Options(extra=flags)) as servers:
        client, words = servers.start().wait_leader().client, [endpoints(servers.members)]
        lease, source = client.grant(3600).ID, {}
        for key in rng.choices([*KEYS, b"a", b"a0"], k=150):
            value, is_leased = rng.randbytes(rng.randrange(4000)), rng.random() < 0.1
            client.put(key, value, lease=lease * is_leased)
            source[key] = value
            if is_leased or key not in KEYS:
                del source[key]
        if seed % 3 == 1:
            snapshot("save", tmp_path / "saved.zip", *words)
            words.append(tmp_path / "saved.zip")
        client.delete(b"a", b"b")
        for key in rng.sample(KEYS, 6):
            client.put(key, b"recreated")
        state, revision, faults = values(client), client.revision(), Faults(servers, rng)
        monkeypatch.setattr(ServerConnection, "call", lambda *arguments: faults.intercept(*arguments))
        restore = partial(run_restore, capsys, "--prefix=a/", *words, *["--replace"] * replace)
        with concurrent_puts(rng.choice(servers.members), rng.sample(KEYS, 6), random.Random(seed)) as acknowledged:
            for _ in range(3):
                if "space exceeded" in (report := restore()).errors:
                    raise_quota(servers)
            assert (report.code, faults.pending) == (0, []), report
        events = events_after(servers.wait_leader().client, revision)
        assert acknowledged.items() <= {(one.kv.mod_revision, (one.kv.key, one.kv.value)) for one in events}
        check_against_model(source, state, events, replace=replace)
        assert all(values(member.client) == state for member in servers.members)
