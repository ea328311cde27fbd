"""The allowlist of certificate subjects."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.lib.system.tls.contexts import (
    ALLOW_ALL_SUBJECTS,
    NOT_ALLOWED_MESSAGE,
    HandshakeLimiter,
    SubjectAllowlist,
    TlsFiles,
    client_context,
    server_context,
)
from harness.pki import Authority

CERTIFICATE: dict[str, Any] = {
    "subject": ((("organizationName", "o"),), (("commonName", "peer-1"),)),
    "subjectAltName": (
        ("DNS", "node.example"),
        ("DNS", "*.wide.example"),
        ("IP Address", "10.0.0.1"),
        ("IP Address", "0:0:0:0:0:0:0:1"),
        ("URI", "spiffe://x"),
    ),
}


@pytest.mark.parametrize(
    ("allowed", "admitted"),
    [
        (SubjectAllowlist(), True),
        (SubjectAllowlist(common_names=("other", "peer-1")), True),
        (SubjectAllowlist(common_names=("peer-2",)), False),
        (SubjectAllowlist(common_names=("node.example",)), False),
        (SubjectAllowlist(hosts=("node.example",)), True),
        (SubjectAllowlist(hosts=("NODE.example.",)), True),
        (SubjectAllowlist(hosts=("peer-1",)), False),
        (SubjectAllowlist(hosts=("a.wide.example",)), True),
        (SubjectAllowlist(hosts=("wide.example",)), False),
        (SubjectAllowlist(hosts=("a.b.wide.example",)), False),
        (SubjectAllowlist(hosts=("10.0.0.1",)), True),
        (SubjectAllowlist(hosts=("::1",)), True),
        (SubjectAllowlist(hosts=("10.0.0.2", "spiffe://x")), False),
    ],
)
def test_one_name_of_the_certificate_must_be_allowed(allowed: SubjectAllowlist, admitted: bool) -> None:
    assert allowed.allows(CERTIFICATE) is admitted
    assert SubjectAllowlist().allows({})
    assert not SubjectAllowlist(hosts=("x",)).allows({})


def test_handshakes_with_other_subjects_fail_on_either_side(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    server, friend = authority.issue("server"), authority.issue("friend", hosts=["friend.example"])
    refusals = HandshakeLimiter("client")

    def dialling(allowed: SubjectAllowlist) -> ssl.SSLContext:
        files = TlsFiles(str(friend.certificate), str(friend.key), str(authority.path))
        return client_context(files, allowed=allowed)

    async def outcome(listening: SubjectAllowlist, dialled: SubjectAllowlist = ALLOW_ALL_SUBJECTS) -> str:
        files = TlsFiles(str(server.certificate), str(server.key), str(authority.path))
        context = server_context(files, verify_clients=True, monitor=refusals, allowed=listening)
        heard: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            heard.set_result(await reader.read(1))
            writer.write(b"!")
            writer.close()

        port = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
        address = port.sockets[0].getsockname()
        try:
            reader, writer = await asyncio.open_connection(*address, ssl=dialling(dialled))
            writer.write(b"?")
            answer = await reader.read(1)
            writer.close()
        except (OSError, ssl.SSLError) as error:
            return str(error)
        finally:
            port.close()
        return answer.decode()

    assert asyncio.run(outcome(SubjectAllowlist(("friend",)))) == "!"
    assert asyncio.run(outcome(SubjectAllowlist(hosts=("friend.example",)), SubjectAllowlist(("server",)))) == "!"
    assert refusals.failure_count == 0
    assert asyncio.run(outcome(SubjectAllowlist(("foe",)))) != "!"
    assert refusals.failure_count == 1
    assert asyncio.run(outcome(SubjectAllowlist(), SubjectAllowlist(("foe",)))) == NOT_ALLOWED_MESSAGE
