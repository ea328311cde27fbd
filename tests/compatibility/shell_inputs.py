"""Generates CSV files and scripts for ``dqlite-py sql``. The generators know what their data means."""

from __future__ import annotations

import csv
import io
from dataclasses import dataclass, field
from random import Random

SCHEMA = """
    CREATE TABLE jar (id INTEGER PRIMARY KEY, name TEXT UNIQUE, stock CHECK (stock >= 0));
    CREATE TABLE lid (jar REFERENCES jar ON DELETE CASCADE);
    INSERT INTO jar VALUES (1, 'honey', 4), (2, 'jam', 0.5);
    INSERT INTO lid VALUES (1), (2);
"""
TEXTS = ("pen", "Öl", "a, b", "a;b", 'say "hi"', "it's", "two\nlines", " padded ", "=1+1", "'=1", "-- x", "n/a", "")
CELLS_BY_COLUMN = {
    "name": TEXTS,
    "count": ("0", "1", "-7", "750", "1200", " 3", ""),
    "price": ("10", "10.00", "9.5", "9.50", "0.99", "100.25", ""),
    "Betrag": ("1,50", "1,5", "12", "1.234,50", "-0,25", "2,500"),
    "reading": ("20", "20.0", "-3.5", "-3.50", "0.0", "-0.0", "1e-05", "0.00001"),
    "weight": ("2.500", "2.5", "0.125", "1.250", "750"),
    "version": ("1.1", "1.10", "1.3", "1.30", "2", "2.0", "22.04"),
    "python": ("3.1", "3.10", "3.9", "3.11", "2.7"),
    "zip": ("01067", "10115", "007", "+49", "12E3"),
    "serial": ("1", "9007199254740993", "9223372036854775807", "123456789012345678901"),
    "day": ("2024-02-29", "29.02.2024", "2/29/24", "12:30"),
}
VERSION_COLUMNS = ("version", "python")
CELLS_BY_CODE_COLUMN = {
    "diagnosis": ("250.1", "250.10", "250.01", "401.9"),
    "section": ("4.1", "4.10", "4.2", "4.20", "4"),
    "tax_code": ("7.1", "7.10", "19.5"),
    "account": ("1000.1", "1000.10", "1000.00", "2000"),
}
DECLARED_TYPES = ("TEXT", "REAL", "INTEGER", "NUMERIC", "DECIMAL(10,2)", "")
# The layout of tables is not a public interface.
MODES = ("-m csv", "-m json", "-csv", "-csv -header", "-json", "-list", "-list -header", "-line")
QUERIES = (
    *("SELECT * FROM jar;", "SELECT count(*), sum(stock)\nFROM jar;", "select * from lid; SELECT 1 WHERE 0;"),
    *("SELECT NULL AS a, x'00ff' AS b, 1e100 AS c, ';' AS \"=d\";", "PRAGMA user_version;", "PRAGMA table_info(jar);"),
)
DOT_COMMANDS = (
    *(".tables", ".schema", ".schema jar", ".dump", ".dump jar", ".mode csv", ".mode json"),
    *(".headers on", ".headers off", ".read part.sql", ".import lids.csv lid", ".backup copy.db"),
)


@dataclass(frozen=True)
class Script:
    """One run of the shell, in a directory with ``files``, on a database that ``schema`` has prepared."""

    schema: str
    files: dict[str, bytes]
    arguments: tuple[str, ...]
    stdin: str = ""
    facts: frozenset[str] = frozenset()
    column_facts: tuple[frozenset[str], ...] = ()  # for each column of the table "sheet"
    cells_by_column: dict[str, list[str]] = field(default_factory=dict)  # of the CSV file

    def __str__(self):
        files = (f"{name}: {content!r}" for name, content in self.files.items())
        return "\n".join([self.schema, *files, f"arguments: {self.arguments}", self.stdin]).strip()


def generate_csv(seed):
    random = Random(f"{seed} csv")
    names, length = random.sample(list(CELLS_BY_COLUMN), random.randint(1, 5)), random.randint(1, 8)
    columns = [random.choices(CELLS_BY_COLUMN[name], k=length) for name in names]
    return _import_script(random, names, columns)


def generate_codes(seed):
    """Return the import of codes that look like numbers, beside prices."""
    random = Random(f"{seed} codes")
    cells = {**dict(random.sample(list(CELLS_BY_CODE_COLUMN.items()), 2)), "price": CELLS_BY_COLUMN["price"]}
    length = random.randint(3, 8)
    return _import_script(random, list(cells), [random.choices(one, k=length) for one in cells.values()])


def _import_script(random, names, columns):
    has_table = random.random() < 0.3
    text = io.StringIO()
    csv.writer(
        text,
        delimiter=random.choice(",,,;\t|"),
        lineterminator=random.choice(("\n", "\r\n")),
        quoting=random.choice((csv.QUOTE_MINIMAL, csv.QUOTE_MINIMAL, csv.QUOTE_ALL)),
    ).writerows([names] * (not has_table or random.random() < 0.7) + list(zip(*columns, strict=True)))
    content = text.getvalue().encode(random.choice(("utf-8", "utf-8", "utf-8-sig", "utf-16", "cp1252")))
    definitions = ", ".join(f"{name} {random.choice(DECLARED_TYPES)}" for name in names)
    return Script(
        f"CREATE TABLE sheet ({definitions});" * has_table,
        {"sheet.csv": content},
        ("-c", ".import sheet.csv sheet"),
        column_facts=tuple(map(_column_facts, names, columns)),
        cells_by_column=dict(zip(names, columns, strict=True)),
    )


def _column_facts(name, cells):
    meaning = "versions" if name in VERSION_COLUMNS else "codes" if name in CELLS_BY_CODE_COLUMN else "quantities"
    facts, spellings = {meaning}, {*cells} - {""}
    try:
        facts.update(["two spellings"] * (len({*map(float, spellings)}) < len(spellings)))
        if name.endswith("version") and any("." in one and str(float(one)) != one for one in spellings):
            facts.add("shortened version")
    except ValueError:
        facts.add("text")
    return frozenset(facts)


def names_altered_cell(notices, name, cells, values):
    """Return whether one notice names both a column and its first cell that was not stored as it was written."""
    altered = next((cell for cell, value in zip(cells, values, strict=False) if cell and cell != str(value)), None)
    return altered is not None and any(name in line and altered in line for line in notices.splitlines())


def _write(random):
    number, text = random.randint(1, 4), random.choice(TEXTS).replace("'", "''")
    choices = (
        f"INSERT OR REPLACE INTO jar (name, stock) VALUES ('{text}', {number});",
        f"INSERT INTO lid VALUES (NULL); INSERT INTO lid VALUES ({number}); -- two; rows",
        f"/* ; */ UPDATE jar\n  SET stock = stock + {number - 2};",
        f"DELETE FROM jar WHERE id = {number} RETURNING name;",
        "CREATE TRIGGER IF NOT EXISTS close AFTER INSERT ON jar BEGIN\n  INSERT INTO lid VALUES (new.id);\nEND;",
        f"PRAGMA user_version = {number};",
    )
    return random.choice(choices)


def _statements(random, extras):
    lines = []
    for _ in range(random.randint(1, 4)):
        body = [random.choice((_write(random), random.choice(QUERIES), random.choice(extras))) for _ in range(2)]
        begin, end = random.choice(("BEGIN;", "BEGIN IMMEDIATE;")), random.choice(("COMMIT;", "END;", "ROLLBACK;"))
        lines += random.choice((body, body, [begin, *body, end], ["SAVEPOINT a;", *body, "RELEASE a;"]))
    return lines


def generate_script(seed):
    random = Random(f"{seed} script")
    part = "\n".join(_statements(random, ("PRAGMA foreign_keys = ON;", "-- a comment"))) + random.choice(("", "\n"))
    files = {"part.sql": part.encode(), "lids.csv": b"jar\n1\n2\n"}
    endings = {
        "complete": [],
        "no last semicolon": ["SELECT count(*) FROM lid"],
        "error": ["SELECT * FROM missing;", _write(random)],
        "open read": ["BEGIN;", "SELECT * FROM jar;"],
        "open write": ["BEGIN;", "DELETE FROM lid;"],
    }
    ending, quits = random.choice(("complete", *endings)), random.random() < 0.4
    lines = _statements(random, DOT_COMMANDS) + endings[ending] + [".quit", "DELETE FROM jar;"] * quits
    mode, facts = random.choice(MODES).split(), frozenset([ending, *["quits"] * quits])
    if random.random() < 0.25:
        return Script(SCHEMA, files, (*mode, *(f"--command={line}" for line in lines)), facts=facts)
    return Script(SCHEMA, files, tuple(mode), random.choice(("\n", "\r\n")).join([*lines, ""]), facts)
