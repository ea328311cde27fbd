"""A client on another machine needs a credential, and the server tells its operator about the refusals."""

from __future__ import annotations

import shlex
from contextlib import closing

import pytest

from harness import released
from harness.machines import Machines
from tests.kit.requirements import ETCD, NETWORK_NAMESPACES

pytestmark = [pytest.mark.process, pytest.mark.requires(NETWORK_NAMESPACES)]

REMEDIES = ("--root-password-file", "--allow-anonymous")
LISTEN = "--listen-client-urls http://0.0.0.0:2379"
FIRST = f"dqlite-py server --name n1 --cluster-init --token SECRET {LISTEN} --listen-peer-urls http://10.0.0.1:2380"
QUERY = """python -c 'import dqlite_py, sys
print(dqlite_py.connect(sys.argv[1]).execute("SELECT 6 * 7").fetchone()[0])' """
# It inserts rows through each server in turn, until it gets a line of input. The driver leaves a server that stops.
WRITER = """python -c 'import dqlite_py, select, sys
addresses = [f"10.0.0.{number}" for number in (1, 2, 3)]
urls = ["dqlite://" + ",".join(addresses[at:] + addresses[:at]) + "/app?create=true" for at in range(3)]
dqlite_py.connect(urls[0], autocommit=True).execute("CREATE TABLE row (n)")
print("writing", flush=True)
count = 0
while not select.select([sys.stdin], [], [], 0.02)[0]:
    connection = dqlite_py.connect(urls[count % 3], autocommit=True)
    connection.execute("INSERT INTO row VALUES (?)", (count,))
    connection.close()
    count += 1
print(count, *dqlite_py.connect(urls[0]).execute("SELECT count(*), count(DISTINCT n) FROM row").fetchone())'"""
PUT_AND_RESET = """python -c 'import http.client, json, socket, struct
connection = http.client.HTTPConnection("10.0.0.1", 2379)
connection.request("POST", "/v3/kv/put", json.dumps({"key": "YQ=="}))
connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
connection.close()'"""


@pytest.fixture
def machines(tmp_path):
    with Machines(4, tmp_path) as started:
        yield started.all


def output(machine, command):
    done = machine.run(command)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def assert_refused(machine, command):
    done = machine.run(command)
    assert done.returncode, done.stdout
    assert all(remedy in done.stderr for remedy in REMEDIES), done.stderr


@pytest.mark.requires(ETCD)
def test_only_loopback_and_the_token_work_until_authentication_is_enabled(machines):
    first, second, _, client = machines
    first.serve(FIRST)
    first.wait_for()
    second.serve(f"dqlite-py server --name n2 --server http://10.0.0.1:2379 --token SECRET {LISTEN}")
    second.wait_for()
    output(second, "etcdctl put greeting hello && dqlite-py sql app --create -c 'SELECT 1'")

    assert_refused(client, "etcdctl --endpoints 10.0.0.1:2379 get greeting")
    assert_refused(client, "dqlite-py status --endpoints 10.0.0.1:2379")
    assert_refused(client, QUERY + "dqlite://10.0.0.1/app")
    assert_refused(client, QUERY + "dqlite://root:guess@10.0.0.1/app")
    warnings = [line for line in (first.folder / "log").read_text().splitlines() if "client=10.0.0.4 remedy" in line]
    assert [all(word in line for word in ("WARNING", *REMEDIES)) for line in warnings] == [True]
    assert all(word in output(first, "dqlite-py status") for word in ("10.0.0.4", *REMEDIES))

    survey = second.run("dqlite-py status --cluster")
    assert (survey.returncode, REMEDIES[0] in survey.stderr) == (1, True)
    assert not any(word in survey.stdout + survey.stderr for word in ("unreachable", "voters", "member remove"))

    output(first, "etcdctl user add root:secret && etcdctl auth enable")
    assert output(client, QUERY + "dqlite://root:secret@10.0.0.1/app") == "42\n"
    assert "10.0.0.4" not in output(first, "dqlite-py status --user root:secret")

    # A stream must not outlast the logins, because nothing would check its later requests.
    watch = "etcdctl --endpoints 10.0.0.1:2379 --user root:secret watch --rev 1 greeting 2>&1"
    with client.spawn(f"exec timeout 120 {watch}") as watcher, closing(watcher.stdout):
        assert watcher.stdout.readline() == "PUT\n"
        output(first, "etcdctl --user root:secret auth disable")
        assert "--allow-anonymous" in watcher.stdout.read()


@pytest.mark.requires(ETCD)
def test_a_client_that_resets_its_connection_before_the_accept_is_refused(machines):
    """The kernel still delivers its request, but no longer reports its address."""
    server, *_, client = machines
    server.serve(f"echo $$ >pid; exec {FIRST}")
    server.wait_for()
    output(server, "kill -STOP $(cat pid)")
    try:
        output(client, PUT_AND_RESET)
    finally:
        output(server, "kill -CONT $(cat pid)")
    server.wait_for(b"refused a client without a credential")
    assert output(server, "etcdctl get a") == ""


@pytest.mark.parametrize("place", ["variable", "file"])
def test_a_plain_cluster_is_upgraded_with_the_changelogs_step_and_no_request_fails(machines, place):
    *servers, client = machines
    old = " ".join(f"{name}={shlex.quote(value)}" for name, value in released.environment().items())
    settings = {
        "token": "SECRET",
        "listen-client-urls": "http://0.0.0.0:2379",
        "initial-cluster": ",".join(f"n{number}=http://10.0.0.{number}:2380" for number in (1, 2, 3)),
    }

    def start(machine, variables):
        own = {"name": f"n{servers.index(machine) + 1}", **settings}
        if place == "file":
            lines = (f"{name}: {value}\n" for name, value in {**own, "allow-anonymous": "true"}.items())
            (machine.folder / "server.yaml").write_text("".join(lines))
            flags = "--config-file server.yaml"
        else:
            variables += " DQLITE_PY_ALLOW_ANONYMOUS=true"
            flags = " ".join(f"--{name} {value}" for name, value in own.items())
        machine.serve(f"echo $$ >pid; {variables} exec python -m dqlite_py server {flags}")

    for machine in servers:
        start(machine, old)
    for machine in servers:
        machine.wait_for()
        machine.wait_for(b"version=0.7.0")
    with client.spawn(f"{old} exec {WRITER}") as writer:
        assert writer.stdout.readline() == "writing\n"
        for machine in servers:
            output(machine, "kill $(cat pid)")
            machine.ended()
            start(machine, "")
            machine.wait_for()
            assert b"version=0.7.0" not in (machine.folder / "log").read_bytes()
            output(client, f"dqlite-py sql app --endpoints 10.0.0.{servers.index(machine) + 1}:2379 -c 'SELECT 1'")
        written, *stored = writer.communicate("\n")[0].split()
    assert stored == [written] * 2
    assert int(written) > len(servers)
