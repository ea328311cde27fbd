from __future__ import annotations

import json
from pathlib import Path

import pytest

from bench import __main__ as command
from bench import growth
from bench.blocking_client import BlockingGrpcClient
from bench.failures import CannotMeasure
from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster
from tests.kit.requirements import ETCD

KEYS = 1100  # three pages
RANGE_METHOD = "/etcdserverpb.KV/Range"


@pytest.mark.process
@pytest.mark.requires(ETCD)
def test_every_step_is_measured_on_both_products(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(growth, "REPEAT_S", 0.0)
    monkeypatch.setattr(growth, "TTL_S", 5)
    monkeypatch.setattr(growth, "MAX_LEASES", 20)
    # An election would fail a request. This timeout still allows leases of TTL_S.
    monkeypatch.setattr(growth, "QUOTA_FLAGS", (*growth.QUOTA_FLAGS, "--election-timeout=3000"))
    flags = ["growth", f"--keys={KEYS}", "--megabytes=2", "--etcd=3.5.1", f"--out={tmp_path}"]
    arguments = command.build_parser().parse_args(flags)
    assert arguments.command(arguments) == 0
    (path,) = tmp_path.glob("*-growth.json")
    rows = json.loads(path.read_text())["growth"]
    steps = (*growth.STEPS, *growth.LARGE_STEPS)
    assert [row["step"] for row in rows] == [step.title for step in steps]
    for row in rows:
        for product in ("dqlite", "etcd"):
            assert row[product]["peak_mb"] > 0
            assert {figures["errors"] for figures in row[product]["others"].values()} == {0}
    (report,) = tmp_path.glob("*-growth.md")
    assert report.read_text().count(f" | {KEYS:,} | ") == len(steps)


def test_steps_are_selected_by_title_prefix(capfd: pytest.CaptureFixture[str]) -> None:
    found = growth.select_steps("load,compaction")
    assert [step.title for step in found] == ["load, each key twice", "compaction"]
    assert growth.select_steps("") == (*growth.STEPS, *growth.LARGE_STEPS)
    arguments = command.build_parser().parse_args(["growth", "--steps=load,shrink"])
    assert arguments.command(arguments) == 2
    assert "no step begins with 'shrink'" in "".join(capfd.readouterr())


def test_a_step_that_failed_is_named_and_has_no_ratio() -> None:
    figures = {"p50_ms": 1.0, "p99_ms": 2.0, "max_ms": 3.0, "errors": 0}
    others = {"range": figures, "put": figures | {"errors": 2}}
    done = {"s": 1.5, "cpu_s": 0.5, "peak_mb": 80.4, "more_mb": 3.2, "others": others}
    line = growth.format_row({"step": "compaction", "keys": 10_000, "etcd": done})
    assert line == (
        "compaction | 10,000 | failed | 1.5 | - | failed | 0.5 | failed | 1 / 2 / 3"
        " | failed | 1 / 2 / 3, 2 errors | failed | 80 (+3)"
    )


@pytest.mark.process
def test_an_error_response_fails_the_measurement() -> None:
    with Cluster(size=1) as cluster:
        (server,) = cluster.start().members
        with BlockingGrpcClient(server.address.client, 30.0) as caller:
            future = rpc.RangeRequest(key=b"key", revision=1_000_000).SerializeToString()
            with pytest.raises(CannotMeasure, match="an error after 0 bytes"):
                caller.call(RANGE_METHOD, future)
            assert caller.call(RANGE_METHOD, rpc.RangeRequest(key=b"key").SerializeToString()).messages
