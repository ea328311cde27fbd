"""Random programs see through Hrana what they see on sqlite3, while leaders fail.

Each statement arrives at a random member, in a random form.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import replace
from random import Random

import apsw
import pytest

from tests.client.programs.generator import StepGenerator
from tests.kit.simulation.cluster import SMALL_LIMITS
from tests.kit.simulation.scenarios import others_than
from tests.server.api.hrana.hrana_client import GET_AUTOCOMMIT, decode_rows, stmt, transaction_steps
from tests.server.api.hrana.simulated import SimStream, run_hrana_scenario

LIMITS = replace(SMALL_LIMITS, max_entry_frames_bytes=4 << 20, max_transaction_frames_bytes=16 << 20)


def observed(result, error):
    """Return what a client sees of a statement: None if it was skipped."""
    if error is not None:
        return error["extended_code"], error["message"]
    names = result and [column["name"] for column in result["cols"]]
    return result and (names, sorted(map(repr, decode_rows(result))), result["affected_row_count"])


def observed_in_cursor(entries, count):
    outcomes, result, step = [None] * count, None, 0
    for entry in entries:
        if entry["type"] == "step_begin":
            result, step = {"cols": entry["cols"], "rows": []}, entry["step"]
        elif entry["type"] == "row":
            result["rows"].append(entry["row"])
        elif entry["type"] == "step_end":
            outcomes[step] = observed({**result, **entry}, None)
        else:
            outcomes[entry["step"]] = observed(None, entry["error"])
    return outcomes


class HranaComparison:
    """One stream on a cluster, and a sqlite3 connection that runs the same statements."""

    def __init__(self, cluster, model, seed):
        self._cluster, self._model, self._random = cluster, model, Random(seed)
        self._holder = self._random.choice(cluster.members)
        self._stream = SimStream(self._holder)
        self._generator = StepGenerator(self._random, model, large_bytes=3000)

    async def run(self, length):
        await self._stream.run("PRAGMA foreign_keys = 0")
        for _ in range(length):
            for step in self._generator.steps():
                self._stream.member = self._random.choice(self._cluster.members)
                runs = step.parameters if step.is_many else [step.parameters]
                is_write = step.sql.startswith(("INSERT", "UPDATE", "DELETE", "ALTER", "CREATE"))
                if is_write and self._random.random() < 0.4:
                    await self._compare_transaction([(step.sql, run) for run in runs] + [("SELECT * FROM audit", ())])
                else:
                    await self._compare_statement(step.sql, runs[0])
                is_autocommit = (await self._stream.request(GET_AUTOCOMMIT))["is_autocommit"]
                assert is_autocommit != self._model.in_transaction, step
            if self._random.random() < 0.05:
                await self._change_leader()

    def _expected(self, sql, args=()):
        try:
            cursor = self._model.execute(sql, args)
            rows = sorted(map(repr, cursor.fetchall()))
        except sqlite3.Error as error:
            # Python 3.11 does not know all names.
            return apsw.mapping_extended_result_codes.get(error.sqlite_errorcode, error.sqlite_errorname), str(error)
        return [column[0] for column in cursor.description or ()], rows, max(cursor.rowcount, 0)

    async def _run_steps(self, steps):
        if self._random.random() < 0.4:
            _, _, entries = await self._stream.post("cursor", batch={"steps": steps})
            return observed_in_cursor(entries, len(steps))
        result = (await self._stream.request({"type": "batch", "batch": {"steps": steps}}))["result"]
        return list(map(observed, result["step_results"], result["step_errors"]))

    async def _compare_statement(self, sql, args):
        described = (
            await self._stream.request({"type": "describe", "sql": sql}) if self._random.random() < 0.3 else None
        )
        expected = self._expected(sql, args)
        if described is not None and len(expected) == 3:
            assert [column["name"] for column in described["result"]["cols"]] == expected[0], sql
            assert len(described["result"]["params"]) == len(args)
        if self._random.random() < 0.5:
            assert await self._run_steps([{"stmt": stmt(sql, args)}]) == [expected], sql
            return
        store, close = {"type": "store_sql", "sql_id": 1, "sql": sql}, {"type": "close_sql", "sql_id": 1}
        _, body, _ = await self._stream.post(
            "pipeline", requests=[store, {"type": "execute", "stmt": stmt(1, args)}, close]
        )
        result = body["results"][1]
        assert observed(result.get("response", {}).get("result"), result.get("error")) == expected, sql

    async def _compare_transaction(self, statements):
        """Compare the batch that one Execute call can run, here also inside a transaction."""
        expected, has_failed = [], False
        for sql, args in (("BEGIN IMMEDIATE", ()), *statements, ("COMMIT", ())):
            expected.append(None if has_failed else self._expected(sql, args))
            has_failed = has_failed or len(expected[-1]) == 2
        expected.append(self._expected("ROLLBACK") if has_failed else None)
        steps = transaction_steps(*(stmt(sql, args) for sql, args in statements))
        assert await self._run_steps(steps) == expected, statements

    async def _change_leader(self):
        cluster, leader = self._cluster, self._cluster.leader
        if leader is self._holder:
            cluster.network.partition([leader.name], [member.name for member in others_than(cluster, leader)])
        else:
            await leader.crash(killed=True)
        await cluster.wait_for(lambda: cluster.leader not in (None, leader), "a new leader")
        cluster.network.heal()
        if not leader.up:
            await leader.start()
        await cluster.settle()


def compare(folder, seed, length):
    async def scene(cluster):
        with closing(sqlite3.connect(":memory:", isolation_level=None, cached_statements=0)) as model:
            await HranaComparison(cluster, model, seed).run(length)

    run_hrana_scenario(folder, scene, seed=seed, limits=LIMITS)


def test_a_random_program_matches_sqlite3(tmp_path):
    compare(tmp_path, 1, 40)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 110))
def test_longer_random_programs_match_sqlite3(tmp_path, seed):
    compare(tmp_path, seed, 300)
