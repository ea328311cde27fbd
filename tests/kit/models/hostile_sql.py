"""Statements that try to take unbounded time, memory or stack, in random variations."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

SCHEMA = (
    "CREATE TABLE IF NOT EXISTS item(x)",
    "INSERT INTO item VALUES(1)",
    "CREATE TABLE IF NOT EXISTS sink(x)",
    "CREATE VIRTUAL TABLE IF NOT EXISTS document USING fts5(body)",
    "INSERT INTO document VALUES(replace(hex(zeroblob(100000)), '00', 'a '))",
)
_TRIMS = ("trim", "ltrim", "rtrim")
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"


class HostileQuery(NamedTuple):
    """A hostile query. ``setup`` runs before it, and may be rejected as well."""

    sql: str
    parameters: Any = ()
    setup: tuple[str, ...] = ()


def _text(size: int, letter: str = "a") -> str:
    return f"printf('%.*c', {size}, '{letter}')"


def quadratic_call(random: Random) -> str:
    """Return a function call that takes minutes or hours with SQLite's built-in implementation."""
    large, half = _text(4_000_000), _text(random.choice((40_000, 2_000_000)))
    keys = f"(SELECT json_group_object(i, 0) FROM ({ENDLESS} SELECT i FROM n LIMIT 200000))"
    name = random.choice(("{}", '"{}"', "[{}]", "{} /* ( */ ")).format
    return random.choice(
        (
            f"{name('instr')}({large}, {_text(2_000_000)} || 'b')",
            f"{name('INSTR')}(CAST({large} AS BLOB), CAST({_text(2_000_000)} || 'b' AS BLOB))",
            f"{name('instr')}(CAST({large} AS BLOB), {_text(2_000_000)} || 'b')",
            f"{name('replace')}({large}, {_text(2_000_000)} || 'b', '')",
            f"{name(random.choice(_TRIMS))}({large}, {_text(40_000, 'b')} || 'a')",
            f"{name('unhex')}({_text(4_000_000, 'z')}, {_text(40_000, 'y')} || 'z')",
            f"{large} LIKE '%' || {half} || 'b'",
            f"{large} NOT GLOB '*{'a' * 40_000}b'",
            f"{name('like')}('%{'a' * 40_000}b', {large})",
            f"{name(random.choice(('json_patch', 'jsonb_patch')))}({keys}, {keys})",
        )
    )


def _call(random: Random) -> HostileQuery:
    return HostileQuery(f"SELECT length({quadratic_call(random)})")


def _call_in_schema(random: Random) -> HostileQuery:
    name, call = f"s{random.randrange(1 << 30)}", f"length({quadratic_call(random)})"
    if random.random() < 0.5 or "SELECT" in call:
        return HostileQuery(f"SELECT * FROM {name}", (), (f"CREATE VIEW {name} AS SELECT {call}",))
    table = f"CREATE TABLE {name}(x, y AS (x + {call}))"
    return HostileQuery(f"SELECT y FROM {name}", (), (table, f"INSERT INTO {name} VALUES(1)"))


def _many_calls(random: Random) -> HostileQuery:
    call = random.choice(("randomblob(8000000)", "hex(zeroblob(4000000 + random() % 2))"))
    return HostileQuery("SELECT " + ", ".join([" + ".join([f"length({call})"] * 100)] * 20))


def _slow_rows(_random: Random) -> HostileQuery:
    return HostileQuery(f"{ENDLESS} SELECT sum(length(randomblob(4000000))) FROM n")


def _wide_row(random: Random) -> HostileQuery:
    value = random.choice(("zeroblob(40000000)", "printf('\U0001f600%.*c', 9000000, 'a')", "?1"))
    columns = 1000 if value == "?1" else 60
    return HostileQuery("SELECT " + ", ".join([value] * columns), ("p" * 1_000_000,) * (value == "?1"))


def _aggregate(random: Random) -> HostileQuery:
    function = random.choice(("group_concat", "json_group_array", "jsonb_group_array"))
    calls = ", ".join(f"length({function}(hex(zeroblob(5000 + {i}))))" for i in range(20))
    return HostileQuery(f"{ENDLESS} SELECT {calls}, median(i) FROM n")


def _python_function(random: Random) -> HostileQuery:
    held = ", ".join(f"length(any_value(zeroblob(8000000 + {i}) || x))" for i in range(200))
    return random.choice(
        (
            HostileQuery(f"SELECT {held} FROM item"),
            HostileQuery("SELECT length(repeat('\U0001f600', 40000000))"),
            HostileQuery(f"SELECT {_text(1_000_000)} REGEXP '{'[ab]{1,900}' * 10}c'"),
        )
    )


def _chain(random: Random, bodies: list[str]) -> HostileQuery:
    """Select from a chain of CTEs or views; in each body {} is the link before it."""
    name = f"c{random.randrange(1 << 30)}_"
    links = [body.format(f"{name}{i - 1}" if i else "item") for i, body in enumerate(bodies)]
    query = f"SELECT * FROM {name}{len(links) - 1}"
    if random.random() < 0.5:
        ctes = ", ".join(f"{name}{i} AS ({link})" for i, link in enumerate(links))
        return HostileQuery(f"WITH {ctes} {query}")
    views = (f"CREATE VIEW {name}{i} AS {link}" for i, link in enumerate(links))
    return HostileQuery(query, (), tuple(views))


def _exponential(random: Random) -> HostileQuery:
    body = random.choice(("SELECT x + x + x + x AS x FROM {0}", "SELECT a.x FROM {0} a, {0} b"))
    return _chain(random, [body] * 20)


def _deep(random: Random) -> HostileQuery:
    return _chain(random, [f"SELECT {'~' * 900}x AS x FROM {{}}"] * 60)


def _deep_columns(random: Random) -> HostileQuery:
    name = f"g{random.randrange(1 << 30)}"
    columns = "".join(f", a{i + 1} AS ({'~' * 900}a{i})" for i in range(60))
    return HostileQuery(f"SELECT a60 FROM {name}", (), (f"CREATE TABLE {name}(a0{columns})",))


def _full_text(random: Random) -> HostileQuery:
    return random.choice(
        (
            HostileQuery("SELECT snippet(document, 0, '[', ']', '', 5) FROM document('a')"),
            HostileQuery("SELECT highlight(d.document, 0, '[', ']') FROM document('a') d"),
            HostileQuery("SELECT count(*) FROM document WHERE body MATCH ?", ("a " * 400_000,)),
        )
    )


def _names(random: Random) -> HostileQuery:
    values = {f"p{number}": number for number in range(32_000)}
    prefix = random.choice(":@$")
    return HostileQuery(f"SELECT 1 IN ({', '.join(prefix + name for name in values)})", values)


def _by_name(*kinds: Callable[[Random], HostileQuery]) -> dict[str, Callable[[Random], HostileQuery]]:
    return {kind.__name__.lstrip("_"): kind for kind in kinds}


KINDS = _by_name(_slow_rows, _wide_row, _aggregate, _exponential, _deep, _deep_columns, _python_function)
# SQLite cannot stop these, so their threads keep running after the timeout.
UNINTERRUPTIBLE_KINDS = _by_name(_call, _call_in_schema, _many_calls, _full_text, _names)
