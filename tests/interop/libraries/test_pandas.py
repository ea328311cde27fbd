"""Data frames written to tables and read back, as in the SQL guide of pandas."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.kit.requirements import require_module

pandas = require_module("pandas")

from sqlalchemy import create_engine  # noqa: E402

pytestmark = pytest.mark.process
ROWS = 100


def test_data_frames_round_trip(url: str, steps: Callable[[], Iterator[int]]) -> None:
    engine = create_engine(url)
    frames = []
    for number in steps():
        days = pandas.date_range("2024-01-01", periods=ROWS, freq="h")
        frame = pandas.DataFrame({"step": number, "at": days, "value": range(ROWS)})
        frame["share"] = frame["value"] / 7
        assert frame.to_sql("measured", engine, if_exists="append", index=False) == ROWS
        frame.to_sql("latest", engine, if_exists="replace", index_label="number")
        frames.append(frame)
    query = "SELECT * FROM measured ORDER BY step, value"
    parts = pandas.read_sql_query(query, engine, parse_dates=["at"], chunksize=1000)
    written = pandas.concat(frames, ignore_index=True)
    pandas.testing.assert_frame_equal(pandas.concat(parts, ignore_index=True), written, check_dtype=False)
    latest = pandas.read_sql_table("latest", engine, index_col="number")
    pandas.testing.assert_frame_equal(latest, frames[-1], check_dtype=False, check_names=False)
    engine.dispose()
