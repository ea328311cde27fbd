from __future__ import annotations

import pytest

from bench.profiling import StackFrame, build_profile, parse_perf_report, parse_samples

RAW = """\
thread (10): MainThread;run (uv/a.py:38);put (dqlite_py/server/api/kv.py:3);put (dqlite_py/server/api/kv.py:4) 30
thread (10): MainThread;run (uv/a.py:38) 10
thread (11): writer;_serve (dqlite_py/lib/system/threads.py:104) 900
thread (11): writer;_serve (dqlite_py/lib/system/threads.py:107);step (dqlite_py/lib/http/h2/framer.py:9) 5
"""
PUT = StackFrame("put", "dqlite_py/server/api/kv.py")
RUN = StackFrame("run", "uv/a.py")
STEP = StackFrame("step", "dqlite_py/lib/http/h2/framer.py")


def source(file: str, number: int) -> str:
    return "while (item := self._jobs.get()) is not None:" if number == 104 else "work()"


def test_thread_time_is_divided_among_its_non_idle_samples() -> None:
    profile = build_profile(parse_samples(RAW, source), {10: 40.0, 11: 6.0})
    assert dict(profile.self_by_function) == pytest.approx({PUT: 30.0, RUN: 10.0, STEP: 6.0})


def test_a_recursive_function_counts_once_in_cumulative_time() -> None:
    profile = build_profile(parse_samples(RAW, source), {10: 40.0, 11: 6.0})
    assert profile.cumulative_by_function[PUT] == pytest.approx(30.0)
    assert profile.cumulative_by_function[RUN] == pytest.approx(40.0)


def test_frames_are_attributed_to_product_and_third_party_packages() -> None:
    profile = build_profile(parse_samples(RAW, source), {10: 40.0, 11: 6.0})
    assert dict(profile.self_by_package) == pytest.approx(
        {"dqlite_py/server/api": 30.0, "uv": 10.0, "dqlite_py/lib/http/h2": 6.0}
    )
    assert StackFrame("f", "dqlite_py/lib/http/h2_protocol.py").package == "dqlite_py/lib/http"
    assert StackFrame("f", "dqlite_py/server/server.py").package == "dqlite_py/server"
    assert StackFrame("f", "<string>").package == "string"


def test_perf_libraries_get_readable_names() -> None:
    report = """\
# Overhead  Shared Object
    53.21%  libpython3.11.so.1.0
     9.8%  __init__.cpython-311-x86_64-linux-gnu.so
     2%  [kernel.kallsyms]
"""
    assert parse_perf_report(report) == [("Python's interpreter", 53.21), ("apsw with SQLite", 9.8), ("kernel", 2.0)]
