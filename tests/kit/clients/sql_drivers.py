"""One interface for sqlite3 and the blocking and asyncio drivers, so one test covers all three."""

from __future__ import annotations

import asyncio
import inspect
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import dqlite_py.client
from dqlite_py.client import AsyncConnection, AsyncCursor
from dqlite_py.client.blob import AsyncBlob

Opener = Callable[..., Any]


class BlockingAdapter:
    """Wraps an object of the asyncio driver for use like its blocking counterpart."""

    def __init__(self, target: Any, run: Callable[[Any], Any]) -> None:
        self.__dict__.update(target=target, run=run)

    def _wrap(self, value: Any) -> Any:
        if inspect.isawaitable(value):
            value = self.run(value)
        if value is self.target:
            return self
        return BlockingAdapter(value, self.run) if isinstance(value, AsyncCursor | AsyncBlob) else value

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.target, name)
        if name == "connection" or not inspect.ismethod(found):
            return found
        return lambda *args, **named: self._wrap(found(*args, **named))

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "autocommit":
            self.run(self.target.set_autocommit(value))
        else:
            setattr(self.target, name, value)

    def __len__(self) -> int:
        return len(self.target)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        try:
            return self.run(self.target.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> BlockingAdapter:
        self.run(self.target.__aenter__())
        return self

    def __exit__(self, *error: Any) -> None:
        self.run(self.target.__aexit__(*error))


class Driver:
    """Opens connections to one database with one kind of driver. ``module`` has its exceptions."""

    def __init__(self, kind: str, place: str) -> None:
        self.kind = kind
        self.module: ModuleType = sqlite3 if kind == "sqlite3" else dqlite_py.client
        self.place = place
        self._runner = asyncio.Runner()
        self._opened: list[Any] = []

    def connect(self, **settings: Any) -> Any:
        connection = self._connect(settings)
        self._opened.append(connection)
        return connection

    def _connect(self, settings: dict[str, Any]) -> Any:
        if self.kind == "sqlite3":
            return sqlite3.connect(self.place, **settings)
        if self.kind == "sync":
            return dqlite_py.client.connect(self.place, **settings)

        async def connected() -> AsyncConnection:
            return await dqlite_py.client.aconnect(self.place, **settings)

        return BlockingAdapter(self._runner.run(connected()), self._runner.run)

    def close(self) -> None:
        for connection in self._opened:
            connection.close()
        self._runner.close()


def sqlite3_driver(directory: Path) -> Driver:
    """Return plain sqlite3 on a file, as the reference for the drivers' behaviour."""
    return Driver("sqlite3", str(directory / "plain.sqlite"))
