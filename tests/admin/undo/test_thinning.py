"""The omission of routine versions, compared with a model."""

from __future__ import annotations

import json
from itertools import groupby
from random import Random

import pytest

from dqlite_py.admin.undo.changes import routine_signature
from dqlite_py.backup.past import thinned_history
from dqlite_py.backup.past.merged_history import Version


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("bound", [None, ("_MAX_RUNS", 2), ("_MAX_HELD_BYTES", 300)])
def test_the_first_and_the_last_version_of_each_declaration_stay(seed, bound, monkeypatch):
    if bound:
        monkeypatch.setattr(thinned_history, *bound)
    rng, states, versions = Random(seed), {}, []
    for revision in range(1, 500):
        key = b"/registry/a.test/apps/shop/%d" % rng.randrange(5)
        created, spec, mark = states.pop(key, (revision, 0, None))
        if rng.random() < 0.05:
            versions.append((Version(key, revision, 0, 0, b"", 0), revision))
            continue
        states[key] = created, spec ^ (rng.random() < 0.1), "2027-01-04T14:02:00Z" if rng.random() < 0.05 else mark
        metadata = {"deletionTimestamp": states[key][2]}
        fields = {"apiVersion": "a.test/v1", "kind": "App", "metadata": metadata, "spec": states[key][1]}
        value = json.dumps(fields | {"status": revision}).encode()
        versions.append((Version(key, revision, created, 0, value, 0), states[key]))
    runs = (list(run) for _, run in groupby(sorted(versions), lambda pair: (pair[0].key, pair[1])))
    needed, thinner = (
        {pair[0] for run in runs for pair in (run[0], run[-1])},
        thinned_history.Thinner(routine_signature),
    )
    kept = [each for at in range(0, 500, 50) for each in thinner.thin(one for one, _ in versions[at : at + 50])]
    kept += thinner.drain()
    assert len(kept) == len(set(kept)) < len(versions)
    assert set(kept) > needed if bound else set(kept) == needed
