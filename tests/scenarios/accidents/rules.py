"""The rules for the result of a restore. Each function yields its violations as ``RULE: details``."""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Collection, Iterable, Iterator
from typing import Any

from tests.scenarios.accidents.manifests import PASSWORD, PROVISIONED, Object
from tests.scenarios.accidents.printouts import Printout
from tests.scenarios.accidents.states import State, job_of, running_pods

HELM_RECORD = "H4sIAAAA"  # the value of a release's Secret is gzip in base64


def check_objects(expected: State, actual: State, may_return: Collection[str], output: str) -> Iterator[str]:
    """The declared objects are exactly the expected ones, except for work that is reported as suspended.

    The empty volumes of recreated claims may remain.
    """
    for label, one in expected.items():
        if label not in actual:
            yield f"not restored: {label}"
            continue
        differences = dict(_differences(one, actual[label], ""))
        if _is_noted(label, "suspend", output):
            differences.pop(".spec.suspend", None)
        if differences:
            yield f"wrong content: {label} {differences}"
    for label in sorted(actual.keys() - expected.keys() - set(may_return)):
        if not label.startswith(f"persistentvolumes/{PROVISIONED}-"):
            yield f"wrongly returned: {label}"


def check_listing(lost: Iterable[str], listing: Printout) -> Iterator[str]:
    """The JSON output of ``snapshot history`` has the lost objects."""
    listed = {change["object"] for change in json.loads(listing.output or '{"changes": []}')["changes"]}
    yield from (f"not listed: {label}" for label in sorted(set(lost) - listed))


def check_exit_codes(printouts: Iterable[Printout], *, may_refer: bool, has_gap: bool) -> Iterator[str]:
    """A pasted command fails only for a terminating claim.

    The operator's own may also stop at a question or at a gap, and with ``may_refer``, name a better machine.
    """
    for one in printouts:
        refused = one.labels("refused?", "vanished")
        is_referred = may_refer and (one.other_archive() or "is unreachable" in one.errors)
        is_stopped = one.has_question or (has_gap and one.explicit_commands()) or is_referred
        is_held = refused and refused <= one.held_claims()
        if one.code > 1 or (one.code == 1 and not (is_held or (is_stopped and not one.is_pasted))):
            yield f"exit code: {one.code}, {one.errors.strip().splitlines()[-1:]}"


def check_pods(before: State, after: State, replaced: Collection[str]) -> Iterator[str]:
    """Every pod that ran before the restore still runs, unless its workload was rolled back."""
    uids = {pod["metadata"]["uid"] for pod in running_pods(after).values()}
    workloads = [label.partition("/")[2] for label in replaced if label.startswith(("deployments/", "statefulsets/"))]
    for label, pod in running_pods(before).items():
        if pod["metadata"]["uid"] not in uids and not any(label.startswith(f"pods/{one}-") for one in workloads):
            yield f"healthy pod deleted: {label}"


def check_work(before: State, after: State, output: str) -> Iterator[str]:
    """A Job starts a pod only if the output says so. Every Job has started once before the accident."""
    for label, pod in running_pods(after).items():
        if (job := job_of(pod)) and label not in running_pods(before):
            name = f"{pod['metadata']['namespace']}/{job}"
            sources = (f"jobs/{name}", f"cronjobs/{name.rpartition('-')[0]}")
            if not any(_is_noted(one, "runs again", output) for one in sources):
                yield f"work ran again: jobs/{name}"


def check_secrecy(output: str) -> Iterator[str]:
    """No Secret's value is printed, either plainly or encoded."""
    for value in (PASSWORD, HELM_RECORD):
        if any(text in output for text in (value, b64encode(value.encode()[:6]).decode(), value.encode().hex())):
            yield f"secret printed: {value}"


def is_back(expected: Object, actual: Object | None) -> bool:
    """Return whether an object has its former content. A Job may have returned suspended."""
    return dict(_differences(expected, actual, "")).keys() <= {".spec.suspend"}


def _is_noted(label: str, pattern: str, output: str) -> bool:
    return bool(re.search(rf"^\w+ +{re.escape(label)}: .*{pattern}", output, re.MULTILINE | re.IGNORECASE))


def _differences(expected: Any, actual: Any, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key in sorted(expected.keys() | actual.keys()):
            yield from _differences(expected.get(key), actual.get(key), f"{path}.{key}")
    elif expected != actual:
        yield path, f"{actual!s:.80} instead of {expected!s:.80}"
