"""etcd's flags on real servers: each takes effect, or is refused with a one-line reason."""

from __future__ import annotations

import json
import re
import sys
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest

import dqlite_py
from dqlite_py.lib.config import flag_names
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, RpcFailed
from harness.pki import Authority
from harness.ports import free_ports
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Dqlite, Options
from tests.kit.clients.lock_client import LockClient

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]


def lone(directory: Path, *flags: str) -> Cluster:
    return Cluster(Dqlite(), size=1, options=Options(extra=flags), directory=directory)


def get(url: str, **headers: str) -> tuple[int, str, dict[str, str]]:
    request = urllib.request.Request(url, headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=10) as answer:
            return answer.status, answer.read().decode(), dict(answer.headers)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode(), dict(error.headers)


@pytest.fixture
def ports() -> Iterator[int]:
    return free_ports()


@pytest.mark.core
def test_a_server_accepts_a_typical_etcd_command_line(tmp_path: Path, ports: Iterator[int]) -> None:
    http_port, log = next(ports), tmp_path / "log.json"
    flags = (
        "--logger=zap",
        "--enable-v2",
        "--max-wals=9",
        "--strict-reconfig-check=true",
        "--log-format=json",
        f"--log-outputs=stderr,{log}",
        f"--listen-client-http-urls=http://127.0.0.1:{http_port}",
        "--cors=http://one.example",
        "--host-whitelist=127.0.0.1,known.example",
        "--enable-grpc-gateway=false",
        "--socket-reuse-port",
        "--pre-vote=false",
        "--experimental-watch-progress-notify-interval=100ms",
        "--grpc-keepalive-min-time=1s",
        "--max-concurrent-streams=7",
        "--initial-advertise-peer-urls=http://192.0.2.1:2380",
    )
    with lone(tmp_path / "servers", *flags) as cluster:
        (server,) = cluster.start().members
        assert server.client.status().version.startswith("3.6.")
        written = [json.loads(line) for line in log.read_text().splitlines()]
        assert {"level", "ts", "caller", "msg"} <= set(written[0])
        warned = {line["setting"] for line in written if "setting" in line}
        assert warned == {"--enable-v2", "--max-wals"}
        assert any(line["msg"] == "ready to serve client requests" for line in written)
        assert any("set --listen-client-urls" in line["msg"] for line in written)
        apart, shared = f"http://127.0.0.1:{http_port}", f"http://{server.address.client}"
        versions = json.loads(get(f"{apart}/version")[1])
        assert versions == {"etcdserver": "3.6.14", "etcdcluster": "3.6.0", "storage": "3.6.0"}
        assert get(f"{shared}/version")[0] == 404
        assert get(f"{apart}/version", Host="stranger.example")[0] == 421
        assert get(f"{apart}/version", Host="known.example:1")[0] == 200
        for origin, allowed in (("http://one.example", True), ("http://two.example", False)):
            headers = {name.lower() for name in get(f"{apart}/version", Origin=origin)[2]}
            assert ("access-control-allow-origin" in headers) is allowed
        assert get(f"{apart}/v3/kv/range")[0] == 404
        with server.client.watch() as watch:
            create = rpc.WatchCreateRequest(key=b"quiet", progress_notify=True)
            watch.send(rpc.WatchRequest(create_request=create))
            assert next(watch).created
            assert not next(watch).events  # a progress notification


def test_the_sql_timeout_flags_interrupt_statements(tmp_path: Path) -> None:
    endless = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r)"
    counts = f"{endless} SELECT count(*) FROM r"
    with lone(tmp_path, "--sql-statement-timeout=200ms", "--sql-query-timeout=300ms") as cluster:
        (server,) = cluster.members
        server.start()
        connection = dqlite_py.connect(f"dqlite://{server.address.client}/app?create=true")
        connection.execute("CREATE TABLE t (a)")
        with pytest.raises(dqlite_py.OperationalError, match="interrupted"):
            connection.execute(f"INSERT INTO t {counts}")
        connection.rollback()
        with pytest.raises(dqlite_py.OperationalError, match="interrupted"):
            connection.execute(counts).fetchall()
        connection.close()


@pytest.mark.parametrize(
    ("flags", "code", "said"),
    [
        (["--initial-cluster=n1=http://127.0.0.1:1,n2=http://127.0.0.1:2"], 1, "--cluster-init"),
        (["--initial-cluster-state=existing"], 1, "--server URL"),
        (["--initial-cluster=other=http://127.0.0.1:1"], 2, "--name"),
        (["--discovery=http://example.org/token"], 2, "--discovery: "),
        (["--force-new-cluster"], 1, "--data-dir"),
        (["--cluster-reset"], 1, "--data-dir"),
        (["--cluster-reset", "--force-new-cluster"], 2, "--force-new-cluster"),
        (["--log-outputs=/no/such/place"], 2, "No such file"),
        (["--max-wals=some"], 2, "not a whole number"),
        (["stray"], 2, "'stray' is not a valid flag"),
        (["--no-such-flag=1"], 2, "--no-such-flag"),
        (["--listen-peer-url=x"], 2, "Did you mean '--listen-peer-urls'?"),
        (["--nme", "n5"], 2, "No such option '--nme'. Did you mean '--name'?"),
    ],
)
def test_unusable_flags_are_refused_with_the_reason(tmp_path: Path, flags: list[str], code: int, said: str) -> None:
    with lone(tmp_path) as cluster:
        (server,) = cluster.members
        command = [part for part in server.command if part != "--cluster-init"]
        done = run([*command, *flags])
    output = done.stdout + done.stderr
    assert done.returncode == code, output
    assert said in output
    assert "Traceback" not in output


def test_settings_can_come_from_etcd_variables_or_a_config_file(tmp_path: Path) -> None:
    with lone(tmp_path / "servers") as cluster:
        (server,) = cluster.members
        flags = dict(part[2:].split("=", 1) for part in server.command if "=" in part)
        variables = {f"ETCD_{name.upper().replace('-', '_')}": text for name, text in flags.items()}
        first = server.command[:4]
        assert first[-1] == "server"
        empty = {f"ETCD_{name.upper().replace('-', '_')}": "" for name in flag_names()}
        environ = ["env", *(f"{name}={text}" for name, text in (empty | variables).items())]
        server.start(command=[*environ, *first])
        assert b"no effect" not in server.log()
        member_id = server.client.status().header.member_id
        server.terminate()
        settings = tmp_path / "etcd.conf.yml"
        settings.write_text(
            "".join(f"{name.title()}:\t{json.dumps(text)}\n" for name, text in flags.items())
            + "max_snapshots: 3\npeer-transport-security:\n  client-cert-auth: false\n",
            encoding="utf-16",  # as an editor on Windows saves it
        )
        server.start(command=[*first, f"--config-file={settings}", "--name=overruled"])
        assert server.client.status().header.member_id == member_id
        log = server.log().decode()
        assert "setting=--name" in log
        assert "setting=--max-snapshots" in log
        assert server.client.members().members[0].name == flags["name"]


def test_the_version_output_has_etcds_format() -> None:
    done = run([sys.executable, "-m", "dqlite_py", "server", "--version"])
    assert done.returncode == 0
    assert done.stdout.splitlines()[0] == "etcd Version: 3.6.14"


def test_a_slow_call_is_logged_with_its_client_over_grpc_and_over_json(tmp_path: Path) -> None:
    with lone(tmp_path, "--warning-unary-request-duration=100ms") as cluster:
        (server,) = cluster.start().members
        address, elsewhere = server.address.client, ("127.0.0.2", 0)
        with (
            LockClient(address) as client,
            closing(HTTPConnection(address, timeout=10, source_address=elsewhere)) as http_client,
        ):
            client.lock(b"held")
            with pytest.raises(RpcFailed):
                client.lock(b"held", timeout_s=1.0)
            name = json.dumps({"name": b64encode(b"held").decode()})
            http_client.request("POST", "/v3/lock/lock", name, {"grpc-timeout": "1S"})
            assert http_client.getresponse().status == 504
        # Either the server's or the client's deadline may end the gRPC call first.
        for end in ("status=(DeadlineExceeded|Canceled) client=127.0.0.1", "status=DeadlineExceeded client=127.0.0.2"):
            line = rf"WARNING .* path=/v3lockpb.Lock/Lock taken_s=\d+\.\d+ {end}\n"
            eventually(lambda line=line: re.search(line, server.log().decode()), line)


def test_two_servers_share_a_port_with_socket_reuse_port(tmp_path: Path) -> None:
    shared = ("--socket-reuse-port",)
    with lone(tmp_path / "a", *shared) as one, lone(tmp_path / "b", *shared) as two:
        (first,), (second,) = one.start().members, two.members
        mine, theirs = second.address.client, first.address.client
        second.start(command=[part.replace(mine, theirs) for part in second.command])
        assert first.running


def test_client_cert_allowed_hostname_rejects_other_certificates(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "pki")
    server_pair = authority.issue("server")
    friend = authority.issue("friend", hosts=["friend.example"])
    stranger = authority.issue("stranger", hosts=["stranger.example"])
    flags = (
        f"--cert-file={server_pair.certificate}",
        f"--key-file={server_pair.key}",
        f"--trusted-ca-file={authority.path}",
        "--client-cert-auth",
        "--client-cert-allowed-hostname=friend.example",
    )
    with lone(tmp_path / "servers", *flags) as cluster:
        (server,) = cluster.members
        _secure(server)
        server.start()

        def fetch_member_id(certificate: Path, key: Path) -> int:
            credentials = grpc.ssl_channel_credentials(
                authority.path.read_bytes(), key.read_bytes(), certificate.read_bytes()
            )
            client = EtcdClient(server.address.client, credentials)
            try:
                return int(client.status().header.member_id)
            finally:
                client.close()

        assert fetch_member_id(friend.certificate, friend.key)
        with pytest.raises(RpcFailed):
            fetch_member_id(stranger.certificate, stranger.key)
        eventually(lambda: b"is not allowed" in server.log(), "the refusal is logged")


def _secure(server: ServerProcess) -> None:
    server.command = [part.replace("client-urls=http:", "client-urls=https:") for part in server.command]
