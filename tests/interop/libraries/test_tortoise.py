"""Tortoise ORM with a small custom engine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

import pytest

from tests.kit.requirements import require_module

# ruff: noqa: E402
require_module("tortoise")

from tortoise import Tortoise, fields
from tortoise.exceptions import IntegrityError
from tortoise.models import Model
from tortoise.transactions import in_transaction

pytestmark = [pytest.mark.process, pytest.mark.long]


class Cup(Model):
    id = fields.IntField(primary_key=True)
    name = fields.CharField(100)
    facts: fields.Field[object] = fields.JSONField(null=True)


class Game(Model):
    id = fields.IntField(primary_key=True)
    cup: fields.ForeignKeyRelation[Cup] = fields.ForeignKeyField("models.Cup", "games")


def test_tortoise_models_keep_their_relations(url: str, steps: Callable[[], Iterator[int]]) -> None:
    connection = {"engine": "tests.interop.libraries.tortoise_engine", "credentials": {"file_path": url}}
    apps = {"models": {"models": [__name__], "default_connection": "default"}}

    async def play() -> int:
        await Tortoise.init(config={"connections": {"default": connection}, "apps": apps})
        await Tortoise.generate_schemas()
        for number in steps():
            async with in_transaction():
                cup = await Cup.create(name=f"cup {number}", facts={"number": number})
                await Game.bulk_create([Game(cup=cup), Game(cup=cup)])
        with pytest.raises(IntegrityError):
            await Game.create(cup_id=0)
        found = await Cup.filter(games__id=2 * number + 1).values_list("name", "facts")
        assert found == [(f"cup {number}", {"number": number})]
        assert await Game.all().count() == 2 * (number + 1)
        await Tortoise.close_connections()
        return number

    assert asyncio.run(play()) > 0
