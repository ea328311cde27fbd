"""How recovery commands on different machines find each other.

While ``service restore`` or ``service reset`` runs, it listens at the ports of its stopped server. It
uses the frames of the enrollment protocol, which prove the cluster's token in both directions. They replace
the TLS handshake, so a survey finds the command at a plaintext port too.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict
from typing import Any, Final

from dqlite_py.admin.recovery.decisions import Announcement, Operation
from dqlite_py.cluster import enrollment
from dqlite_py.cluster.enrollment import EnrollmentFrame
from dqlite_py.cluster.survey import RECOVERY_FIELD
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import Endpoint
from dqlite_py.lib.system.listening import describe_socket_error, listen_at

_MAX_CONNECTIONS: Final = 256


def announcement_in(status: Mapping[str, Any]) -> Announcement | None:
    """Return the announcement in the status of a survey's reply, if a command has responded."""
    fields = status.get(RECOVERY_FIELD)
    return Announcement(Operation(fields["operation"]), fields["data_bytes"]) if fields else None


@contextmanager
def announcing(
    announcement: Announcement, urls: Iterable[str], token: ClusterToken, member_id: int = 0
) -> Iterator[None]:
    """Respond to queries at ``urls`` from another thread. Raises StartRefused if a port is in use."""
    announcer = _Announcer(announcement, token, member_id)
    with (
        asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner,
        closing(announcer),
        ThreadPoolExecutor(1) as pool,
    ):
        runner.run(announcer.listen(urls))
        loop = runner.get_loop()
        serving = pool.submit(loop.run_forever)
        try:
            yield
        finally:
            loop.call_soon_threadsafe(loop.stop)
            serving.result()


class _Announcer:
    def __init__(self, announcement: Announcement, token: ClusterToken, member_id: int) -> None:
        self._member_id = member_id
        self._announcement = announcement
        self._token = token
        self._servers: list[asyncio.Server] = []
        self._slots = asyncio.Semaphore(_MAX_CONNECTIONS)

    async def listen(self, urls: Iterable[str]) -> None:
        places = {(one.host, one.port) for url in urls if not (one := Endpoint.parse("", url)).is_unix}
        for host, port in places:
            try:
                listeners = await listen_at(host, port, all_addresses=places)
            except OSError as error:
                raise StartRefused(reason=f"cannot listen on {host}:{port}: {describe_socket_error(error)}") from None
            self._servers += [await asyncio.start_server(self._serve, sock=listener) for listener in listeners]

    def close(self) -> None:
        for server in self._servers:
            server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # The server's clients and peers connect too. Before Python 3.13, asyncio logs a cancelled handler.
        with closing(writer), suppress(OSError, ValueError, asyncio.CancelledError):
            if self._slots.locked():
                return
            async with self._slots, asyncio.timeout(enrollment.ENROLLMENT_TIMEOUT_S):
                received = b""
                while chunk := await reader.read(enrollment.MAX_BODY_BYTES):
                    if request := EnrollmentFrame.decode(received := received + chunk):
                        writer.write(self._response(request).encode())
                        return

    def _response(self, request: EnrollmentFrame) -> EnrollmentFrame:
        if not enrollment.is_authentic(self._token, request):
            return enrollment.REJECTION_FRAME
        fields: dict[str, Any] = {RECOVERY_FIELD: asdict(self._announcement), "member_id": self._member_id}
        if RECOVERY_FIELD not in json.loads(request.body):
            fields = {"error": f"`service {self._announcement.operation}` is running there; wait until it has finished"}
        return enrollment.response_frame(self._token, request, fields)
