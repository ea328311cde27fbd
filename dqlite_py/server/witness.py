"""The witness process: a member that votes in Raft but has no databases and serves no clients.

A witness should fit in 30 MB of memory, so this module does not import SQLite, the gRPC messages or
the command-line parser. The process that joins the cluster has loaded much more code. After the
join, `cli/process.py` therefore starts a fresh process, which begins in this module.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from random import SystemRandom
from typing import Final

from dqlite_py.cluster.dismissal import Dismissal, load_dismissal
from dqlite_py.cluster.enrollment_service import RunningMemberInfo
from dqlite_py.cluster.peer_probe import derive_probe_key, serve_probe
from dqlite_py.cluster.survey import serve_survey
from dqlite_py.cluster.token_rotation import load_member_token
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import DEFAULT_PEER_URLS, Endpoint, ServerConfig
from dqlite_py.lib.metrics.catalogue import METRIC_FAMILIES
from dqlite_py.lib.metrics.text_format import format_family_header, format_sample
from dqlite_py.lib.system import audit
from dqlite_py.lib.system.clock import SystemClock
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.listening import LISTEN_BACKLOG, listen_at
from dqlite_py.lib.system.network import TcpNetwork
from dqlite_py.lib.system.threads import ThreadWorkerFactory
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.journal.log_writer import LogStorageLimits
from dqlite_py.replica.witness import Witness, WitnessLogLimits, WitnessSeams, WitnessSettings, open_witness_log
from dqlite_py.server.address_follower import AddressFollower
from dqlite_py.server.datadir_kind import require_datadir_kind
from dqlite_py.server.known_places import member_surveyor
from dqlite_py.server.rival_watch import RivalWatch, report_dismissal
from dqlite_py.server.tls import ServerTls, load_server_tls
from dqlite_py.version import PRODUCT_VERSION, SERVER_VERSION

log = logging.getLogger(__name__)

LOG_CACHE_BYTES: Final = 256 << 10
MAX_MESSAGE_BYTES: Final = 256 << 10
MAX_MESSAGES_IN_FLIGHT: Final = 8
PREALLOCATION_STEP_BYTES: Final = 64 << 10  # zeroed at a time in the next log segment
PING_PEER_CALL: Final = "cluster.sign-of-life"  # the same call as in ``cluster.promotion``
THREAD_JOIN_TIMEOUT_S: Final = 2.0


# --- the process ----------------------------------------------------------------------------------
async def run_witness(config: ServerConfig, stop: asyncio.Event, ready: Callable[[], None]) -> int:
    """Run a witness on a data directory that already belongs to a cluster, until ``stop`` is set.

    ``ready`` is called once the witness is a voter. Raises StartRefused if it cannot start or has
    been removed, and Fatal if it must not continue.
    """
    disk = OsDisk()
    datadir = DataDir.open(disk, config.member.data_dir)
    workers = ThreadWorkerFactory(asyncio.get_running_loop())
    try:
        require_datadir_kind(datadir, witness=True)
        security, token = load_server_tls(config, datadir, disk), load_member_token(datadir)
        network = TcpNetwork(security.peer_tls, reuse_port=config.serving.reuse_port)
        outside = WitnessSeams(SystemClock(), workers, disk, network, SystemRandom())
        surveyor = member_surveyor(token, security, network)
        if (dismissal := load_dismissal(datadir)) is None:
            witness = await _open(config, datadir, outside, token)
            try:
                follower = AddressFollower(config.member, disk, security, network, witness.peer_url_publisher)
                await follower.start()
                rivals = RivalWatch(config, datadir, witness.peer_view, surveyor)
                _serve_surveys(witness, rivals, security, token)
                await _serve(config, security, witness, follower, rivals, stop, ready)
                if not witness.removed.is_set():
                    return 0
                dismissal = rivals.dismissal()
            finally:
                await witness.close()
        raise _removed_error(config, await report_dismissal(datadir, surveyor, dismissal))
    finally:
        workers.close()
        await workers.wait_for_threads(THREAD_JOIN_TIMEOUT_S)
        datadir.close()


async def _open(config: ServerConfig, datadir: DataDir, outside: WitnessSeams, token: ClusterToken) -> Witness:
    raft, urls = config.raft, config.member.advertise_peer_urls
    limits = LogStorageLimits(cache_bytes=LOG_CACHE_BYTES, zeroing_step_bytes=PREALLOCATION_STEP_BYTES)
    settings = WitnessSettings(
        secret=token.key,
        listen_addresses=config.member.listen_peer_urls,
        report=lambda event, fields: log.info(event, extra=fields),
        warn=lambda event, fields: log.warning(event, extra=fields),
        limits=ReplicaLimits(
            tick_interval_s=raft.heartbeat_interval_ms / 1000,
            election_ticks=raft.election_ticks,
            max_election_ticks=raft.max_election_ticks,
            pre_vote=raft.pre_vote,
            # Small limits, because all entries in flight are held in memory: those sent to a
            # lagging server, and those scanned at a start.
            max_message_bytes=MAX_MESSAGE_BYTES,
            max_appends_in_flight=MAX_MESSAGES_IN_FLIGHT,
            max_applying_bytes=MAX_MESSAGE_BYTES,
        ),
        log_limits=WitnessLogLimits(max_bytes=config.join.witness_log_mib << 20),
        storage_limits=limits,
        product_version=PRODUCT_VERSION,
        peer_urls=() if urls == DEFAULT_PEER_URLS else urls,
        extra_peer_urls=dict(config.join.initial_cluster),
    )
    worker = outside.workers.create_worker("raft-log")
    manifest, storage = await open_witness_log(datadir, outside, limits, worker)
    storage.pause_preallocation()  # this start may still fail
    witness = Witness(datadir, outside, settings, worker, manifest, storage)
    if token.former is not None:
        witness.transport.accept_former_secret(token.former.key)
        audit.log_event("token.rotate")
    witness.calls.register(PING_PEER_CALL, _handle_ping)
    return witness


def _serve_surveys(witness: Witness, rivals: RivalWatch, security: ServerTls, token: ClusterToken) -> None:
    view, keys = witness.peer_view, [*map(derive_probe_key, token.accepted_tokens)]
    info = RunningMemberInfo(witness.cluster_id, witness.member_id, lambda: view.catalog.members, None, rivals.respond)
    security.serve_enrollment(token, info)
    handler = partial(serve_survey, rivals.respond)
    witness.transport.set_probe_handler(partial(serve_probe, keys=keys, random_bytes=os.urandom, handler=handler))


async def _handle_ping(_payload: bytes) -> bytes:
    """Reply to the leader's liveness check."""
    return b""


async def _serve(
    config: ServerConfig,
    security: ServerTls,
    witness: Witness,
    follower: AddressFollower,
    rivals: RivalWatch,
    stop: asyncio.Event,
    ready: Callable[[], None],
) -> None:
    try:
        async with asyncio.TaskGroup() as tasks:
            listening = asyncio.Event()
            background = [
                tasks.create_task(witness.run(listening.set)),
                tasks.create_task(security.renewal.run()),
                tasks.create_task(follower.run()),
                tasks.create_task(rivals.run(witness.removed.set)),
                tasks.create_task(_become_ready(witness, ready)),
                tasks.create_task(WitnessHealthServer(witness).serve(config, security)),
            ]
            ends = [asyncio.ensure_future(event.wait()) for event in (stop, witness.removed)]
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


def _removed_error(config: ServerConfig, dismissal: Dismissal) -> StartRefused:
    cause = f"does not run, because {dismissal.problem}" if dismissal.is_clone else "has been removed from the cluster"
    return StartRefused(
        reason=f"this witness {cause}; to let it join again, move "
        f"{config.member.data_dir} away and start it with --server and --token"
    )


async def _become_ready(witness: Witness, ready: Callable[[], None]) -> None:
    """Signal readiness once this witness is a voter, then publish its peer URLs."""
    await witness.peer_url_publisher.load()  # the advice in the log depends on it
    await witness.ready.wait()
    witness.storage.resume_preallocation()
    member, cluster = f"{witness.member_id:x}", f"{witness.cluster_id:x}"
    log.info("ready: this witness votes", extra={"member": member, "cluster": cluster})
    ready()
    await witness.peer_url_publisher.run()


# --- health and metrics pages ---------------------------------------------------------------------
MAX_REQUEST_BYTES: Final = 8 << 10
REQUEST_TIMEOUT_S: Final = 5.0
MAX_CONNECTIONS: Final = 16
JSON_CONTENT_TYPE: Final = "application/json"
TEXT_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
HEALTH_REASON_BY_COVERAGE: Final = {
    True: "",
    False: "a server has fallen behind the log that this witness retains; keep the other server running "
    "until it has caught up",
    None: "a server has not reported its log position, and may have fallen behind the log that this "
    "witness retains; make sure that both servers are running, and keep the leader running until "
    "the other has caught up",
}

ROOT_PAGE_TEXT: Final = (
    "This is a witness. It serves /health, /livez, /readyz, /metrics and /version. For the "
    "status page, open the metrics port of a server.\n"
)


class WitnessHealthServer:
    """A minimal HTTP server for a witness's /health, /livez, /readyz, /metrics and /version.

    It serves one request per connection and never reads a body. The regular HTTP server is not
    used, because its HTTP/1.1 modules alone would add 2.5 MB to the witness's memory.
    """

    def __init__(self, witness: Witness) -> None:
        self._witness = witness
        self._connection_count = 0

    async def serve(self, config: ServerConfig, security: ServerTls) -> None:
        """Serve until cancelled. Raises StartRefused if a configured address is in use."""
        own, servers = config.member, []
        try:
            for url in own.listen_metrics_urls:
                endpoint = Endpoint.parse("listen-metrics-urls", url)
                try:
                    sockets = await listen_at(endpoint.host, endpoint.port)
                except OSError as error:
                    reason = f"cannot listen on {url}: {error.strerror}"
                    if own.metrics_port_required:
                        raise StartRefused(reason=f"{reason}; choose another --listen-metrics-urls") from None
                    log.warning("metrics port disabled", extra={"reason": reason})
                    continue
                for sock in sockets:
                    tls = security.http_context if endpoint.uses_tls else None
                    server = await asyncio.start_server(
                        self._handle_connection, sock=sock, limit=MAX_REQUEST_BYTES, backlog=LISTEN_BACKLOG, ssl=tls
                    )
                    servers.append(server)
            await asyncio.get_running_loop().create_future()
        finally:
            for server in servers:
                server.close()

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connection_count += 1
        try:
            with suppress(OSError, TimeoutError, EOFError, asyncio.LimitOverrunError, ValueError):
                if self._connection_count <= MAX_CONNECTIONS:
                    async with asyncio.timeout(REQUEST_TIMEOUT_S):
                        request = await reader.readuntil(b"\r\n\r\n")
                        line = request.partition(b"\r\n")[0].decode("latin-1")
                        method, target, _version = line.split(" ")
                        writer.write(self._response(method, target.partition("?")[0]))
                        await writer.drain()
        finally:
            self._connection_count -= 1
            writer.close()

    def _response(self, method: str, path: str) -> bytes:
        status, kind, body = self.render_page(path)
        if method not in ("GET", "HEAD"):
            status, kind, body = ("405 Method Not Allowed", TEXT_CONTENT_TYPE, "only GET and HEAD are allowed\n")
        content = body.encode()
        header = (
            f"HTTP/1.1 {status}\r\ncontent-type: {kind}\r\ncontent-length: {len(content)}\r\nconnection: close\r\n\r\n"
        )
        return header.encode() + (b"" if method == "HEAD" else content)

    def render_page(self, path: str) -> tuple[str, str, str]:
        """Return the HTTP status, content type and body of the page at ``path``."""
        witness = self._witness
        if path == "/metrics":
            return "200 OK", TEXT_CONTENT_TYPE, "".join(self._metrics())
        if path == "/version":
            return ("200 OK", JSON_CONTENT_TYPE, json.dumps({"etcdserver": SERVER_VERSION, "witness": True}))
        if path == "/livez":
            return "200 OK", TEXT_CONTENT_TYPE, "ok\n"
        if path == "/":
            return "200 OK", TEXT_CONTENT_TYPE, ROOT_PAGE_TEXT
        if path not in ("/health", "/readyz"):
            return "404 Not Found", TEXT_CONTENT_TYPE, "404 page not found\n"
        votes = witness.is_voter and witness.raft.leader_id
        reason = "" if votes else "RAFT NO LEADER" if witness.is_voter else "the witness is not a voter yet"
        status = "200 OK" if votes else "503 Service Unavailable"
        if path == "/readyz":
            return status, TEXT_CONTENT_TYPE, f"{reason or 'ok'}\n"
        if votes:
            reason = HEALTH_REASON_BY_COVERAGE[witness.covers_servers]
        return (status, JSON_CONTENT_TYPE, json.dumps({"health": str(bool(votes)).lower(), "reason": reason}))

    def _metrics(self) -> Iterator[str]:
        witness, raw = self._witness, self._witness.raft
        space = witness.space_report()
        for name, value in (
            ("etcd_server_has_leader", bool(raw.leader_id)),
            ("etcd_server_is_leader", witness.is_leader),
            ("etcd_server_is_learner", raw.is_learner),
            ("etcd_server_proposals_committed_total", raw.commit),
            ("dqlite_witness_covers_servers", witness.covers_servers),
            ("dqlite_witness_log_entries", raw.last_index - witness.log_start),
            ("dqlite_disk_free_bytes", space.free_bytes),
            ("dqlite_disk_size_bytes", space.capacity_bytes),
            ("dqlite_disk_available_bytes", max(0, space.available_bytes)),
            ("dqlite_disk_sql_floor_bytes", space.floors.sql_bytes),
            ("dqlite_disk_keys_floor_bytes", space.floors.keys_bytes),
        ):
            if value is None:
                continue  # not known yet
            series = METRIC_FAMILIES[name]
            yield format_family_header(name, series.kind, series.help_text) + format_sample(name, (), value)
