"""The rewind benchmark measures a real archive, and fails on a wrong result or too much memory."""

from __future__ import annotations

import pytest

from bench import rewind
from bench.report import Result
from tests.kit.requirements import Requirement, requires


def test_wrong_keys_and_too_much_memory_are_failures() -> None:
    assert rewind.problems({"wrong_keys": 0, "peak_mb": 199.0}) == []
    assert rewind.problems({"wrong_keys": 3, "peak_mb": 200.0}) == [
        "3 keys differ from what was written",
        "peak memory was 200.0 MB; the limit is 200 MB",
    ]


@pytest.mark.long
@pytest.mark.process
def test_a_small_archive_is_rewound_plain_and_encrypted() -> None:
    requires(Requirement("s3-server", rewind.why_not_measurable))
    results: Result = {"when": "", "command": "", "machine": "", "settings": "", "failed": []}
    rewind.measure(rewind.ArchiveSize(4 << 20, files=20, writes_per_file=30), results, print)
    assert results["failed"] == []
    assert results["archive"]["files"] >= 20
    assert [row["archive"] for row in results["rewinds"]] == ["plain", "encrypted"]
    for row in results["rewinds"]:
        assert row["keys"] > 1000
        assert row["requests"] >= 20
        assert f"| {row['archive']} | {row['taken_s']:g} |" in rewind.markdown(results)
