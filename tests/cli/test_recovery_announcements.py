"""The listener through which recovery commands find each other."""

from __future__ import annotations

import socket

import pytest

from dqlite_py.admin.recovery.announcements import announcement_in, announcing
from dqlite_py.admin.recovery.decisions import Announcement, Operation
from dqlite_py.cluster import enrollment
from dqlite_py.cluster.machine_survey import survey_with_token
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused

TOKEN = ClusterToken.parse("the-token-of-the-cluster")
RESTORE = Announcement(Operation.RESTORE, 4096)


def query(url: str, token: ClusterToken):
    return survey_with_token([url], token)[0].status


def test_only_a_recovery_command_with_the_token_receives_an_announcement() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = taken.getsockname()
        url = f"https://127.0.0.1:{address[1]}"
        with pytest.raises(StartRefused, match=str(address[1])), announcing(RESTORE, [url], TOKEN):
            pass
    with socket.socket() as idle, announcing(RESTORE, [url, "unix://client.sock"], TOKEN):
        idle.connect(address)
        with socket.create_connection(address) as client:
            client.sendall(b"GET /health HTTP/1.1\r\n\r\n")
            assert client.recv(1) == b""
        assert announcement_in(query(url, TOKEN)) == RESTORE
        assert query(url, ClusterToken.parse("another-token")) == {}
        with pytest.raises(enrollment.EnrollmentFailed, match="service restore"):
            enrollment.send_request(url, TOKEN, enrollment.STATUS_REQUEST)
    assert query(url, TOKEN) == {}
