"""The benchmark of the usage report runs."""

from __future__ import annotations

import pytest

from bench.usage import KEY_SHAPES, main


@pytest.mark.process
@pytest.mark.long
def test_the_benchmark_measures_every_shape_of_keys(capsys: pytest.CaptureFixture[str]) -> None:
    main(keys=2000, rounds=1)
    rows = capsys.readouterr().out.splitlines()[2:]
    assert [row.split("|")[1].strip() for row in rows] == list(KEY_SHAPES)
