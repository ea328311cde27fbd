"""Mutants that make SQL return results from a stale cache."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

_PROGRAMS: Final = "test_a_random_program_matches_sqlite3"

MUTANTS: Final = (
    Mutant(
        name="schema-version-is-the-cache-key",
        within="SchemaHasher.current_hash",
        old="self._hash_definitions()",
        new='self._hash_definitions() and self._connection.pragma("schema_version")',
        slip="SQLite already numbers its schemas",
        breaks="a schema version recurs after a rollback",
        chosen_from="design",
        likely=("test_a_cache_is_invalidated", _PROGRAMS),
    ),
    Mutant(
        name="columns-come-from-the-statement-cache",
        within="describe_statement",
        old="cursor.execute(sql, parameters or None, prepare_flags=flags, can_cache=False)",
        new="cursor.execute(sql, parameters or None, prepare_flags=flags)",
        slip="the statement has just been recompiled, so the cache seems current",
        breaks="column names belong to the current schema",
        chosen_from="design",
        likely=("test_a_cache_is_invalidated", _PROGRAMS),
    ),
    Mutant(
        name="own-commits-change-data-version",
        within="SessionState.record_own_version_advance",
        old="max(0, version - previous_version)",
        new="0",
        slip="the database's version seems to be enough",
        breaks="data_version changes only with other connections' commits",
        chosen_from="design",
        likely=("test_data_version_changes_only_with_commits_by_other_connections", _PROGRAMS),
    ),
)
