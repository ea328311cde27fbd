"""Generates a program from a seed, by expanding the productions of ``rules.py``.

The grammar does not know which statements succeed. It remembers every table that it has tried to create.
"""

from __future__ import annotations

import random
import re
from dataclasses import dataclass, replace
from itertools import count

from tests.sql.service.unusual import rules
from tests.sql.service.unusual.programs import ROUTES, ROUTES_WITH_FUNCTIONS, ROUTES_WITH_ROUND_TRIPS, Program, Step

FEATURES = tuple(name for name in rules.STATEMENTS if name != "tables")
VIRTUAL_FEATURES = ("fts3", "fts5", "spatial")
MAX_REPEATED_BYTES = 1_000_000
MIN_WIDE_BYTES = 50_000
SCRIPT_ROUTES = ("executescript", "atomic", "request", "load", "batch", "sequence")
SYMBOL = re.compile(r"<(\w+)>")
GUARD = re.compile(r"(?:(\w+): )?(.*)", re.DOTALL)


@dataclass
class Table:
    name: str
    kind: str
    columns: list[str]


def text(value):
    return "'" + value.replace("'", "''") + "'"


def identifier(name):
    return '"' + name.replace('"', '""') + '"'


def _weight(table):
    """Prefer ordinary tables, on which most statements succeed, and avoid those that the server should have refused."""
    is_reserved = table.name.lower().startswith(("_dqlite_", "sqlite_"))
    return 0.2 if is_reserved or table.kind == "module" else 3 if table.kind == "table" else 1


class Grammar:
    """``_subject`` is the table that the current statement is about, and ``_partner`` the one that it refers to."""

    def __init__(self, seed):
        self._seed, self._random = seed, random.Random(seed)
        self._features = self._choose_features()
        self._functions = ("own", *self._random.sample(rules.FUNCTION_NAMES[1:], 3)) * ("functions" in self._features)
        self._routes = self._random.sample(ROUTES, self._random.randint(1, 3))
        if self._functions or self._routes == ["query"]:
            self._routes.append(self._random.choice(ROUTES_WITH_FUNCTIONS))
        self._route, self._numbers = "", count(1)
        self._tables, self._names, self._planned = [], ["nothing"], {}
        self._subject = self._partner = Table("nothing", "table", ["a"])

    def _choose_features(self):
        features = set(self._random.sample(FEATURES, self._random.randint(3, 7)))
        if "shadows" in features and features.isdisjoint(VIRTUAL_FEATURES):
            features.add(self._random.choice(VIRTUAL_FEATURES))
        return frozenset(features)

    def program(self):
        steps = self._preparations()
        kinds = ["tables", *(name for name in FEATURES if name in self._features and rules.STATEMENTS[name])]
        for _ in range(self._random.randint(12, 22)):
            chosen = self._random.choices(kinds, k=self._random.choice((1, 1, 2, 4)))
            routes = ROUTES if self._chance(0.4 if "large" in chosen else 0.05) else self._routes
            step = self._step(routes, [self._random.choice(rules.STATEMENTS[kind]) for kind in chosen])
            steps += [self._repeat(step), *self._actions()]
        foreign_keys = self._chance(0.8 if "keys" in self._features else 0.3)
        return Program(self._seed, self._features, foreign_keys, self._functions, tuple(steps))

    def _preparations(self):
        """Return the first steps. Some programs begin by restoring a file that SQLite alone has written."""
        templates = ["CREATE TABLE <new_table> (<c0> INTEGER PRIMARY KEY, <c1>, <c2>)", "<create_table>", "<insert>"]
        templates += [template for name, template in rules.PREPARATIONS.items() if name in self._features]
        writers = [route for route in self._routes if route != "query"]
        steps = [self._step(["file"], [*templates, "<write>"])] if self._chance(0.15) else []
        steps += [self._step(writers, [template]) for template in templates]
        if "changes" in self._features:
            feed = Step("feed", member=self._random.randrange(3))
            steps += [Step("autocommit", ("PRAGMA change_log = ON",)), feed]
        return steps

    def _step(self, routes, templates):
        self._route = self._random.choice(routes)
        if self._route == "query":  # it refuses most other statements
            reads = [template for template in templates if re.match("(<series> )?SELECT|<select|<pragma", template)]
            templates = [*(templates if self._chance(0.3) else reads), "<select>"]
        statements = tuple(self._expand(part).strip() for template in templates for part in template.split(";;"))
        return Step(self._route, statements, member=self._random.randrange(3), stays_open=self._chance(0.03))

    def _repeat(self, step):
        """Sometimes repeat a step's last statement. Only an empty query of long names is repeated often."""
        last = step.statements[-1]
        is_wide = (
            last.startswith("SELECT *")
            and last.endswith("WHERE 0")
            and max(map(len, self._subject.columns)) > MIN_WIDE_BYTES
        )
        if is_wide and step.route not in ROUTES_WITH_ROUND_TRIPS:
            times = 2000 if step.route in SCRIPT_ROUTES else 100
        else:
            times = self._random.choice((4, 24)) if self._chance(0.3 if "INSERT" in last else 0.05) else 1
        return replace(step, times=max(1, min(times, MAX_REPEATED_BYTES // len(last))))

    def _actions(self):
        chances = {
            "leader": 0.015,
            "blob": 0.03,
            "feed": 0.05 * ("changes" in self._features),
            "children": 0.25 * ("keys" in self._features),
            "call": 0.2 * bool(self._functions),
        }
        chosen = [action for action, chance in chances.items() if self._chance(chance)]
        return [Step(action, self._arguments(action), member=self._random.randrange(3)) for action in chosen]

    def _arguments(self, action):
        if action == "call":
            return (f"SELECT {self._function()}({', '.join('12345'[: self._random.randint(1, 5)])})",)
        if action == "blob":
            table = self._random.choice([self._tables[0], self._any_table(0.5), *self._shadows()[:1]])
            return table.name, self._random.choice(table.columns[1:])
        return ()

    def _chance(self, probability):
        return self._random.random() < probability

    def _expand(self, template):
        """Expand symbols from left to right, but those that choose a table first, so that columns match it."""
        parts = SYMBOL.split(template)
        for at in sorted(range(1, len(parts), 2), key=lambda at: parts[at] not in ("table", "other")):
            parts[at] = self._symbol(parts[at])
        return "".join(parts)

    def _symbol(self, name):
        if name in rules.RULES:
            guarded = [GUARD.fullmatch(one).groups() for one in rules.RULES[name]]
            allowed = [template for feature, template in guarded if not feature or feature in self._features]
            return self._expand(self._random.choice(allowed))
        if name in ("c0", "c1", "c2"):
            return self._quote(self._subject.columns[int(name[1]) % len(self._subject.columns)])
        if name in (*rules.SHADOWS, "view", "module"):
            return self._choose([table for table in self._tables if table.kind == name])
        if name.startswith("new_"):
            return self._create(name.removeprefix("new_"))
        return getattr(self, f"_{name}")()

    def _quote(self, name):
        """Return one of the spellings of a name."""
        if re.fullmatch(r"[a-c]|x\d+", name):
            return name
        if name.isascii() and len(name) < 100 and self._chance(0.15):
            name = name.swapcase()
        spellings = [identifier(name), "`" + name.replace("`", "``") + "`"]
        spellings += [f"[{name}]"] * ("]" not in name) + [name] * ("_" in name and name.isidentifier())
        return self._random.choice(spellings)

    def _fresh_name(self, plain="", share=0.25):
        pools = {"reserved": rules.RESERVED_NAMES, "borrowed": rules.SERVER_NAMES, "odd": rules.ODD_NAMES}
        for feature, pool in pools.items():
            if feature in self._features and self._chance(share):
                return self._random.choice(pool)
        if "long" in self._features and self._chance(share / 2):
            return self._long_name()
        return plain or f"x{next(self._numbers)}"

    def _long_name(self):
        return "n" * self._random.choice(rules.LONG_NAME_LENGTHS) + str(next(self._numbers))

    def _long_column(self):
        self._subject.columns.append(self._long_name())
        return self._subject.columns[-1]

    def _name(self):
        self._names.append(self._fresh_name())
        return self._quote(self._names[-1])

    def _name_text(self):
        return text(self._fresh_name())

    def _used_name(self):
        return self._quote(self._random.choice(self._names))

    def _savepoint(self):
        return self._quote(self._fresh_name(self._random.choice(rules.SAVEPOINT_NAMES)))

    def _create(self, kind):
        share = 0.25 if self._tables else 0  # the first table has a plain name
        name = self._planned.pop(kind) if kind in self._planned else self._fresh_name(share=share)
        columns = [self._fresh_name(plain, 0.1) for plain in ("abc" if kind in ("table", "view", "rtree") else "ab")]
        self._tables.append(Table(name, kind, columns))
        return self._choose(self._tables[-1:])

    def _choose(self, tables):
        self._subject = self._pick(tables or self._tables)
        return self._same()

    def _same(self):
        return self._quote(self._subject.name)

    def _shadows(self):
        return [
            Table(f"{table.name}_{suffix}", "shadow", [*columns])
            for table in self._tables
            for suffix, columns in rules.SHADOWS.get(table.kind, {}).items()
        ]

    def _any_table(self, internal_share):
        if "internal" in self._features and self._chance(internal_share):
            name = self._random.choice(("_dqlite_requests", *rules.INTERNAL_TABLES))
            return Table(name, "internal", [*rules.INTERNAL_TABLES[name]])
        if "shadows" in self._features and self._chance(0.15) and (shadows := self._shadows()):
            return self._random.choice(shadows)
        return self._pick(self._tables)

    def _pick(self, tables):
        return self._random.choices(tables, [*map(_weight, tables)])[0]

    def _table(self):
        return self._choose([self._any_table(0.1)])

    def _widest(self):
        return self._choose([max(self._tables, key=lambda table: sum(map(len, table.columns)))])

    def _table_text(self):
        return text(self._any_table(0.3).name)

    def _shadow(self):
        return self._choose(self._shadows())

    def _future_shadow(self):
        """Return the name of a shadow table of an existing virtual table, or of the next one."""
        kinds = [kind for kind in rules.SHADOWS if (kind if kind.startswith("fts") else "spatial") in self._features]
        kind = self._random.choice(kinds)
        existing = [table.name for table in self._tables if table.kind == kind]
        is_existing = existing and self._chance(0.3)
        owner = self._random.choice(existing) if is_existing else self._planned.setdefault(kind, self._fresh_name())
        suffix, columns = self._random.choice([*rules.SHADOWS[kind].items()])
        return self._choose([Table(f"{owner}_{suffix}", "shadow", [*columns])])

    def _other(self):
        self._partner = self._any_table(0.6)
        return self._quote(self._partner.name)

    def _other_key(self):
        return self._quote(self._partner.columns[0])

    def _column(self):
        return self._quote(self._random.choice(self._subject.columns))

    def _renamed(self):
        name = self._fresh_name(share=0.7)
        if name in rules.RESERVED_NAMES:
            self._tables.append(replace(self._subject, name=name))
        else:
            self._subject.name = name
        return self._quote(name)

    def _renamed_column(self):
        self._subject.columns.append(self._fresh_name(share=0.7))
        return self._quote(self._subject.columns[-1])

    def _parameter(self):
        return "?" if self._route == "executemany" else "4"

    def _function(self):
        return identifier(self._random.choice(self._functions))

    def _pragma(self):
        return self._random.choice(rules.PRAGMAS)

    def _spelled_pragma(self):
        name = self._pragma()
        return self._random.choice((name, name, name.upper(), identifier(name), text(name), f"[{name.title()}]"))


def program_of(seed):
    return Grammar(seed).program()
