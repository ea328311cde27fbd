from __future__ import annotations

import json
import platform
import sys
from pathlib import Path
from typing import Any

import pytest

from bench import __main__ as command
from bench.failures import CannotMeasure


def run(tmp_path: Path, *more: str) -> int:
    arguments = command.build_parser().parse_args(["run", "--rounds=1", f"--out={tmp_path}", *more])
    result: int = arguments.command(arguments)
    return result


def written(tmp_path: Path) -> dict[str, Any]:
    (path,) = tmp_path.glob("*.json")
    found: dict[str, Any] = json.loads(path.read_text())
    return found


@pytest.mark.parametrize("flag", ["--only=troughput", "--products=etcd2"])
def test_an_unknown_name_is_refused(flag: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(tmp_path, flag) == 2
    assert flag.partition("=")[2] in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("flag", ["--rounds=0", "--writers=1,0", "--seconds=nan", "--cores=-1", "--objects=1.5"])
def test_a_size_that_would_measure_nothing_is_refused(flag: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        command.build_parser().parse_args(["small-machines", flag])
    assert f"argument {flag.partition('=')[0]}: " in capsys.readouterr().err


def test_a_server_that_fails_to_start_is_reported_and_fails_the_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(*_: object) -> tuple[float, float]:
        raise CannotMeasure("n1 ended with 1")

    monkeypatch.setattr(command, "cold_start_s", refuse)
    assert run(tmp_path, "--only=start", "--products=dqlite") == 1
    assert "dqlite: start: CannotMeasure: n1 ended with 1" in capsys.readouterr().out
    assert written(tmp_path)["cold_start_s"] == {"dqlite": []}


def test_an_interrupted_run_reports_its_partial_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    timings = iter([(0.3, 0.4)])
    monkeypatch.setattr(command, "cold_start_s", lambda _: next(timings))
    with pytest.raises(StopIteration):
        run(tmp_path, "--only=start", "--products=dqlite,etcd")
    assert written(tmp_path)["cold_start_s"] == {"dqlite": [0.3], "etcd": []}


def test_a_report_names_what_was_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "cold_start_s", lambda _: (0.3, 0.4))
    assert run(tmp_path, "--only=start", f"--python={sys.executable}") == 0
    own = f"dqlite_py, Python {platform.python_version()}"
    assert f"| {own} | etcd 3.5.1 | etcd 3.7.3 | {own} |" in capsys.readouterr().out


def test_a_python_that_cannot_run_the_server_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(tmp_path, "--python=/bin/false") == 2
    assert "--python /bin/false cannot run the server" in capsys.readouterr().err
    assert run(tmp_path, f"--python={tmp_path / 'python'}") == 2
    assert "No such file or directory" in capsys.readouterr().err


def test_rounds_alternate_the_order_of_products(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    order: list[str] = []

    def start(product: Any) -> tuple[float, float]:
        order.append(product.name)
        return 0.3, 0.4

    monkeypatch.setattr(command, "cold_start_s", start)
    assert run(tmp_path, "--rounds=3", "--only=start", "--products=dqlite,etcd") == 0
    assert order == ["dqlite", "etcd", "etcd", "dqlite", "dqlite", "etcd"]
