"""The features that SQLAlchemy's suite may test, and the reasons for those that it may not.

A feature in neither list keeps SQLAlchemy's default.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy.testing import exclusions, provision
from sqlalchemy.testing.requirements import SuiteRequirements

from dqlite_py.client.sqlalchemy.dialect import AUTOCOMMIT
from dqlite_py.sql.session.settings import ISOLATION_LEVELS
from tests.kit import dialects

dialects.register()

SUPPORTED = {
    "autocommit", "check_constraint_reflection", "computed_columns",
    "computed_columns_reflect_persisted", "computed_columns_stored", "computed_columns_virtual",
    "create_table_as", "ctes", "ctes_with_update_delete", "ctes_with_values", "date_historic",
    "datetime_historic", "datetime_literals", "dbapi_lastrowid",
    "dialect_level_isolation_level_param", "expression_server_defaults",
    "fk_constraint_option_reflection_ondelete_noaction",
    "fk_constraint_option_reflection_ondelete_restrict",
    "fk_constraint_option_reflection_onupdate_restrict",
    "float_or_double_precision_behaves_generically", "foreign_key_constraint_name_reflection",
    "foreign_key_constraint_option_reflection_ondelete",
    "foreign_key_constraint_option_reflection_onupdate", "get_isolation_level_values",
    "index_ddl_if_exists", "indexes_check_column_order", "indexes_with_expressions",
    "infinity_floats", "inline_check_constraint_reflection", "intersect", "isolation_level",
    "json_array_indexes", "json_type", "legacy_unconditional_json_extract", "nvarchar_types",
    "order_by_collation", "percent_schema_names", "reflect_table_options", "reflects_pk_names",
    "repeated_column_foreign_keys", "repeated_remote_col_foreign_keys", "server_defaults",
    "skip_autocommit_rollback", "supports_bitwise_and", "supports_bitwise_not",
    "supports_bitwise_or", "supports_bitwise_shift", "table_ddl_if_exists",
    "timestamp_microseconds", "tuple_in", "tuple_in_w_empty", "unicode_ddl", "update_from",
    "view_column_reflection", "view_reflection", "views", "window_functions", "window_range",
    "window_range_numeric", "create_temp_table_as", "has_temp_table", "temp_table_names",
    "temp_table_reflect_indexes", "temp_table_reflection", "temporary_tables", "temporary_views",
}  # fmt: skip

NO_SCHEMAS = "a replicated database can not ATTACH another, which is what SQLite calls a schema"
NO_SYNTAX = "SQLite has no such syntax"
NO_TYPE = "SQLite has no such type"
NO_DECIMALS = "SQLite's numbers are binary; SQLAlchemy makes decimals of them"
NO_COMMENTS = "SQLite keeps no comments on tables"
AS_TEXT = "SQLite keeps dates and times as text, SQLAlchemy's without a time zone"
NEEDS_PYTHON_FUNCTION = "with sqlite3 it is a function in Python, which a server can not call"
NOT_REFLECTED = "SQLAlchemy's SQLite dialect does not reflect it"

UNSUPPORTED = {
    "array_type": NO_TYPE,
    "cast_precision_numerics_many_significant_digits": NO_DECIMALS,
    "column_collation_reflection": NOT_REFLECTED,
    "comment_reflection": NO_COMMENTS,
    "comment_reflection_full_unicode": NO_COMMENTS,
    "computed_columns_default_persisted": "SQLite computes a column when it is read, unless it is STORED",
    "constraint_comment_reflection": NO_COMMENTS,
    "create_or_replace_view": NO_SYNTAX,
    "cross_schema_fk_reflection": NO_SCHEMAS,
    "datetime_interval": NO_TYPE,
    "datetime_timezone": AS_TEXT,
    "datetime_timezone_historic": AS_TEXT,
    "default_schema_name_switch": NO_SCHEMAS,
    "delete_from": NO_SYNTAX,
    "denormalized_names": "SQLite keeps names as they are written",
    "fetch_expression": NO_SYNTAX,
    "fetch_first": NO_SYNTAX,
    "fetch_no_order_by": NO_SYNTAX,
    "fetch_offset_with_options": NO_SYNTAX,
    "fetch_percent": NO_SYNTAX,
    "fetch_ties": NO_SYNTAX,
    "foreign_keys_reflect_as_index": "SQLite makes no index for a foreign key",
    "identity_columns": NO_SYNTAX,
    "identity_columns_standard": NO_SYNTAX,
    "implicitly_named_constraints": "SQLite names no constraint by itself",
    "index_reflects_included_columns": NO_SYNTAX,
    "json_deserializer_binary": "JSON arrives as text",
    "materialized_views": NO_SYNTAX,
    "materialized_views_reflect_pk": NO_SYNTAX,
    "order_by_col_from_union": NO_SYNTAX,
    "parens_in_union_contained_select_w_limit_offset": NO_SYNTAX,
    "parens_in_union_contained_select_wo_limit_offset": NO_SYNTAX,
    "precision_numerics_many_significant_digits": NO_DECIMALS,
    "precision_numerics_retains_significant_digits": NO_DECIMALS,
    "reflect_indexes_with_ascdesc_as_expression": NOT_REFLECTED,
    "reflect_indexes_with_expressions": NOT_REFLECTED,
    "reflect_tables_no_columns": NO_SYNTAX,
    "regexp_match": NEEDS_PYTHON_FUNCTION,
    "regexp_replace": NEEDS_PYTHON_FUNCTION,
    "schema_create_delete": NO_SCHEMAS,
    "schemas": NO_SCHEMAS,
    "sequences": NO_SYNTAX,
    "sequences_optional": NO_SYNTAX,
    "server_side_cursors": "the suite knows only the cursors of the drivers that it names",
    "supports_bitwise_xor": NO_SYNTAX,
    "supports_distinct_on": NO_SYNTAX,
    "table_value_constructor": NO_SYNTAX,
    "temp_table_comment_reflection": NO_COMMENTS,
    "time_timezone": AS_TEXT,
    "timestamp_microseconds_implicit_bound": AS_TEXT,
    "unique_constraints_reflect_as_index": NOT_REFLECTED,
    "unique_index_reflect_as_unique_constraints": NOT_REFLECTED,
    "uuid_data_type": NO_TYPE,
    "window_range_non_numeric": "a RANGE of SQLite's is in numbers",
}


class Requirements(SuiteRequirements):
    """The feature requirements of both dialects, filled in from the two lists."""

    def get_isolation_levels(self, config: Any) -> dict[str, Any]:
        return {"default": "DEFERRED", "supported": [*ISOLATION_LEVELS, AUTOCOMMIT]}

    def get_order_by_collation(self, config: Any) -> str:
        return "NOCASE"


def _requirement(reason: str) -> property:
    """Return a requirement that skips for ``reason``, or never skips if that is empty.

    Each access builds a new object, because the suite modifies it.
    """
    predicate = exclusions.BooleanPredicate(bool(reason), reason)
    return property(lambda self: exclusions.skip_if(predicate))


for name in SUPPORTED:
    setattr(Requirements, name, _requirement(""))
for name, reason in UNSUPPORTED.items():
    setattr(Requirements, name, _requirement(reason))


@provision.generate_driver_url.for_db("dqlite")
def _same_url(url: Any, driver: str, query: str) -> Any:
    """Return the URL unchanged, because each URL has only one driver."""
    return url


@provision.temp_table_keyword_args.for_db("dqlite")
def _temporary(config: Any, engine: Any) -> dict[str, list[str]]:
    return {"prefixes": ["TEMPORARY"]}


@provision.upsert.for_db("dqlite")
def _upsert(
    config: Any,
    table: Any,
    returning: Any,
    *,
    set_lambda: Any = None,
    sort_by_parameter_order: bool = False,
    index_elements: Any = None,
) -> Any:
    from sqlalchemy.dialects.sqlite import insert

    statement = insert(table)
    if set_lambda:
        statement = statement.on_conflict_do_update(set_=set_lambda(statement.excluded))
    else:
        statement = statement.on_conflict_do_nothing()
    return statement.returning(*returning, sort_by_parameter_order=sort_by_parameter_order)
