"""The witness process: a voting member without databases or clients, in 30 MB of memory.

This module imports only what a witness runs: not SQLite, the gRPC messages or the command line.
After joining the cluster, `cli/process.py` therefore starts a fresh process, which begins here.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from random import SystemRandom
from typing import Final

from dqlite_py.cluster.enrollment_service import MemberView
from dqlite_py.cluster.tokens import Token
from dqlite_py.config import DEFAULT_PEER_URLS, Endpoint, ServerConfig
from dqlite_py.errors import CorruptFile, DqliteError, Fatal, StartRefused
from dqlite_py.journal import token_file
from dqlite_py.journal.datadir import FORMER_TOKEN_FILE, DataDir
from dqlite_py.journal.log_writer import StorageLimits
from dqlite_py.metrics.catalogue import SERIES
from dqlite_py.metrics.text import head, sample
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.replica.witness import Outside, TailLimits, Witness, WitnessSettings, open_log
from dqlite_py.seams import Disk
from dqlite_py.server.kind import require_kind
from dqlite_py.server.tls import Security, secure
from dqlite_py.system import audit
from dqlite_py.system.clock import SystemClock
from dqlite_py.system.disk import OsDisk
from dqlite_py.system.listening import BACKLOG, listen_at
from dqlite_py.system.network import TcpNetwork
from dqlite_py.system.threads import ThreadWorkers
from dqlite_py.version import PRODUCT_VERSION, SERVER_VERSION

log = logging.getLogger(__name__)

RECENT_BYTES: Final = 256 << 10
MESSAGE_BYTES: Final = 256 << 10
MESSAGES_IN_FLIGHT: Final = 8
ZEROED_BYTES: Final = 64 << 10  # zeroed at a time in the next log segment
SIGN_CALL: Final = "cluster.sign-of-life"  # the same call as in ``cluster.admission``
PUBLISH_AGAIN_S: Final = 5.0
THREAD_JOIN_S: Final = 2.0


# --- the process ----------------------------------------------------------------------------------
async def run_witness(config: ServerConfig, stop: asyncio.Event, ready: Callable[[], None]) -> int:
    """Run a witness on a data directory that already belongs to a cluster, until ``stop`` is set.

    ``ready`` is called once the witness is a voter. Raises StartRefused if it cannot start or has
    been removed, and Fatal if it must not continue.
    """
    disk = OsDisk()
    datadir = DataDir.open(disk, config.member.data_dir)
    workers = ThreadWorkers(asyncio.get_running_loop())
    try:
        require_kind(datadir, witness=True)
        security = secure(config, datadir, disk)
        network = TcpNetwork(security.peers, reuse_port=config.serving.reuse_port)
        outside = Outside(SystemClock(), workers, disk, network, SystemRandom())
        witness = await _open(config, datadir, outside, security)
        try:
            return await _serve(config, security, witness, stop, ready)
        finally:
            await witness.close()
    finally:
        workers.close()
        await workers.ended(THREAD_JOIN_S)
        datadir.close()


async def _open(
    config: ServerConfig, datadir: DataDir, outside: Outside, security: Security
) -> Witness:
    raft, urls = config.raft, config.member.advertise_peer_urls
    token, former = _secrets(outside.disk, datadir)
    limits = StorageLimits(cache_bytes=RECENT_BYTES, step_bytes=ZEROED_BYTES)
    settings = WitnessSettings(
        secret=token.key,
        listen_addresses=config.member.listen_peer_urls,
        report=lambda event, fields: log.info(event, extra=fields),
        warn=lambda event, fields: log.warning(event, extra=fields),
        limits=ReplicaLimits(
            tick_interval_s=raft.heartbeat_interval_ms / 1000,
            election_ticks=raft.election_ticks,
            election_ticks_max=raft.election_ticks_max,
            pre_vote=raft.pre_vote,
            # Small limits, because all entries in flight are held in memory: those sent to a
            # lagging server, and those scanned at a start.
            message_bytes_max=MESSAGE_BYTES,
            appends_in_flight=MESSAGES_IN_FLIGHT,
            applying_bytes_max=MESSAGE_BYTES,
        ),
        tail=TailLimits(log_bytes=config.join.witness_log_mib << 20),
        storage_limits=limits,
        product=PRODUCT_VERSION,
        peer_urls=() if urls == DEFAULT_PEER_URLS else urls,
        found_at=dict(config.join.initial_cluster),
    )
    worker = outside.workers.serial("raft-log")
    manifest, storage = await open_log(datadir, outside, limits, worker)
    witness = Witness(datadir, outside, settings, worker, manifest, storage)
    if former is not None:
        witness.transport.accept_too(former.key)
        audit.write("token.rotate")
    witness.calls.register(SIGN_CALL, _give_sign)
    view = MemberView(
        witness.cluster_id, witness.member_id, lambda: witness.history.latest.catalog.members
    )
    security.serve_enrollment(replace(token, former=former), view)
    return witness


async def _give_sign(_payload: bytes) -> bytes:
    """Reply to the leader's liveness check."""
    return b""


def _secrets(disk: Disk, datadir: DataDir) -> tuple[Token, Token | None]:
    """Return the cluster token, and the former token if a rotation is in progress."""
    text = datadir.load_token()
    if text is None:
        raise CorruptFile(path=datadir.token_path, detail="the cluster's token is missing")
    path = f"{datadir.path}/{FORMER_TOKEN_FILE}"
    former = token_file.decode(path, disk.read(path)) if disk.exists(path) else None
    return Token.parse(text), None if former is None else Token.parse(former)


async def _serve(
    config: ServerConfig,
    security: Security,
    witness: Witness,
    stop: asyncio.Event,
    ready: Callable[[], None],
) -> int:
    try:
        async with asyncio.TaskGroup() as tasks:
            listening = asyncio.Event()
            background = [
                tasks.create_task(witness.run(listening.set)),
                tasks.create_task(security.upkeep.run()),
                tasks.create_task(_become_ready(witness, ready)),
                tasks.create_task(Pages(witness).serve(config, security)),
            ]
            ends = [asyncio.ensure_future(each.wait()) for each in (stop, witness.removed)]
            try:
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for end in (*ends, *background):
                    end.cancel()
    except BaseExceptionGroup as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from None
    if witness.removed.is_set():
        raise StartRefused(
            reason="this witness has been removed from the cluster; to let it join again, move "
            f"{config.member.data_dir} away and start it with --server and --token"
        )
    return 0


async def _become_ready(witness: Witness, ready: Callable[[], None]) -> None:
    """Signal readiness once this witness is a voter, then publish its peer URLs."""
    await witness.ready.wait()
    member, cluster = f"{witness.member_id:x}", f"{witness.cluster_id:x}"
    log.info("ready: this witness votes", extra={"member": member, "cluster": cluster})
    ready()
    while True:
        try:
            if await witness.addresses.publish():
                return
        except Fatal:
            raise
        except DqliteError as error:
            log.debug("addresses not published yet", extra={"reason": str(error)})
        await asyncio.sleep(PUBLISH_AGAIN_S)


# --- health and metrics pages ---------------------------------------------------------------------
REQUEST_BYTES: Final = 8 << 10
REQUEST_S: Final = 5.0
CONNECTIONS_MAX: Final = 16
JSON: Final = "application/json"
TEXT: Final = "text/plain; version=0.0.4; charset=utf-8"
COVER: Final = {
    True: "",
    False: "a server lacks more than this witness keeps: do not stop the other one",
    None: "a server has not told what it has, and may lack more than this witness keeps: see that "
    "both run, and do not stop the one that leads before the other has caught up",
}

NO_PAGE: Final = (
    "This is a witness. The status page is on a server's port for metrics. Here are /health, "
    "/livez, /readyz, /metrics and /version.\n"
)


class Pages:
    """A minimal HTTP server for a witness's /health, /livez, /readyz, /metrics and /version.

    It serves one request per connection and never reads a body. The regular HTTP server would add a
    tenth to the witness's memory.
    """

    def __init__(self, witness: Witness) -> None:
        self._witness = witness
        self._open = 0

    async def serve(self, config: ServerConfig, security: Security) -> None:
        """Serve until cancelled. Raises StartRefused if a configured address is in use."""
        own, servers = config.member, []
        try:
            for url in own.listen_metrics_urls:
                endpoint = Endpoint.parse("listen-metrics-urls", url)
                try:
                    sockets = await listen_at(endpoint.host, endpoint.port)
                except OSError as error:
                    reason = f"cannot listen at {url}: {error.strerror}"
                    if own.metrics_must_listen:
                        raise StartRefused(
                            reason=f"{reason}; choose another --listen-metrics-urls"
                        ) from None
                    log.warning("no metrics port", extra={"reason": reason})
                    continue
                for one in sockets:
                    tls = security.clients if endpoint.secure else None
                    server = await asyncio.start_server(
                        self._answer, sock=one, limit=REQUEST_BYTES, backlog=BACKLOG, ssl=tls
                    )
                    servers.append(server)
            await asyncio.get_running_loop().create_future()
        finally:
            for server in servers:
                server.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._open += 1
        try:
            with suppress(OSError, TimeoutError, EOFError, asyncio.LimitOverrunError, ValueError):
                if self._open <= CONNECTIONS_MAX:
                    async with asyncio.timeout(REQUEST_S):
                        request = await reader.readuntil(b"\r\n\r\n")
                        line = request.partition(b"\r\n")[0].decode("latin-1")
                        method, target, _version = line.split(" ")
                        writer.write(self._response(method, target.partition("?")[0]))
                        await writer.drain()
        finally:
            self._open -= 1
            writer.close()

    def _response(self, method: str, path: str) -> bytes:
        status, kind, body = self.page(path)
        if method not in ("GET", "HEAD"):
            status, kind, body = "405 Method Not Allowed", TEXT, "GET is all that is served here\n"
        content = body.encode()
        header = (
            f"HTTP/1.1 {status}\r\ncontent-type: {kind}\r\ncontent-length: {len(content)}\r\n"
            "connection: close\r\n\r\n"
        )
        return header.encode() + (b"" if method == "HEAD" else content)

    def page(self, path: str) -> tuple[str, str, str]:
        """Return the HTTP status, content type and body of the page at ``path``."""
        witness = self._witness
        if path == "/metrics":
            return "200 OK", TEXT, "".join(self._metrics())
        if path == "/version":
            return "200 OK", JSON, json.dumps({"etcdserver": SERVER_VERSION, "witness": True})
        if path == "/livez":
            return "200 OK", TEXT, "ok\n"
        if path == "/":
            return "200 OK", TEXT, NO_PAGE
        if path not in ("/health", "/readyz"):
            return "404 Not Found", TEXT, "404 page not found\n"
        votes = witness.is_voter and witness.raw.leader_id
        reason = "" if votes else "RAFT NO LEADER" if witness.is_voter else "it does not vote yet"
        status = "200 OK" if votes else "503 Service Unavailable"
        if path == "/readyz":
            return status, TEXT, f"{reason or 'ok'}\n"
        if votes:
            reason = COVER[witness.covers_all]
        return status, JSON, json.dumps({"health": str(bool(votes)).lower(), "reason": reason})

    def _metrics(self) -> Iterator[str]:
        witness, raw = self._witness, self._witness.raw
        space = witness.disk_space()
        for name, value in (
            ("etcd_server_has_leader", bool(raw.leader_id)),
            ("etcd_server_is_leader", witness.is_leader),
            ("etcd_server_is_learner", raw.is_learner),
            ("etcd_server_proposals_committed_total", raw.commit),
            ("dqlite_witness_covers_servers", witness.covers_all),
            ("dqlite_witness_log_entries", raw.last_index - witness.log_start),
            ("dqlite_disk_free_bytes", space.free_bytes),
            ("dqlite_disk_size_bytes", space.capacity_bytes),
            ("dqlite_disk_available_bytes", max(0, space.available_bytes)),
            ("dqlite_disk_sql_floor_bytes", space.floors.sql_bytes),
            ("dqlite_disk_keys_floor_bytes", space.floors.keys_bytes),
        ):
            if value is None:
                continue  # not known yet
            series = SERIES[name]
            yield head(name, series.kind, series.documentation) + sample(name, (), value)
