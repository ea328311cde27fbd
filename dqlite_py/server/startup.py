"""Server startup: opening the data directory, and creating or joining a cluster if needed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from dqlite_py.backup.restore import new_cluster as restore
from dqlite_py.backup.restore import rollback
from dqlite_py.backup.restore.new_cluster import Carryover, RestoreSource, StagedDatabases
from dqlite_py.backup.restore.side_effects import describe_restore
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.cluster import initial_state
from dqlite_py.cluster import reset as resets
from dqlite_py.cluster.first_start import FirstStart, StartMode, choose_start_mode, ignored_settings
from dqlite_py.cluster.former_cluster import FormerClusterFile, is_still_running, may_create_cluster_alone
from dqlite_py.cluster.initial_state import ClusterOrigin, InitialState
from dqlite_py.cluster.token_rotation import load_member_token
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import InvalidSetting, StartRefused
from dqlite_py.lib.config import Endpoint, ServerConfig
from dqlite_py.lib.seams import Disk
from dqlite_py.lib.system import audit
from dqlite_py.lib.system.listening import ListenAddress, require_addresses_free, require_socket_path_usable
from dqlite_py.lib.system.network import TcpNetwork
from dqlite_py.replica.journal.datadir import RESET_FLAG_FILE, DataDir
from dqlite_py.server.address_follower import config_for_joining
from dqlite_py.server.datadir_kind import require_datadir_kind, store_datadir_kind
from dqlite_py.server.tls import ServerTls, load_server_tls

T = TypeVar("T")
log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class MemberStartupResult:
    """The result of startup: a member's open data directory, with the cluster token and the TLS
    settings.
    """

    datadir: DataDir
    token: ClusterToken
    start_mode: StartMode
    tls: ServerTls
    origin: ClusterOrigin | None  # how the cluster was created, if this member knows
    former_cluster_ids: frozenset[int] = frozenset()  # this cluster's ids before its resets
    is_founding: bool = False  # this start created the cluster, alone or with other servers


async def open_or_join_cluster(
    config: ServerConfig,
    disk: Disk,
    on_tls_failure: Callable[[str], None] | None = None,
    stop: asyncio.Event | None = None,
) -> MemberStartupResult:
    """Open the data directory. If it does not belong to a cluster yet, create or join one.

    Existing data takes precedence over flags. Nothing is written before the ports are known to be
    free. The member's identity is stored last, so that an interrupted first start begins again from
    scratch.

    ``on_tls_failure`` is called for each failed TLS handshake. If ``stop`` is set while the server
    is waiting for other servers, this raises CancelledError.

    Any error releases the lock on the directory. After StartRefused or InvalidSetting, a directory
    that this call created is also removed, unless it holds the state of an unfinished cluster
    bootstrap.
    """
    if config.reset.reset_and_serve:
        from dqlite_py.server.reset_command import require_member_data

        require_member_data(config, disk)
    is_new = not disk.exists(config.member.data_dir)
    is_member = DataDir.has_identity(disk, config.member.data_dir)
    if not is_member:
        await require_free_ports(config)
    datadir = DataDir.open(disk, config.member.data_dir)
    try:
        require_datadir_kind(datadir, witness=config.join.witness)
        if is_member:  # after the lock, whose error says more if this server is already running
            await require_free_ports(config)
        _require_usable_socket_paths(config)  # they may be inside the data directory
        rollback.finish_in_place_restore(datadir, disk)
        restore.install_staged_databases(datadir, disk)  # in case a crash interrupted a restore
        mode = choose_start_mode(datadir.identity is not None, config.join)
        unused = [f"--{name}" for name in config.restore.given_flag_names if mode is StartMode.RESUME]
        for flag in (*ignored_settings(mode, config.join), *unused):
            log.info(_ignored_flag_message(flag), extra={"flag": flag})
        security = load_server_tls(config, datadir, disk, on_tls_failure)
        if mode is StartMode.RESUME:
            token = _stored_token(datadir, config.join.token)
            await _resume(config, datadir, disk, token, security)
            origin, is_founding = initial_state.load_origin(datadir), False
        else:
            state = await _first_start(config, datadir, disk, security, mode, stop)
            token, origin, is_founding = state.token, state.origin, bool(state.manifest.index)
        return MemberStartupResult(
            datadir, token, mode, security, origin, resets.former_cluster_ids(datadir), is_founding
        )
    except BaseException as error:
        # Another process may have created or joined a cluster here since ``is_new`` was set.
        is_empty = is_new and datadir.identity is None and not initial_state.has_bootstrap_files(datadir)
        if is_empty and isinstance(error, StartRefused | InvalidSetting):
            disk.rmtree(datadir.path)
        datadir.close()
        raise


def _ignored_flag_message(flag: str) -> str:
    """Return the log message which says that ``flag`` is ignored, because the data directory
    already belongs to a cluster.
    """
    if flag == "--server":  # see ``config.loading``
        return (
            "not joining again: the data directory already belongs to a cluster. The flag still "
            "determines this member's peer URLs, unless they are set explicitly"
        )
    return "flag ignored: the data directory already belongs to a cluster"


async def join_as_witness(config: ServerConfig, disk: Disk) -> None:
    """Join the cluster as a witness (a voter without databases), unless the data directory already
    belongs to a cluster.

    Raises StartRefused or InvalidSetting if the witness cannot join.
    """
    if config.reset.reset_and_serve or config.reset.reset_and_exit:
        raise StartRefused(
            reason="cannot reset the cluster from a witness, which stores no databases. Run the reset on a server"
        )
    (await open_or_join_cluster(config, disk)).datadir.close()


async def _resume(config: ServerConfig, datadir: DataDir, disk: Disk, token: ClusterToken, security: ServerTls) -> None:
    """Prepare a data directory that already belongs to a cluster for another start.

    This completes a first start or a cluster reset that was interrupted, and applies
    ``--force-new-cluster`` if that flag is given.
    """
    initial_state.remove_bootstrap_files(datadir)
    rollback.delete_restore_record(datadir)
    resets.finish_interrupted_reset(datadir, disk)
    if config.reset.reset_and_serve:
        await _force_new_cluster(config, datadir, disk, token, security)
    else:
        resets.remove_reset_flag(datadir)


async def reset_cluster(config: ServerConfig, disk: Disk) -> list[str]:
    """Run ``--cluster-reset``: turn this member into a single-member cluster, and return a report
    for the operator.

    With ``--cluster-reset-restore-path``, the new cluster gets the data of a backup. A second reset
    without a normal start in between is refused, because the flag may have been left in a systemd
    unit by mistake. Raises StartRefused, InvalidSetting or a storage error.
    """
    # Imported late: rarely needed.
    from dqlite_py.server.reset_command import require_member_data, reset_if_safe
    from dqlite_py.server.rollback_command import roll_back_to_backup

    directory = config.member.data_dir
    require_member_data(config, disk)
    if config.join.restore:
        remedy = "--cluster-reset-restore-path replaces the data of an existing member"
        log.warning(_ignored_flag_message("--restore"), extra={"flag": "--restore", "remedy": remedy})
    datadir = DataDir.open(disk, directory)
    try:
        require_datadir_kind(datadir, witness=False)
        rollback.finish_in_place_restore(datadir, disk)
        restore.install_staged_databases(datadir, disk)
        was_interrupted = resets.finish_interrupted_reset(datadir, disk)
        if config.reset.restore_path:
            token, security = _stored_token(datadir), load_server_tls(config, datadir, disk)
            return [*await roll_back_to_backup(config, datadir, disk, token, security), *_next_steps(directory)]
        if was_interrupted:
            return ["Completed the interrupted reset.", *_next_steps(directory)]
        if resets.has_reset_flag(datadir):
            raise StartRefused(
                reason="the cluster has already been reset; start this server without --cluster-reset. To reset it "
                f"again, first delete {directory}/{RESET_FLAG_FILE}"
            )
        security = load_server_tls(config, datadir, disk)
        report = await reset_if_safe(config, datadir, disk, _stored_token(datadir), security)
        return [*report, *_next_steps(directory)]
    finally:
        datadir.close()


def _next_steps(directory: str) -> list[str]:
    others = (
        "Then, on each other server and witness, move the data directory away and start it. It "
        "joins as a new member, through its --initial-cluster or through --server and --token."
    )
    # cli/recovery/ replaces the report from "Next:" on.
    return [f"Next: start this server as usual, on {directory}, without --cluster-reset.", others]


async def _force_new_cluster(
    config: ServerConfig, datadir: DataDir, disk: Disk, token: ClusterToken, security: ServerTls
) -> None:
    """Apply ``--force-new-cluster``: reset the cluster, unless an earlier start already did."""
    if resets.has_reset_flag(datadir):
        why = "the cluster was already reset at an earlier start; remove the flag"
        log.warning("flag ignored", extra={"flag": "--force-new-cluster", "reason": why})
        return
    from dqlite_py.server.reset_command import reset_if_safe

    for line in await reset_if_safe(config, datadir, disk, token, security):
        log.warning("cluster reset", extra={"reason": line})


async def _first_start(
    config: ServerConfig, datadir: DataDir, disk: Disk, security: ServerTls, mode: StartMode, stop: asyncio.Event | None
) -> InitialState:
    """Create or join a cluster, and store the member's initial state in the empty data directory.

    A newly created cluster starts with the data of the backup that ``--restore`` names, or that
    ``--auto-restore`` finds.
    Raises StartRefused instead of creating a cluster where this server belonged to another one.
    """
    record = FormerClusterFile(config, disk)
    former = record.load() if may_create_cluster_alone(config) else None
    if former is not None and former.is_removed:
        raise record.refusal(former)
    if config.join.token and security.enrollment is not None:
        # The other servers of --initial-cluster need the CA before the cluster can be created.
        security.serve_enrollment(ClusterToken.parse(config.join.token))
    first = FirstStart(
        await config_for_joining(config, disk, security),
        datadir,
        peers=security.peer_tls,
        joining=security.join_files,
        authority=b"" if security.client_ca is None else security.client_ca.pem(),
    )
    state = await _cancel_on_stop(stop, first.obtain_initial_state(mode))
    if former is not None and state.manifest.index:
        probing = is_still_running(former, TcpNetwork(security.peer_tls), config.join.token)
        if await _cancel_on_stop(stop, probing):
            raise record.refusal(former)
    # The backup is unpacked last, so that a start that is refused has written almost nothing.
    staged = await _cancel_on_stop(stop, _stage_requested_backup(config, datadir, disk, state))
    if staged is not None:
        # Only this server has the restored data, so the other servers join as learners.
        state = restore.initial_state_with_databases(state.as_sole_founder(), staged)
    store_datadir_kind(datadir, witness=config.join.witness)
    initial_state.store_initial_state(datadir, disk, state)
    record.delete()
    restore.install_staged_databases(datadir, disk)
    if staged is not None:
        audit.log_event("cluster.restore", cluster=f"{state.identity.cluster_id:x}")
        if staged.content_note:
            log.info("cluster restored", extra={"detail": staged.content_note})
        for paragraph in describe_restore(staged.external_access, None):
            log.warning("cluster restored", extra={"reason": paragraph})
    _log_first_start(state)
    return state


async def _stage_requested_backup(
    config: ServerConfig, datadir: DataDir, disk: Disk, state: InitialState
) -> StagedDatabases | None:
    """Unpack the backup that ``--restore`` or ``--auto-restore`` selects, if any. A server that joins needs none."""
    if config.join.auto_restore and state.creates_cluster:
        return await _stage_newest_backup(config, datadir, disk)
    if not config.join.restore:
        return None
    if not state.manifest.index:
        log.warning("--restore ignored: the cluster still exists, and this server is rejoining it")
        return None
    from dqlite_py.backup.storage.s3_client import trust_endpoint
    from dqlite_py.server.restore_source import build_restore_source

    trust_endpoint()
    return await _stage_backup(config, datadir, disk, build_restore_source(config, config.join.restore))


async def _stage_newest_backup(config: ServerConfig, datadir: DataDir, disk: Disk) -> StagedDatabases | None:
    """Unpack the backup that ``--auto-restore`` finds. Returns None if the destination is empty."""
    from dqlite_py.server.auto_restore import AutoRestore

    staged = await AutoRestore(config).stage_newest(partial(_stage_backup, config, datadir, disk))
    if staged is None:
        log.info("no backup to restore: the destination is empty", extra={"path": config.snapshots.directory})
    return staged


async def _stage_backup(config: ServerConfig, datadir: DataDir, disk: Disk, backup: RestoreSource) -> StagedDatabases:
    """Unpack a backup into a temporary place in the data directory."""
    carryover = Carryover(config.join.bump_revision)
    staged = await run_in_backup_thread(partial(restore.stage_backup, datadir, disk, backup, carryover))
    fields = {"path": backup.path, "timeline": f"{staged.saved_cluster_id:x}", "index": staged.saved_index}
    log.info("snapshot unpacked", extra={**fields, "revision": staged.external_access.revision})
    return staged


async def _cancel_on_stop(stop: asyncio.Event | None, work: Coroutine[Any, Any, T]) -> T:
    """Await ``work`` and return its result.

    If the ``stop`` event is set first, cancel ``work`` and raise CancelledError.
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
        for future in waiting:
            future.cancel()
        await asyncio.wait(waiting)


def _log_first_start(state: InitialState) -> None:
    identity = state.identity
    log.info(
        "created a cluster" if state.manifest.index else "joined a cluster",
        extra={"cluster": f"{identity.cluster_id:x}", "member": f"{identity.member_id:x}"},
    )


async def require_free_ports(config: ServerConfig) -> None:
    """Raise StartRefused if one of the configured listen addresses is in use."""
    own, serving = config.member, config.serving
    places = []
    for setting, urls in (
        ("listen-client-urls", () if config.join.witness else own.listen_client_urls),
        ("listen-peer-urls", own.listen_peer_urls),
        ("listen-metrics-urls", own.listen_metrics_urls if own.metrics_port_required else ()),
        ("listen-client-http-urls", () if config.join.witness else serving.http_urls),
    ):
        for url in urls:
            endpoint = Endpoint.parse(setting, url)
            if not endpoint.is_unix:  # an existing socket file is replaced
                places.append(ListenAddress(endpoint.host, endpoint.port, setting, endpoint.uses_tls))
    await require_addresses_free(places, reuse_port=serving.reuse_port)


def _require_usable_socket_paths(config: ServerConfig) -> None:
    """Raise StartRefused if a Unix socket for clients cannot be created."""
    for url in () if config.join.witness else config.member.listen_client_urls:
        endpoint = Endpoint.parse("listen-client-urls", url)
        if endpoint.is_unix:
            require_socket_path_usable(endpoint.path, "listen-client-urls")


def _stored_token(datadir: DataDir, given: str = "") -> ClusterToken:
    token = load_member_token(datadir)
    if token.former is not None:
        audit.log_event("token.rotate")
        log.warning(
            "token rotation is unfinished: the previous token is still accepted",
            extra={"remedy": "once all members have the new token, run `dqlite-py token forget`"},
        )
    # A secret has no colon, and ends the full form of a token. Parsing would cost a key derivation.
    if given and given.rpartition(":")[2] not in (one.text for one in token.accepted_tokens):
        log.warning(
            "the given token is ignored, because the data directory has another; a rejoin with it would fail",
            extra={
                "remedy": "pass the token that `dqlite-py token` prints, or change that with `dqlite-py token rotate`"
            },
        )
    return token
