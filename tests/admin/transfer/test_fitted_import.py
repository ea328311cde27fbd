"""The import for a particular server, compared with a model of the data and of the server's limits."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from dqlite_py.admin.progress import progress_bar
from dqlite_py.admin.transfer.fitted_import import SourceFile, import_for_server
from dqlite_py.admin.transfer.keyspace import TransferRefused, summarize
from dqlite_py.admin.transfer.limits import QUOTA_FLAG, REQUEST_FLAG, Fit, ServerLimits
from dqlite_py.cli.main import main
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.validation import request_overhead_bytes
from dqlite_py.pb import rpc_pb2
from tests.admin.transfer.kine_writer import KineWriter
from tests.admin.transfer.reading import keyspace
from tests.kit.requirements import MOUNTS, requires

KIB, MIB = 1 << 10, 1 << 20
UNLIMITED = ServerLimits(-1, 8 * MIB, frozenset())


class Imported(NamedTuple):
    fit: Fit
    objects: dict[bytes, tuple[int, bytes]]  # the revision and the value of each live key
    revision: int
    changes: int
    size_bytes: int


def run_import(source: SourceFile, limits: ServerLimits, directory: Path, scratch: Path | None = None) -> Imported:
    (snapshot := directory / "restore.zip").unlink(missing_ok=True)
    fit = import_for_server(source, str(snapshot), limits, str(directory / "data"), progress_bar)
    extracted = (scratch or directory) / "etcd.sqlite"
    with closing(keyspace(snapshot, extracted.parent)) as session:
        assert session.pragma("integrity_check") == "ok"
        rows = store.select_range(session, b"\0", store.OPEN_RANGE_END, store.UNBOUNDED_ID, with_value=True)
        objects = {row.key: (row.mod_revision, row.value) for row in rows}
        changes = session.execute("SELECT COUNT(*) FROM revisions").get
        imported = Imported(fit, objects, summarize(session).revision, changes, extracted.stat().st_size)
    extracted.unlink()
    return imported


def write_history(path: Path, random: Random) -> tuple[dict[bytes, tuple[int, bytes]], int]:
    """Write a random table of kine, and return its live objects and its revision."""
    with closing(KineWriter(path, 0)) as writer:
        objects = {b"/registry/health": (writer.revision, b'{"health":"true"}')}
        names, largest_bytes = random.choice((2, 10, 200)), random.choice((3, 20, 60)) * KIB
        for _ in range(random.randrange(20, 150)):
            name = f"/registry/{random.choice(('pods', 'secrets'))}/default/{random.randrange(names)}"
            if name.encode() in objects and random.random() < 0.2:
                writer.delete(name)
                del objects[name.encode()]
            else:
                value = random.randbytes(random.choice((100, random.randrange(largest_bytes))))
                (writer.update if name.encode() in objects else writer.create)(name, value)
                objects[name.encode()] = writer.revision, value
            if random.random() < 0.01:
                writer.compact(writer.revision)
        return objects, writer.revision


def as_etcd_snapshot(state: Path) -> Path:
    assert main(["import", "kine", str(state), f"{state}.zip"]) == 0
    assert main(["export", "etcd", f"{state}.zip", f"{state}.etcd"]) == 0
    return Path(f"{state}.etcd")


def frozen_keys(imported: Imported, limit_bytes: int) -> list[bytes]:
    """Return the keys whose update by kube-apiserver a server would refuse, the largest first."""
    sizes = {}
    for key, (_, value) in imported.objects.items():
        update = rpc_pb2.TxnRequest()
        update.compare.add(key=key, target=rpc_pb2.Compare.MOD, mod_revision=1 << 40)
        update.success.add(request_put=rpc_pb2.PutRequest(key=key, value=value, lease=1 << 62))
        update.failure.add(request_range=rpc_pb2.RangeRequest(key=key))
        sizes[key] = update.ByteSize() + request_overhead_bytes(limit_bytes)
    return sorted((key for key in sizes if sizes[key] > limit_bytes), key=sizes.get, reverse=True)


def changed(limits: ServerLimits, values: dict[str, int]) -> ServerLimits:
    quota_bytes, request_bytes = values.get(QUOTA_FLAG, limits[0]), values.get(REQUEST_FLAG, limits[1])
    return ServerLimits(quota_bytes, request_bytes, limits.fixed_flags | values.keys())


def check_against_model(source: SourceFile, whole: Imported, limits: ServerLimits, directory: Path) -> None:
    result = run_import(source, limits, directory)
    fit, frozen = result.fit, frozen_keys(whole, limits.max_request_bytes)
    assert (result.objects, result.revision) == (whole.objects, whole.revision)
    assert not fit.raised.keys() & limits.fixed_flags
    assert all(any(f"--{name}" in note for note in fit.notes) for name in fit.raised)
    is_roomy = limits.quota_bytes < 0 or whole.size_bytes <= 0.8 * limits.quota_bytes
    if is_roomy or not source.may_lose_history:
        assert result.changes == whole.changes
    else:
        assert result.changes <= len(whole.objects) + 1  # a deletion at the newest revision stays
    assert (result.changes < whole.changes) == any("ompacted" in note for note in fit.notes)
    if is_roomy and not frozen_keys(whole, limits.max_request_bytes - 64):
        assert (fit.raised, fit.warnings, fit.obstacles) == ({}, [], [])
    if frozen:
        assert frozen[0].decode() in " ".join(fit.notes + fit.obstacles)
    if fit.obstacles:
        advice = {name: int(value) for name, value in re.findall(r"--([a-z-]+)=(\d+)", " ".join(fit.obstacles))}
        assert advice.keys() <= limits.fixed_flags
        assert QUOTA_FLAG not in advice or result.size_bytes > 0.9 * limits.quota_bytes
        result = run_import(source, limits := changed(limits, advice), directory)
        assert not result.fit.obstacles
    limits = changed(limits, result.fit.raised)
    assert not frozen_keys(result, limits.max_request_bytes)
    assert limits.quota_bytes < 0 or result.size_bytes <= (0.9 if result.fit.warnings else 0.8) * limits.quota_bytes + 1
    repeated = run_import(source, limits, directory).fit  # as after an interruption that has left the raised limits
    assert (repeated.raised, repeated.obstacles) == ({}, [])


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 60))])
def test_imported_data_fits_the_server_or_the_advice_makes_it_fit(seed: int, tmp_path: Path) -> None:
    random, state = Random(seed), tmp_path / "state.db"
    model = write_history(state, random)
    source = SourceFile("kine", str(state))
    if seed % 2:
        source = SourceFile("etcd", str(as_etcd_snapshot(state)), is_k3s_data=seed % 4 == 1)
    whole = run_import(source, UNLIMITED, tmp_path)
    assert (whole.objects, whole.revision) == model
    largest_bytes = max(KIB, *(len(value) for _, value in whole.objects.values()))
    for _ in range(4):
        quota_bytes = int(whole.size_bytes * random.choice((-1, 0.1, 0.5, 1, 1.2, 3)))
        request_bytes = random.choice((KIB, largest_bytes + random.randrange(250), MIB))
        fixed = frozenset(name for name in (QUOTA_FLAG, REQUEST_FLAG) if random.random() < 0.5)
        check_against_model(source, whole, ServerLimits(quota_bytes, request_bytes, fixed), tmp_path)


@contextmanager
def small_disk(directory: Path, size_bytes: int) -> Iterator[Path]:
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", directory], check=True)


@pytest.mark.extended
@pytest.mark.parametrize("free_mib", [4, 40])
def test_an_import_succeeds_after_the_advised_space_is_freed(free_mib: int, tmp_path: Path) -> None:
    requires(MOUNTS)
    with closing(KineWriter(tmp_path / "state.db", 0)) as writer:
        for number in range(5):
            writer.create(f"/registry/secrets/default/{number}", bytes(MIB))
    source = SourceFile("kine", str(tmp_path / "state.db"))
    with small_disk(tmp_path / "disk", 200 * MIB) as disk, (disk / "filler").open("wb") as filler:

        def leave_free(size_mib: float) -> None:
            filler.truncate(0)
            subprocess.run(
                ["fallocate", "-l", str(shutil.disk_usage(disk).free - int(size_mib * MIB)), filler.name], check=True
            )

        leave_free(free_mib)
        if free_mib < 5:
            with pytest.raises(TransferRefused) as refusal:
                run_import(source, UNLIMITED, disk, tmp_path)
            assert [path.name for path in disk.iterdir()] == ["filler"]
            leave_free(float(re.findall(r"([\d.]+) MiB", refusal.value.reason)[-1]))
        else:
            (obstacle,) = run_import(source, UNLIMITED, disk, tmp_path).fit.obstacles
            assert str(disk) in obstacle
            leave_free(free_mib + float(re.findall(r"([\d.]+) MiB", obstacle)[-1]))
        assert not run_import(source, UNLIMITED, disk, tmp_path).fit.obstacles


@pytest.mark.extended
def test_history_that_does_not_fit_the_disk_is_compacted(tmp_path: Path) -> None:
    requires(MOUNTS)
    with closing(KineWriter(tmp_path / "state.db", 0)) as writer:
        for _ in range(16):
            writer.create("/registry/pods/default/one", bytes(MIB))
            writer.delete("/registry/pods/default/one")
        with small_disk(tmp_path / "disk", 56 * MIB) as disk:
            result = run_import(SourceFile("kine", str(tmp_path / "state.db")), UNLIMITED, disk, tmp_path)
    assert (result.fit.obstacles, list(result.objects)) == ([], [b"/registry/health"])
    assert result.size_bytes < MIB
