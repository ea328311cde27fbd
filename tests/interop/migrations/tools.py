"""The migration tools of JavaScript and Go, run with the commands and settings of the guides."""

from __future__ import annotations

import os
import pty
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from typing import Final
from unittest.mock import patch

from harness.processes import REPOSITORY
from harness.toolchains import BUILD_TIMEOUT_S, built, go_program
from tests.docs.pages import DOCS, code_blocks
from tests.interop.clients import INTEROP
from tests.interop.libsql_clients.projects import ENVIRONMENT, create_project
from tests.interop.migrations import sources
from tests.interop.migrations.comparison import Target, Tool, ToolFailed
from tests.interop.migrations.schemas import CHANGES, VIOLATED_KEY, VIOLATED_NOT_NULL, Change

GUIDE: Final = DOCS / "hrana.md"
HERE: Final = Path(__file__).parent
PROGRAM: Final = (sys.executable, "-m", "dqlite_py")
TIMEOUT_S: Final = 300
_GO_MODULE: Final = "migrations_go"
_GOOSE_TAGS: Final = "no_clickhouse,no_mssql,no_mysql,no_postgres,no_vertica,no_ydb"


def guide_command(start: str) -> str:
    """Return the one command of the guide that begins with ``start``."""
    lines = [line for block in code_blocks(GUIDE) if block.language == "sh" for line in block.text.splitlines()]
    (command,) = [line for line in lines if line.startswith(start)]
    return command


class CommandLineTool(Tool):
    """A tool whose commands run in a shell, with ``DATABASE_URL``."""

    def __init__(self, target: Target) -> None:
        super().__init__(target)
        url = target.hrana_url if target.address else str(target.file)
        self.environment = {**os.environ, **ENVIRONMENT, "DATABASE_URL": url, "PYTHONPATH": str(REPOSITORY)}

    @property
    def previous_schema(self):
        return self.history[-1].schema if self.history else {}

    def shell(self, command: str) -> str:
        """Run a command and return its output. Raises ToolFailed."""
        done = subprocess.run(
            ["sh", "-c", command],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            raise ToolFailed(f"{command}: {done.stdout}{done.stderr}")
        return done.stdout


class DrizzleMigrate(CommandLineTool):
    commands = ("generate", "migrate")

    def __init__(self, target: Target) -> None:
        super().__init__(target)
        create_project("javascript", self.folder)
        blocks = {block.option_value("file"): block for block in code_blocks(GUIDE)}
        (self.folder / "drizzle.config.ts").write_text(blocks["drizzle.config.ts"].text)

    def apply(self, change: Change) -> None:
        (self.folder / "schema.ts").write_text(sources.drizzle_schema(change.schema))
        for number, name in enumerate(self.commands):
            command = guide_command(f"npx drizzle-kit {name}")
            if change.rename and not number:
                self._confirm_rename(command)
            else:
                self.shell(command)

    def _confirm_rename(self, command: str) -> None:
        """Run a command on a terminal, where Drizzle asks whether a column is new or renamed."""
        terminal, device = pty.openpty()
        streams = {"stdin": device, "stdout": device, "stderr": device}
        words = ["timeout", "--foreground", str(TIMEOUT_S), *command.split()]
        with subprocess.Popen(words, cwd=self.folder, env=self.environment, **streams) as process:
            os.close(device)
            output, has_replied = b"", False
            with open(terminal, "r+b", buffering=0) as screen, suppress(OSError):  # EIO marks the end of the output
                while chunk := screen.read(4096):
                    output += chunk
                    if b"rename column" in output and not has_replied:
                        has_replied = bool(screen.write(b"\x1b[B\r"))  # the keys Down and Enter
        if process.returncode or not has_replied:
            raise ToolFailed(output.decode(errors="replace"))


class DrizzlePush(DrizzleMigrate):
    commands = ("push",)


class Prisma(CommandLineTool):
    def __init__(self, target: Target) -> None:
        super().__init__(target)
        create_project("javascript", self.folder)
        for name in ("schema-engine.ts", "commands.ts"):
            shutil.copy(HERE.parent / "libsql_clients/programs/javascript" / name, self.folder)
        shutil.copy(HERE / "prisma-diff.ts", self.folder)
        self.environment["DATABASE_URL"] = f"file:{self.folder}/development.db"

    def apply(self, change: Change) -> None:
        # Prisma would drop and add a renamed column, so its manual says to write that statement by hand.
        script = change.rename_sql if change.rename else self._diff(change)
        (self.folder / "migration.sql").write_text(script)
        if self.target.address:
            command = guide_command('dqlite-py sql shop -c ".read')
            shell = shlex.join([*PROGRAM, "sql", self.target.name, "--endpoints", self.target.address])
            self.shell(command.replace("dqlite-py sql shop", shell))
            return
        try:
            self.target.run_script(script)
        except sqlite3.Error as error:
            raise ToolFailed(error) from error

    def _diff(self, change: Change) -> str:
        (self.folder / "old.prisma").write_text(sources.prisma_schema(self.previous_schema) if self.history else "")
        (self.folder / "new.prisma").write_text(sources.prisma_schema(change.schema))
        return self.shell("npx tsx prisma-diff.ts old.prisma new.prisma")


def _go_program(package: str, tags: str = "") -> Path:
    with patch.dict(os.environ, CGO_ENABLED="0"):
        return go_program(_GO_MODULE, package, build=True, tags=tags, beside=INTEROP)


@cache
def _gorm_program() -> Path:
    main = (HERE / "gorm_main.go").read_text()
    migrations = sources.gorm_migrations([*CHANGES, VIOLATED_NOT_NULL, VIOLATED_KEY])

    def make(folder: Path) -> None:
        (folder / "main.go").write_text(main)
        (folder / "migrations.go").write_text(migrations)
        command, environment = ["go", "build", "-o", "program", "main.go", "migrations.go"], {"CGO_ENABLED": "0"}
        subprocess.run(command, cwd=folder, env=os.environ | environment, timeout=BUILD_TIMEOUT_S, check=True)

    return built("go", _GO_MODULE, main + migrations, make, build=True, beside=INTEROP) / "program"


class Gorm(CommandLineTool):
    def apply(self, change: Change) -> None:
        self.shell(f"{_gorm_program()} {change.name}")


class Goose(CommandLineTool):
    """Migrations in goose's own transaction, where a pragma could not turn foreign keys off."""

    prologue: tuple[str, ...] = ()
    epilogue: tuple[str, ...] = ()

    def apply(self, change: Change) -> None:
        lines = ["-- +goose Up", *self.prologue, *sources.rebuilding_sql(self.previous_schema, change), *self.epilogue]
        (self.folder / "migrations").mkdir(exist_ok=True)
        (self.folder / f"migrations/{len(self.history) + 1}_{change.name}.sql").write_text("\n".join(lines))
        program = _go_program("github.com/pressly/goose/v3/cmd/goose", _GOOSE_TAGS)
        command = guide_command("goose ").replace("goose", str(program))
        self.shell(command if self.target.address else command.replace(" turso ", " sqlite3 "))


class GooseWithPragmas(Goose):
    """Migrations that turn foreign keys off, and send each statement through the pool."""

    prologue = ("-- +goose NO TRANSACTION", "PRAGMA foreign_keys = OFF;")
    epilogue = ("PRAGMA foreign_keys = ON;",)


class Atlas(CommandLineTool):
    def apply(self, change: Change) -> None:
        desired, target = self.folder / f"{change.name}.db", self.target
        with closing(sqlite3.connect(desired)) as connection:
            connection.executescript("".join(sources.rebuilding_sql({}, Change(change.name, change.schema))))
        remote_url = f"libsql://{target.address}/hrana/{target.name}/?tls=0"
        url = remote_url if target.address else f"sqlite://{target.file}?_pragma=foreign_keys(1)"
        first = [change.rename_sql] if change.rename else []  # the library does not detect a rename
        self.shell(shlex.join([str(_go_program("./atlas")), url, f"sqlite://{desired}", *first]))
