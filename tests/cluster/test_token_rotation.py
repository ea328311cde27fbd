"""Rotation of a running cluster's token, one server at a time, while writes continue."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, ServerProcess, run
from harness.products import TOKEN
from tests.kit.clients.workload import Writers, assert_writes_durable

pytestmark = pytest.mark.process

NEW = "another-secret"


def token(member: ServerProcess, *arguments: str) -> tuple[int, str, str]:
    """Run `dqlite-py token` on a member's data directory; return exit code, stdout, stderr."""
    folder = f"--data-dir={member.address.data_dir}"
    done = run([sys.executable, "-m", "dqlite_py", "token", *arguments, folder])
    return done.returncode, done.stdout, done.stderr


def stop_and_start(member: ServerProcess) -> None:
    member.terminate()
    member.start()


def joins_with(cluster: Cluster, newcomer: ServerProcess, secret: str) -> bool:
    """Return whether a server with this token can join; remove the server again if so."""
    command = [part.replace(TOKEN, secret) for part in newcomer.command]
    newcomer.start(wait=False, command=command)
    try:
        newcomer.wait_ready()
    except AssertionError:
        assert b"does not accept this token" in newcomer.log()
        return False
    newcomer.client.wait_connected()  # the client may still be backing off after a refused start
    own = newcomer.client.status().header.member_id
    cluster.members[0].client.call(rpc.MemberRemoveRequest(ID=own))
    newcomer.wait_exit(30.0)
    shutil.rmtree(newcomer.address.data_dir)
    return True


def test_a_cluster_rotates_its_token_under_writes(tmp_path: Path) -> None:
    file = tmp_path / "new"
    file.write_text(f"{NEW}\n")
    with Cluster(size=4) as cluster:
        *members, newcomer = cluster.members
        for member in members:
            member.start()
        with Writers(cluster, b"k/", count=2) as writers:
            for member in members:
                code, printed, _ = token(member, "rotate", f"--new-token-file={file}")
                assert (code, printed) == (0, f"{NEW}\n")
                # Repeating it changes nothing.
                assert token(member, "rotate", f"--new-token={NEW}")[0] == 0
                stop_and_start(member)
                assert b"dqlite-py token forget" in member.log()
                writers.wait_for(20)
            assert joins_with(cluster, newcomer, TOKEN)
            assert joins_with(cluster, newcomer, NEW)
            code, _, why = token(members[0], "rotate", "--new-token=a-third-one")
            assert code == 1
            assert "token forget" in why
            for member in members:
                code, printed, _ = token(member, "forget")
                assert (code, "Restart" in printed) == (0, True)
                stop_and_start(member)
                writers.wait_for(20)
        assert not joins_with(cluster, newcomer, TOKEN)
        assert joins_with(cluster, newcomer, NEW)
        assert token(members[0])[1] == f"{NEW}\n"
        assert_writes_durable(writers.outcomes, writers.prefix, [member.client for member in members])


def test_a_member_warns_if_it_is_given_another_token() -> None:
    with Cluster(size=1) as cluster:
        (member,) = cluster.start().members
        stored, command = token(member)[1].strip(), list(member.command)
        for given, warnings in ((stored, 0), (f"K10{'0' * 64}::server:{stored}", 0), (NEW, 1)):
            member.terminate()
            member.start(command=[*command, f"--token={given}"])
            assert member.log().count(b"dqlite-py token rotate") == warnings
        assert NEW.encode() not in member.log()
