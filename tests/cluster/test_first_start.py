"""An interrupted or concurrent first start leaves a data directory that can be started."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

import pytest

from dqlite_py.cluster import first_start, initial_state, tokens
from dqlite_py.cluster.first_start import StartMode
from dqlite_py.cluster.initial_state import MemberWithoutData
from dqlite_py.cluster.join_protocol import JoinResponse
from dqlite_py.errors import DiskFailed, StartRefused
from dqlite_py.lib.config import ServerConfig, load
from dqlite_py.replica.contract import Member
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.server import startup
from dqlite_py.server.startup import open_or_join_cluster
from tests.kit.simulation.cluster import SMALL_STORAGE
from tests.kit.simulation.disk import PowerCut, SimulatedDisk

MEMBERS = (
    Member(6, "n1", ("http://a:2380",), ("http://a:2379",), False),
    Member(7, "n2", ("http://b:2380",), (), True),
)
FOUNDER_CONFIG = load({"data-dir": "place/data"}, {}, {})
JOINER_CONFIG = load(
    {"name": "n2", "data-dir": "place/data", "server": "http://127.0.0.1:2379", "token": "secret"}, {}, {}
)
MAX_DISK_OPERATIONS = 60  # more disk operations than a first start makes


class SmallStorage:
    @staticmethod
    def open(disk: SimulatedDisk, path: str, manifest: LogManifest, _limits: None) -> RaftStorage:
        return RaftStorage.open(disk, path, manifest, SMALL_STORAGE)


@pytest.fixture(autouse=True)
def no_network(monkeypatch: pytest.MonkeyPatch) -> None:
    async def free(_config: ServerConfig) -> None:
        return

    async def joined(*_: Any, **__: Any) -> JoinResponse:
        return JoinResponse(5, 7, MEMBERS)

    async def nobody(*_: Any) -> None:
        return

    monkeypatch.setattr(startup, "require_free_ports", free)
    monkeypatch.setattr(first_start, "detect_existing_cluster", nobody)
    monkeypatch.setattr(first_start, "join_cluster", joined)
    monkeypatch.setattr(initial_state, "RaftStorage", SmallStorage)
    monkeypatch.setattr(tokens, "PBKDF2_ROUNDS", 1)


def start(disk: SimulatedDisk, config: ServerConfig) -> StartMode:
    found = asyncio.run(open_or_join_cluster(config, disk))
    found.datadir.close()
    return found.start_mode


@pytest.mark.parametrize("config", [FOUNDER_CONFIG, JOINER_CONFIG], ids=["founds", "joins"])
def test_a_first_start_can_be_repeated_after_a_power_cut_at_any_moment(config: ServerConfig) -> None:
    for cut in range(MAX_DISK_OPERATIONS):
        disk = SimulatedDisk(Random(cut))
        disk.cut_power_at = cut
        try:
            start(disk, config)
        except PowerCut:
            pass
        else:
            assert cut > 0
        disk.crash()
        start(disk, config)
        disk.crash()
        assert start(disk, config) is StartMode.RESUME


@pytest.mark.parametrize("config", [FOUNDER_CONFIG, JOINER_CONFIG], ids=["founds", "joins"])
def test_a_full_disk_during_a_first_start_raises_disk_failed(config: ServerConfig) -> None:
    for failing in range(MAX_DISK_OPERATIONS):
        disk = SimulatedDisk(Random(failing))
        left = iter(range(failing))

        def fault(operation: str, path: str, left: Any = left) -> OSError | None:
            changes = operation in {"create", "mkdir", "pwrite", "fdatasync", "sync_dir"}
            return OSError(28, "No space left", path) if changes and next(left, -1) < 0 else None

        disk.fault = fault
        try:
            start(disk, config)
        except DiskFailed:
            disk.fault = None
            start(disk, config)


def test_a_failed_start_keeps_a_cluster_that_another_process_created_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk(Random(1))
    free = startup.require_free_ports

    async def slowly(config: ServerConfig) -> None:
        monkeypatch.setattr(startup, "require_free_ports", free)
        (await open_or_join_cluster(FOUNDER_CONFIG, disk)).datadir.close()

    def refuse(*_: Any) -> None:
        raise StartRefused(reason="a certificate is not there")

    monkeypatch.setattr(startup, "require_free_ports", slowly)
    secure = startup.load_server_tls
    monkeypatch.setattr(
        startup,
        "load_server_tls",
        lambda *given: refuse() if disk.exists(f"{FOUNDER_CONFIG.member.data_dir}/token") else secure(*given),
    )
    with pytest.raises(StartRefused):
        start(disk, FOUNDER_CONFIG)
    monkeypatch.setattr(startup, "load_server_tls", secure)
    assert start(disk, FOUNDER_CONFIG) is StartMode.RESUME


BOOTSTRAP_CONFIG = load(
    {
        "name": "n1",
        "data-dir": "place/data",
        "listen-peer-urls": "http://127.0.0.1:0",
        "initial-advertise-peer-urls": "http://127.0.0.1:1",
        "initial-cluster": "n1=http://127.0.0.1:1,n2=http://127.0.0.1:2",
        "token": "open-sesame",
    },
    {},
    {},
)


@pytest.mark.parametrize("config", [BOOTSTRAP_CONFIG, JOINER_CONFIG], ids=["gathers", "joins"])
def test_a_start_that_waits_for_other_servers_can_be_stopped(
    monkeypatch: pytest.MonkeyPatch, config: ServerConfig
) -> None:
    async def never(*_: Any, **__: Any) -> JoinResponse:
        return await asyncio.get_running_loop().create_future()

    monkeypatch.setattr(first_start, "join_cluster", never)
    disk = SimulatedDisk(Random(1))

    async def main() -> None:
        stop = asyncio.Event()
        starting = asyncio.ensure_future(open_or_join_cluster(config, disk, None, stop))
        await asyncio.wait([starting], timeout=0.2)
        assert not starting.done()
        stop.set()
        await asyncio.wait([starting])
        assert starting.cancelled()

    asyncio.run(main())
    disk.lock(f"{config.member.data_dir}/LOCK")()  # the lock has been released


def test_a_server_that_a_cluster_has_dialled_never_creates_a_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    async def seen(*_: Any) -> MemberWithoutData:
        return MemberWithoutData(0xC, 0xD)

    async def nobody(*_: Any) -> None:
        return

    disk = SimulatedDisk(Random(1))
    monkeypatch.setattr(first_start, "detect_existing_cluster", seen)
    with pytest.raises(StartRefused, match=r"member remove d`.*--server"):
        start(disk, FOUNDER_CONFIG)
    monkeypatch.setattr(first_start, "detect_existing_cluster", nobody)  # the member has been removed
    disk.crash()
    with pytest.raises(StartRefused, match=r"missed\.json"):
        start(disk, FOUNDER_CONFIG)
    assert start(disk, JOINER_CONFIG) is StartMode.JOIN
    assert not disk.exists(f"{JOINER_CONFIG.member.data_dir}/missed.json")
