"""Server startup: opening the data directory, and creating or joining a cluster if needed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from dqlite_py.backup import restore, rollback
from dqlite_py.backup.restore import Revisions, Staged
from dqlite_py.backup.threads import beside
from dqlite_py.cluster import reset as resets
from dqlite_py.cluster.beginning import (
    Beginning,
    Origin,
    forget_the_way,
    is_known,
    load_origin,
    store,
)
from dqlite_py.cluster.first_start import FirstStart, StartMode, ignored_settings, start_mode
from dqlite_py.cluster.rotation import load_former
from dqlite_py.cluster.tokens import Token
from dqlite_py.config import Endpoint, ServerConfig
from dqlite_py.errors import CorruptFile, InvalidSetting, StartRefused
from dqlite_py.journal.datadir import RESET_FLAG_FILE, DataDir
from dqlite_py.records import dataclass
from dqlite_py.seams import Disk
from dqlite_py.server.kind import mark_kind, require_kind
from dqlite_py.server.tls import Security, secure
from dqlite_py.system import audit
from dqlite_py.system.listening import Place, require_free

T = TypeVar("T")
log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Membership:
    """The result of startup: a member's open data directory, with its token and TLS settings."""

    datadir: DataDir
    token: Token
    mode: StartMode
    security: Security
    origin: Origin | None  # how the cluster was created, if this member knows
    former_clusters: frozenset[int] = frozenset()  # this cluster's ids before its resets


async def enter_cluster(
    config: ServerConfig,
    disk: Disk,
    refused: Callable[[str], None] | None = None,
    stop: asyncio.Event | None = None,
) -> Membership:
    """Open the data directory, and create or join a cluster if it belongs to none.

    Existing data takes precedence over flags. Nothing is written before the ports are known to be
    free. The identity is stored last, so that an interrupted start begins again from scratch.

    ``on_tls_failure`` is called for failed TLS handshakes; see ``load_server_tls``. If ``stop`` is
    set while the server is waiting for others, this raises CancelledError. On any error, such as
    StartRefused or InvalidSetting, the directory's lock is released. After those two, a directory
    that this start created is also removed, unless it has bootstrap files.
    """
    if config.reset.serves:
        from dqlite_py.server.reset import require_member

        require_member(config, disk)
    is_new = not disk.exists(config.member.data_dir)
    if not DataDir.has_identity(disk, config.member.data_dir):
        await require_ports(config)
    datadir = DataDir.open(disk, config.member.data_dir)
    try:
        require_kind(datadir, witness=config.join.witness)
        rollback.finish(datadir, disk)
        restore.settle(datadir, disk)  # in case a crash interrupted a restore
        mode = start_mode(datadir.identity is not None, config.join)
        unused = [f"--{name}" for name in config.restore.given if mode is StartMode.RESUME]
        for flag in (*ignored_settings(mode, config.join), *unused):
            log.info(_ignored(flag), extra={"flag": flag})
        security = secure(config, datadir, disk, refused)
        if mode is StartMode.RESUME:
            token = _stored_token(datadir)
            await _resume(config, datadir, disk, token, security)
            origin = load_origin(datadir)
        else:
            beginning = await _begin(config, datadir, disk, security, mode, stop)
            token, origin = beginning.token, beginning.origin
        return Membership(datadir, token, mode, security, origin, resets.former_clusters(datadir))
    except BaseException as error:
        # Another process may have created or joined a cluster here since ``is_new`` was set.
        is_empty = is_new and datadir.identity is None and not is_known(datadir)
        if is_empty and isinstance(error, StartRefused | InvalidSetting):
            disk.rmtree(datadir.path)
        datadir.close()
        raise


def _ignored(flag: str) -> str:
    """Return the log message for a first-start flag that existing data makes irrelevant."""
    if flag == "--server":  # see ``config.loading``
        return (
            "nobody is joined anew: the data directory belongs to a cluster; the flag still says "
            "where this member listens and is reached, unless its peer URLs are given"
        )
    return "flag ignored: the data directory belongs to a cluster"


async def let_witness_join(config: ServerConfig, disk: Disk) -> None:
    """Join the cluster as a witness, unless the data directory already belongs to one.

    Raises the same errors as ``open_or_join_cluster``.
    """
    if config.reset.serves or config.reset.ends:
        raise StartRefused(reason="a witness has no data that a cluster could be made of")
    (await enter_cluster(config, disk)).datadir.close()


async def _resume(
    config: ServerConfig, datadir: DataDir, disk: Disk, token: Token, security: Security
) -> None:
    """Complete an interrupted first start or reset, and apply ``--force-new-cluster``."""
    forget_the_way(datadir)
    rollback.forget(datadir)
    resets.finish(datadir, disk)
    if config.reset.serves:
        await _force(config, datadir, disk, token, security)
    else:
        resets.remove_flag(datadir)


async def reset_cluster(config: ServerConfig, disk: Disk) -> list[str]:
    """Run ``--cluster-reset``: make this member a cluster of its own, and return a report.

    With ``--cluster-reset-restore-path`` the new cluster gets the data of a backup. Raises
    StartRefused, InvalidSetting or a storage error. A reset is refused if one was done since the
    last normal start, because the flag may have been left in a unit file.
    """
    from dqlite_py.server.reset import require_member, reset_alone  # imported late: rarely needed
    from dqlite_py.server.rollback import roll_back

    folder = config.member.data_dir
    require_member(config, disk)
    if config.join.restore:
        remedy = "--cluster-reset-restore-path replaces the data of an existing member"
        log.warning(_ignored("--restore"), extra={"flag": "--restore", "remedy": remedy})
    datadir = DataDir.open(disk, folder)
    try:
        require_kind(datadir, witness=False)
        rollback.finish(datadir, disk)
        restore.settle(datadir, disk)
        was_interrupted = resets.finish(datadir, disk)
        if config.reset.restore_path:
            token, security = _stored_token(datadir), secure(config, datadir, disk)
            return [*await roll_back(config, datadir, disk, token, security), *_next_steps(folder)]
        if was_interrupted:
            return ["The reset that was cut short is complete.", *_next_steps(folder)]
        if resets.is_flagged(datadir):
            raise StartRefused(
                reason="the cluster was reset already; start this server without --cluster-reset. "
                f"To reset it again all the same, remove {folder}/{RESET_FLAG_FILE} before"
            )
        security = secure(config, datadir, disk)
        done = await reset_alone(config, datadir, disk, _stored_token(datadir), security)
        return [*done.lines(), *_next_steps(folder)]
    finally:
        datadir.close()


def _next_steps(folder: str) -> list[str]:
    others = (
        "Then, on each other server and witness, move the data directory away and start it. It "
        "joins as a new member, through its --initial-cluster or through --server and --token."
    )
    return [f"Next: start this server as usual, on {folder}, without --cluster-reset.", others]


async def _force(
    config: ServerConfig, datadir: DataDir, disk: Disk, token: Token, security: Security
) -> None:
    """Apply ``--force-new-cluster``: reset the cluster, unless an earlier start already did."""
    if resets.is_flagged(datadir):
        why = "it was done at an earlier start; leave the flag out"
        log.warning("flag ignored", extra={"flag": "--force-new-cluster", "reason": why})
        return
    from dqlite_py.server.reset import reset_alone

    done = await reset_alone(config, datadir, disk, token, security)
    for line in done.lines():
        log.warning("cluster reset", extra={"reason": line})


async def _begin(
    config: ServerConfig,
    datadir: DataDir,
    disk: Disk,
    security: Security,
    mode: StartMode,
    stop: asyncio.Event | None,
) -> Beginning:
    """Create or join a cluster and store the initial state.

    A new cluster starts from ``--restore``, if given.
    """
    if config.join.token and security.enrollment is not None:
        # The other servers of --initial-cluster need the CA before the cluster can be created.
        security.serve_enrollment(Token.parse(config.join.token))
    staged = await _unless(stop, _staged(config, datadir, disk))
    first = FirstStart(
        config,
        datadir,
        peers=security.peers,
        joining=security.joining,
        authority=b"" if security.authority is None else security.authority.pem(),
    )
    beginning = await _unless(stop, first.begin(mode))
    if staged is not None and beginning.manifest.index:
        beginning = restore.begin_with(beginning, staged)
    elif staged is not None:
        log.warning("snapshot not used: the cluster is there and lets this server back in")
        disk.rmtree(staged.folder)
    mark_kind(datadir, witness=config.join.witness)
    store(datadir, disk, beginning)
    restore.settle(datadir, disk)
    if staged is not None and beginning.manifest.index:
        audit.write("cluster.restore", cluster=f"{beginning.identity.cluster_id:x}")
    _tell(beginning)
    return beginning


async def _staged(config: ServerConfig, datadir: DataDir, disk: Disk) -> Staged | None:
    """Unpack the snapshot of ``--restore`` into the data directory; None without that flag."""
    join = config.join
    if not join.restore:
        return None
    from dqlite_py.server.restore_source import backup_of

    backup = backup_of(config, join.restore)
    revisions = Revisions(join.bump_revision, join.mark_compacted)
    staged = await beside(partial(restore.stage, datadir, disk, backup, revisions))
    fields = {"path": join.restore, "timeline": f"{staged.saved_cluster_id:x}"}
    log.info(
        "snapshot unpacked",
        extra={**fields, "index": staged.saved_index, "revision": staged.revision},
    )
    return staged


async def _unless(stop: asyncio.Event | None, work: Coroutine[Any, Any, T]) -> T:
    """Await ``work`` and return its result.

    If ``stop`` is set first, cancel it and raise CancelledError.
    """
    working = asyncio.ensure_future(work)
    waiting: list[asyncio.Future[Any]] = [working]
    if stop is not None:
        waiting.append(asyncio.ensure_future(stop.wait()))
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            raise asyncio.CancelledError
        return working.result()
    finally:
        for one in waiting:
            one.cancel()
        await asyncio.wait(waiting)


def _tell(beginning: Beginning) -> None:
    identity = beginning.identity
    log.info(
        "cluster founded" if beginning.manifest.index else "joined a cluster",
        extra={"cluster": f"{identity.cluster_id:x}", "member": f"{identity.member_id:x}"},
    )


async def require_ports(config: ServerConfig) -> None:
    """Raise StartRefused if one of the configured listen addresses is in use."""
    own, serving = config.member, config.serving
    places = []
    for setting, urls in (
        ("listen-client-urls", () if config.join.witness else own.listen_client_urls),
        ("listen-peer-urls", own.listen_peer_urls),
        ("listen-metrics-urls", own.listen_metrics_urls if own.metrics_must_listen else ()),
        ("listen-client-http-urls", serving.http_urls),
    ):
        for url in urls:
            endpoint = Endpoint.parse(setting, url)
            if not endpoint.is_unix:  # an existing socket file is replaced
                places.append(Place(endpoint.host, endpoint.port, setting))
    await require_free(places, reuse_port=serving.reuse_port)


def _stored_token(datadir: DataDir) -> Token:
    text = datadir.load_token()
    if text is None:
        raise CorruptFile(path=datadir.token_path, detail="the cluster's token is missing")
    former = load_former(datadir.path)
    if former is not None:
        audit.write("token.rotate")
        log.warning(
            "the former secret is accepted too",
            extra={"remedy": "once all members have the new one, run `dqlite-py token forget`"},
        )
    return replace(Token.parse(text), former=former)
