"""The productions of the grammar.

``<name>`` expands to an alternative of ``RULES[name]``, or calls the method ``Grammar._name``, which
knows the program's tables. An alternative that begins with ``feature:`` needs that feature. In
``STATEMENTS``, ``;;`` separates the statements of a sequence.
"""

from __future__ import annotations

from contextlib import closing

import apsw

with closing(apsw.Connection(":memory:")) as _connection:
    PRAGMAS = (*sorted(name for (name,) in _connection.execute("PRAGMA pragma_list")), "change_log")

INTERNAL_TABLES = {
    "_dqlite_requests": ("key", "entry", "response"),
    "_dqlite_changes": ("position", "ends", "data"),
    "sqlite_sequence": ("name", "seq"),
    "sqlite_stat1": ("tbl", "idx", "stat"),
}
FTS3_SHADOWS = {
    "stat": ("id", "value"),
    "content": ("docid", "c0a", "c1b"),
    "segments": ("blockid", "block"),
    "segdir": ("level", "idx", "root"),
    "docsize": ("docid", "size"),
}
FTS5_SHADOWS = {
    "data": ("id", "block"),
    "idx": ("segid", "term", "pgno"),
    "content": ("id", "c0", "c1"),
    "docsize": ("id", "sz"),
    "config": ("k", "v"),
}
RTREE_SHADOWS = {"node": ("nodeno", "data"), "rowid": ("rowid", "nodeno"), "parent": ("nodeno", "parentnode")}
SHADOWS = {"fts3": FTS3_SHADOWS, "fts5": FTS5_SHADOWS, "rtree": RTREE_SHADOWS, "geopoly": RTREE_SHADOWS}

RESERVED_NAMES = (
    *(
        "_dqlite",
        "_dqlite",
        "_DQLITE",
        "_Dqlite",
        "_dqlite_",
        "_DQLITE_x",
        "_dqlitex",
        "dqlite_x",
        " _dqlite_x",
        "_dqlıte_x",
    ),
    *("_dqlite_requests", "_dqlite_requests_by_entry", "_dqlite_requests_guard", "_dqlite_changes", "_dqlite_terms"),
    *("_dqlite_changes_kept_1", "_dqlite_sqlite_1", "_dqlite_counter", "sqlite", "SQLITE", "sqlite_x", "sqlite_stat1"),
)
SERVER_NAMES = (
    *("pragma_table_info", "pragma_table_list", "pragma_table_xinfo", "pragma_index_list", "pragma_index_xinfo"),
    *("pragma_foreign_key_list", "pragma_page_count", "pragma_page_size", "pragma_freelist_count", "pragma"),
    *("pragma_function_list", "pragma_module_list", "pragma_database_list", "pragma_data_version", "json_each"),
    *("dbstat", "sqlite_dbpage", "main", "temp", "new", "old", "excluded", "rowid", "_rowid_", "oid", "rank", "key"),
)
SAVEPOINT_NAMES = ("s", "s", "request", "statement", "transaction of the dump", "dqlite_py_merged_inserts")
ODD_NAMES = (
    *("", " ", "a b", 'a"b', "a'b", "a`b", "a]b", "a;b", "a\nb", "--", "/*", "%", "%s", "{}", "a.b", "\\", "1"),
    *("select", "END", "COMMIT", "é", "É", "ß", "\U0001f600", "\x01", "\ufeff", "\u2028", "*", ":a", "x'00'"),
)
LONG_NAME_LENGTHS = (300, 5_000, 70_000, 400_000, 900_000)
FUNCTION_NAMES = (
    *("own", "highlight", "snippet", "bm25", "offsets", "matchinfo", "match", "optimize", "rtreecheck", "lower"),
    *("length", "hex", "quote", "typeof", "coalesce", "substr", "instr", "replace", "printf", "like", "glob"),
    *("json_patch", "json_extract", "changes", "last_insert_rowid", "sqlite_version", "sqlite_rename_table"),
)

RULES = {
    "value": ("<literal>", "<literal>", "<small>", "<small>", "<parameter>", "functions: <function>(<small>)"),
    "small": ("0", "1", "1", "2", "3", "7"),
    "literal": (
        *("NULL", "''", "'one two'", "'two three'", "-1", "0.1", "1e999", "9223372036854775807", "x''", "x'00ff'"),
        *("CAST(x'ff' AS TEXT)", "char(0)", "'{\"a\": [1]}'", "zeroblob(5000)", "'_dqlite_requests'"),
    ),
    "expression": (
        *("<column>", "<value>", "<column> + 1", "<column> || 'x'", "lower(<column>)", "typeof(<column>)"),
        *("coalesce(<column>, <literal>)", "json_extract(<column>, '$.a')", "abs(<column>)", "<column> * 0.1"),
        *("functions: <function>(<column>)", "functions: <function>(<column>, <small>)"),
    ),
    "condition": (
        *("<column> != <small>", "<column> != <small>", "<column> < 5", "<column> IS NOT NULL", "1", "0"),
        *("length(<column>) < 20", "<column> LIKE 'o%'", "<expression> IS NOT <literal>"),
    ),
    "where": ("", "WHERE <condition>"),
    "conflict": ("ROLLBACK", "ABORT", "FAIL", "IGNORE", "REPLACE"),
    "or": ("", "", "OR <conflict>", "OR REPLACE"),
    "on_conflict": ("", "constraints: ON CONFLICT <conflict>"),
    "returning": ("", "", "", "RETURNING *", "RETURNING <expression> AS <name>"),
    "temp": ("", "", "temporary: TEMP"),
    "schema": ("", "", "", "main.", "temporary: temp."),
    "if_new": ("", "", "IF NOT EXISTS"),
    "type": ("", "", "TEXT", "INTEGER", "BLOB", "REAL", "ANY", "DATETIME", "BOOLEAN", "odd: <name>", "long: <name>"),
    "key": ("INTEGER PRIMARY KEY <on_conflict>", "INTEGER PRIMARY KEY AUTOINCREMENT", "PRIMARY KEY", "UNIQUE", ""),
    "constraint": (
        *("", "", "DEFAULT (<literal>)", "COLLATE NOCASE", "keys: <reference>", "keys: <reference>"),
        *("keys: <reference>", "constraints: <restriction>", "constraints: <restriction>", "functions: COLLATE own"),
        *("constraints: CONSTRAINT <name> <restriction>", "constraints: <restriction> <restriction>"),
    ),
    "restriction": ("CHECK (<condition>)", "CHECK (<condition>)", "NOT NULL <on_conflict>", "UNIQUE <on_conflict>"),
    "generated": ("", "", "constraints: , <name> AS (<expression>) <storage> <constraint>"),
    "storage": ("STORED", "VIRTUAL"),
    "table_constraint": (
        *("", "", "constraints: , CHECK (<condition>)", "constraints: , UNIQUE (<c1>, <c2>) <on_conflict>"),
        "keys: , FOREIGN KEY (<column>) <reference>",
    ),
    "table_options": ("", "", "", "", "", "", "constraints: WITHOUT ROWID"),
    "reference": ("REFERENCES <other> <parent_key> <actions> <deferral>",),
    "parent_key": ("", "", "(<other_key>)"),
    "actions": ("", "", "ON DELETE <action>", "ON UPDATE <action>", "ON DELETE <action> ON UPDATE <action>"),
    "action": ("CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION"),
    "deferral": ("", "DEFERRABLE INITIALLY DEFERRED", "DEFERRABLE INITIALLY DEFERRED", "DEFERRABLE"),
    "create_table": (
        "CREATE <temp> TABLE <if_new> <new_table> (<columns> <generated> <table_constraint>) <table_options>",
    ),
    "columns": ("<c0> <key>, <c1> <type> <constraint>, <c2> <type> <constraint>",),
    "series": ("WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < <rows>)",),
    "rows": ("3", "30", "300", "3000", "large: 3000", "large: 3000"),
    "insert": (
        "INSERT <or> INTO <table> (<c1>, <c2>) VALUES (<value>, <value>) <returning>",
        "INSERT <or> INTO <table> (<c0>, <c1>) VALUES (<small>, <value>), (<value>, <small>)",
        "INSERT INTO <table> (<c0>) VALUES (<small>) ON CONFLICT DO UPDATE SET <column> = <expression>",
        "<series> INSERT <or> INTO <table> (<c1>) SELECT i FROM n",
        "INSERT <or> INTO <table> (<column>) SELECT <other_key> FROM <other> LIMIT 20",
    ),
    "change": ("UPDATE <or> <table> SET <column> = <expression> <where>", "DELETE FROM <table> <where>"),
    "select": (
        *("SELECT * FROM <table> <where>", "SELECT <c0>, <c1>, <c2> FROM <table>"),
        *(
            "SELECT count(*) FROM <table> NATURAL JOIN <other>",
            "SELECT 1 FROM <table> JOIN <other> USING (<other_key>)",
        ),
        "SELECT * FROM <table> WHERE <column> IN (SELECT <other_key> FROM <other>)",
        "WITH <name> AS (SELECT * FROM <other>) SELECT count(*) AS <name> FROM <table>",
        "SELECT * FROM (SELECT <small> AS <other_key>) NATURAL LEFT JOIN <other>",
        "introspection: SELECT * FROM <eponymous>",
    ),
    "eponymous": (
        *("dbstat", "dbstat('main', 1)", "dbstat('temp')", "sqlite_dbpage", "sqlite_stmt", "sqlite_schema"),
        *("sqlite_temp_schema", "pragma_<pragma>", "pragma_<pragma>", "pragma_<pragma>(<literal>)", "json_each('[1]')"),
        *("pragma_table_xinfo(<table_text>)", "pragma_foreign_key_check", "pragma_integrity_check", "pragma_optimize"),
    ),
    "event": ("INSERT", "INSERT", "UPDATE", "DELETE"),
    "timing": ("BEFORE", "AFTER", "AFTER"),
    "body": ("<effect>;", "<effect>; <effect>;"),
    "effect": (
        *("INSERT <or> INTO <same> (<c1>) VALUES (<literal>)", "UPDATE <same> SET <column> = <expression>"),
        *("INSERT <or> INTO <table> (<c1>) VALUES (<literal>)", "<change>", "<select>", "SELECT RAISE(IGNORE)"),
        *("SELECT RAISE(<raised>, <name_text>)", "SELECT RAISE(<raised>, 'no') FROM <table> WHERE <condition>"),
        *("fts3: <fts3_command>", "fts5: <fts5_command>"),
    ),
    "raised": ("ROLLBACK", "ROLLBACK", "ABORT", "FAIL"),
    "create_fts3": ("CREATE VIRTUAL TABLE <schema><new_fts3> USING <fts3_module>",),
    "fts3_module": ("fts3(<c0>, <c1>)", "fts3(<c0>, <c1>, tokenize=porter)", "fts4(<c0>, <c1> <fts4_option>)"),
    "fts4_option": (
        *("", ", content=''", ", content=<other>", ", matchinfo=fts3", ", prefix='1,2'", ", order=desc"),
        *(", languageid=<name>", ", compress=hex, uncompress=unhex", "functions: , compress=own, uncompress=own"),
    ),
    "fts3_command": ("INSERT INTO <fts3> (<same>) VALUES ('<fts3_order>')",),
    "fts3_text": ("<series> INSERT INTO <fts3> (<c0>) SELECT <words> FROM n",),
    "fts3_order": ("automerge=2", "automerge=2", "automerge=1", "merge=9,2", "optimize", "rebuild", "integrity-check"),
    "create_fts5": ("CREATE VIRTUAL TABLE <schema><new_fts5> USING fts5(<c0>, <c1> <fts5_option>)",),
    "fts5_option": (
        *("", "", "UNINDEXED", ", content=''", ", content='', contentless_delete=1", ", content=<other>"),
        *(", content=<other>, content_rowid=<other_key>", ", columnsize=0", ", detail=none", ", tokenize=trigram"),
    ),
    "fts5_command": (
        "INSERT INTO <fts5> (<same>) VALUES ('<fts5_order>')",
        "INSERT INTO <fts5> (<same>, rank) VALUES (<fts5_setting>)",
        "INSERT INTO <fts5> (<same>, rowid, <c0>) VALUES ('delete', <small>, <literal>)",
    ),
    "fts5_order": ("optimize", "rebuild", "integrity-check", "delete-all", "flush"),
    "fts5_setting": (
        *("'automerge', 2", "'crisismerge', 2", "'merge', -9", "'pgsz', 32", "'secure-delete', 1", "'usermerge', 2"),
        *("'rank', 'bm25(2)'", "'rank', 'nowhere()'", "'hashsize', 1"),
    ),
    "words": ("'one two ' || i", "hex(i * 2654435761) || ' ' || hex(i * 40503)", "i || printf('%.120c', 'w')"),
    "search": ("'one'", "'t*'", "'one NEAR two'", "'\"one two\" OR three'", "'*'", "<literal>"),
    "virtual": ("fts3: <create_fts3>", "fts5: <create_fts5>", "spatial: <create_spatial>"),
    "create_spatial": (
        "CREATE VIRTUAL TABLE <schema><new_rtree> USING rtree(<c0>, <c1>, <c2>)",
        "CREATE VIRTUAL TABLE <schema><new_rtree> USING rtree_i32(<c0>, <c1>, <c2>, +<name>)",
        "CREATE VIRTUAL TABLE <schema><new_geopoly> USING geopoly(<c0>, <c1>)",
    ),
    "create_shadow": (
        "CREATE TABLE <future_shadow> (<c0> INTEGER PRIMARY KEY, <c1> <shadow_constraint>)",
        "CREATE TABLE <future_shadow> (<c0> INTEGER PRIMARY KEY <shadow_constraint>, <c1>)",
        "CREATE VIEW <future_shadow> (<c0>, <c1>) AS SELECT 1, 2",
    ),
    "shadow_constraint": ("<restriction>", "<restriction>", "<reference>"),
    "pragma_statement": (
        *("PRAGMA <pragma_schema><spelled_pragma>", "PRAGMA <pragma_schema><spelled_pragma> = <pragma_value>"),
        *("PRAGMA <spelled_pragma>(<pragma_value>)", "pragma/**/<spelled_pragma>=<pragma_value>"),
        *("PRAGMA <spelled_pragma> = <pragma_value>", "EXPLAIN PRAGMA <spelled_pragma> = <pragma_value>"),
    ),
    "pragma_schema": ("", "", "main.", "temp.", '"main" . '),
    "pragma_value": ("<empty>", "<empty>", "<switch>", "<switch>", "<odd_value>"),
    "empty": ("''", '""', "[]", "' '"),
    "switch": ("ON", "OFF", "0", "1", "'yes'", "false"),
    "odd_value": ("-1", "2", "+0", "0x10", "1e3", "99999999999999999999", "NULL", "DELETE", "FULL", "<table_text>"),
    "begin": ("BEGIN", "BEGIN IMMEDIATE", "BEGIN EXCLUSIVE", "SAVEPOINT <savepoint>"),
    "end": ("COMMIT", "END", "ROLLBACK", "RELEASE <savepoint>", "ROLLBACK TO <savepoint>"),
    "write": ("<insert>", "<insert>", "<change> <returning>"),
    "schema_edit": ("sql = <literal>", "name = <name_text>", "tbl_name = <name_text>", "sql = sql || ' STRICT'"),
    "whole": ("SELECT * FROM <same>", "SELECT * FROM <same> WHERE 0", "SELECT * FROM <same> WHERE 0"),
    "big": ("zeroblob(<size>)", "printf('%.*c', <size>, 'x')", "printf('%.*c', <size>, char(1))"),
    "size": ("20000", "300000", "3000000"),
}

# Each of these runs once, before the other statements of its feature.
PREPARATIONS = {
    "shadows": "<create_shadow>",
    "fts3": "<create_fts3>;; <fts3_command>",
    "fts5": "<create_fts5>",
    "spatial": "<create_spatial>",
    "keys": "<create_table>",
    "large": "ALTER TABLE <table> ADD COLUMN <long_column>",
    "triggers": "PRAGMA recursive_triggers = <switch>",
}

STATEMENTS = {
    "tables": (
        *("<create_table>", "<write>", "<write>", "<write>", "<write>", "<select>"),
        "CREATE INDEX <if_new> <name> ON <table> (<expression>) <where>",
        "CREATE UNIQUE INDEX <name> ON <table> (<column> DESC)",
    ),
    "constraints": ("<create_table>", "<write>", "PRAGMA ignore_check_constraints = <switch>;; <write>"),
    "keys": (
        *("<create_table>", "<create_table>", "<write>", "<write>", "PRAGMA foreign_keys = <switch>"),
        *("PRAGMA defer_foreign_keys = ON;; <write>", "PRAGMA foreign_key_check"),
        "ALTER TABLE <table> ADD COLUMN <name> <reference>",
    ),
    "fts3": (
        *("<create_fts3>", "<fts3_command>", "<fts3_command>", "INSERT INTO <fts3> (<c0>) VALUES (<value>)"),
        *("<fts3_text>", "<fts3_command>;; <fts3_text>"),
        "SELECT snippet(<fts3>), offsets(<same>), matchinfo(<same>) FROM <same> WHERE <same> MATCH <search>",
        *("SELECT optimize(<fts3>) FROM <same> LIMIT 1", "CREATE VIRTUAL TABLE <new_module> USING fts4aux(<fts3>)"),
        *("CREATE VIRTUAL TABLE <new_module> USING fts3tokenize(simple)", "ALTER TABLE <fts3> RENAME TO <renamed>"),
    ),
    "fts5": (
        *("<create_fts5>", "<fts5_command>", "<fts5_command>", "INSERT INTO <fts5> (<c0>) VALUES (<value>)"),
        "<series> INSERT INTO <fts5> (<c0>) SELECT <words> FROM n",
        "SELECT highlight(<fts5>, 0, '[', ']'), snippet(<same>, 0, '', '', '', 3) FROM <same>(<search>) ORDER BY rank",
        "CREATE VIRTUAL TABLE <new_module> USING fts5vocab(<fts5>, 'instance');; SELECT * FROM <module>",
        "ALTER TABLE <fts5> RENAME TO <renamed>",
    ),
    "spatial": (
        *("<create_spatial>", "<series> INSERT <or> INTO <rtree> (<c0>, <c1>, <c2>) SELECT i, i, i + <small> FROM n"),
        "<series> INSERT INTO <geopoly> (_shape) SELECT geopoly_regular(i, i, 2, 5) FROM n",
        *("SELECT rtreecheck(<table_text>)", "DELETE FROM <rtree> <where>", "ALTER TABLE <rtree> RENAME TO <renamed>"),
    ),
    "shadows": (
        *("<create_shadow>;; <virtual>", "DROP TABLE <shadow>"),
        *("ALTER TABLE <shadow> RENAME TO <name>", "ALTER TABLE <table> RENAME TO <future_shadow>;; <virtual>"),
        *("ALTER TABLE <shadow> ADD COLUMN <name> <shadow_constraint>", "DELETE FROM <shadow>"),
        *("UPDATE <shadow> SET <column> = <literal>", "CREATE UNIQUE INDEX <name> ON <shadow> (<expression>)"),
        "CREATE <temp> TRIGGER <name> <timing> <event> ON <shadow> BEGIN <body> END",
        "<create_shadow>;; CREATE TRIGGER <name> <timing> <event> ON <same> BEGIN <body> END;; <virtual>",
        "CREATE TABLE <new_table> (<c0>, <c1>, <c2> REFERENCES <shadow> <actions> <deferral>)",
    ),
    "triggers": (
        *("CREATE <temp> TRIGGER <name> <timing> <event> ON <table> BEGIN <body> END;; <write>",) * 3,
        *("PRAGMA recursive_triggers = ON;; <write>", "DROP TRIGGER IF EXISTS <used_name>"),
    ),
    "views": (
        "CREATE <temp> VIEW <new_view> AS <select>;; SELECT * FROM <view>",
        "CREATE <temp> VIEW <new_view> (<c0>, <c1>, <c2>) AS SELECT <other_key>, 1, 2 FROM <other>",
        "CREATE TRIGGER <name> INSTEAD OF <event> ON <view> BEGIN <body> END;; INSERT INTO <view> DEFAULT VALUES",
        *("CREATE <temp> TABLE <new_module> AS <select>", "DROP VIEW <view>"),
    ),
    "alter": (
        *("ALTER TABLE <table> RENAME TO <renamed>",) * 3,
        *("ALTER TABLE <table> RENAME COLUMN <column> TO <renamed_column>", "ALTER TABLE <table> DROP COLUMN <column>"),
        "PRAGMA legacy_alter_table = <switch>;; ALTER TABLE <table> RENAME TO <renamed>",
        *(
            "ALTER TABLE <table> ADD COLUMN <name> <type> <constraint>",
            "ALTER TABLE <table> ADD <name> AS (<expression>)",
        ),
        *("ALTER TABLE <table> ALTER <column> SET NOT NULL", "ALTER TABLE <table> ALTER <column> DROP NOT NULL"),
        *(
            "ALTER TABLE <table> ADD CONSTRAINT <name> CHECK (<condition>)",
            "ALTER TABLE <table> DROP CONSTRAINT <used_name>",
        ),
        *("DROP TABLE <table>;; <create_table>", "DROP INDEX IF EXISTS <used_name>"),
    ),
    "maintenance": (
        *("ANALYZE", "ANALYZE <table>", "ANALYZE sqlite_schema", "REINDEX", "REINDEX <table>", "REINDEX NOCASE"),
        *("VACUUM", "VACUUM INTO ':memory:'", "PRAGMA optimize(0x10002)", "PRAGMA integrity_check"),
        "ANALYZE;; INSERT INTO sqlite_stat1 VALUES (<table_text>, <table_text>, <literal>);; ANALYZE sqlite_schema",
        *("UPDATE sqlite_stat1 SET stat = <literal>", "DROP TABLE sqlite_stat1", "DELETE FROM sqlite_sequence"),
        *("UPDATE sqlite_sequence SET seq = <literal>", "INSERT INTO sqlite_sequence VALUES (<table_text>, <literal>)"),
        "PRAGMA writable_schema = ON;; UPDATE sqlite_schema SET <schema_edit> WHERE name = <table_text>",
        "PRAGMA writable_schema = ON;; DELETE FROM sqlite_schema WHERE name = <table_text>",
    ),
    "introspection": ("SELECT * FROM <eponymous>", "CREATE VIRTUAL TABLE <schema><new_module> USING dbstat"),
    "pragmas": ("<pragma_statement>", ";; ".join(["<pragma_statement>"] * 12)),
    "transactions": ("<begin>;; <write>", "<begin>;; <write>;; <end>", "<end>", "SAVEPOINT <savepoint>"),
    "changes": ("<write>", "<write>", "<write>", "PRAGMA change_log = <switch>", "PRAGMA change_log = <size>"),
    "temporary": ("<create_table>", "<write>"),
    "functions": ("SELECT <function>(<c0>, <small>) FROM <table>", "<write>"),
    "large": (
        *("<series> SELECT i AS <long_name> FROM n",) * 2,
        *("<series> SELECT <big> FROM n LIMIT 250", "<series> SELECT * FROM n, <table> LIMIT 3000"),
        *("INSERT INTO <table> (<c1>) VALUES (<big>) <returning>", "DELETE FROM <table> RETURNING *, *, *"),
        "<series> INSERT INTO <table> (<c1>) SELECT i FROM n RETURNING 1 AS <long_name>",
        "CREATE TABLE <new_table> (<c0>, <c1>, <c2>);; ALTER TABLE <same> ADD COLUMN <long_column>;; <whole>",
        *("INSERT INTO <widest> (<c1>) VALUES (<small>);; <whole>",) * 2,
    ),
    # These features only change the names in other statements.
    **dict.fromkeys(("reserved", "borrowed", "odd", "long", "internal"), ()),
}
