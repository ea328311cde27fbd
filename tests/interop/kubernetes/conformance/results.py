"""The results of single tests, from Ginkgo's JSON report."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

PASSED, DISRUPTED, FAILED, NOT_RUN = STATES = ("passed", "disrupted", "failed", "not run")
# Ginkgo's other states, such as "panicked" and "timedout", are failures.
FROM_GINKGO = {"passed": PASSED, "skipped": NOT_RUN, "pending": NOT_RUN, "interrupted": NOT_RUN}


@dataclass(frozen=True)
class Result:
    """The result of one test. Times are Unix times."""

    name: str
    state: str
    reason: str = ""
    start_s: float = 0.0
    end_s: float = 0.0

    @property
    def group(self) -> str:
        """The special interest group that owns the test, such as "api-machinery"."""
        return self.name[5:].partition("]")[0] if self.name.startswith("[sig-") else "suite"


def parse_report(suites: Sequence[Any], expected: Sequence[str]) -> list[Result]:
    """Return a result for each expected test, followed by any other failure, such as one of the suite's setup."""
    found = [_parse_spec(spec) for suite in suites for spec in suite.get("SpecReports") or ()]
    by_name = {result.name: result for result in found}
    results = [by_name.get(name, Result(name, NOT_RUN, "Ginkgo did not report this test")) for name in expected]
    return results + [result for result in found if result.state == FAILED and result not in results]


def _parse_spec(spec: Any) -> Result:
    texts = [*(spec["ContainerHierarchyTexts"] or ()), spec["LeafNodeText"]]
    state, failure = FROM_GINKGO.get(spec["State"], FAILED), spec.get("Failure", {})
    reason = " ".join(f"{failure.get('Message', '')} {failure.get('ForwardedPanic', '')}".split())
    return Result(
        " ".join(filter(None, texts)) or spec["LeafNodeType"],
        state,
        reason or ("" if state == PASSED else f"Ginkgo reports it as {spec['State']}"),
        *(datetime.fromisoformat(spec[key]).timestamp() for key in ("StartTime", "EndTime")),
    )
