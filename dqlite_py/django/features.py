"""Django's feature flags, which reflect the servers' SQLite and not the local Python's."""

from __future__ import annotations

from typing import Final

import django
from django.db.backends.sqlite3 import features
from django.utils.functional import cached_property

# The tests of Django's own suite that do not apply to this backend, by reason.
SKIPPED_DJANGO_TESTS: Final = {
    "The test needs a database file or the sqlite3 program": {
        "backends.sqlite.test_creation.TestDbSignatureTests.test_custom_test_name",
        "backends.sqlite.test_creation.TestDbSignatureTests.test_get_test_db_clone_settings_name",
        "dbshell.test_sqlite.SqliteDbshellCommandTestCase.test_non_zero_exit_status_when_path_to_db_is_path",
    },
    "The test expects the wording of the SQLite backend's error": {
        "backends.sqlite.tests.TestTransactionMode.test_invalid_transaction_mode"
    },
    "The test writes after a conflicting change, which SQLite refuses on a file too": {
        "delete_regress.tests.DeleteLockingTest.test_concurrent_delete"
    },
    "The test recreates databases that are in use, which works only in memory": {
        "test_runner.test_debug_sql.TestDebugSQL.test_output_normal",
        "test_runner.test_debug_sql.TestDebugSQL.test_output_verbose",
        "test_runner.test_debug_sql.TestDebugSQL.test_setupclass_exception",
    },
    "The test mocks Python's SQLite library, but the servers' library applies": {
        "backends.sqlite.test_features.FeaturesTests.test_supports_json_field_operational_error",
        "backends.sqlite.tests.Tests.test_check_database_version_supported",
    },
}
if django.VERSION >= (6, 1):  # Django fails on the name of a test that it does not have
    SKIPPED_DJANGO_TESTS["The test copies a database file"] = {
        "backends.sqlite.test_creation.TestDbSignatureTests.test_setup_worker_connection_respects_test_database_name"
    }


class DatabaseFeatures(features.DatabaseFeatures):
    """The features of Django's SQLite backend, adjusted for a database server."""

    test_db_allows_multiple_connections = True
    can_alter_table_drop_column = True
    can_return_columns_from_insert = True
    can_return_rows_from_bulk_insert = True
    supports_aggregate_order_by_clause = True
    supports_json_field = True
    can_introspect_json_field = True
    has_json_object_function = True
    supports_uuid7_function = False
    supports_regex_backreferencing = False

    @cached_property  # type: ignore[untyped-decorator]
    def django_test_skips(self) -> dict[str, set[str]]:
        """Return the tests of Django's own suite to skip, grouped by reason."""
        return {**super().django_test_skips, **SKIPPED_DJANGO_TESTS}
