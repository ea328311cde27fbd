"""SQLModel's tutorial: heroes, and the teams that they are in."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.kit.requirements import require_module

sqlmodel = require_module("sqlmodel")

from sqlmodel import Field, Session, SQLModel, create_engine, select  # noqa: E402

pytestmark = pytest.mark.process


class Team(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    name: str = Field(index=True)


class Hero(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    name: str = Field(index=True)
    age: int | None = None
    team_id: int | None = Field(default=None, foreign_key="team.id")


def test_sqlmodel_models_keep_their_relations(url: str, steps: Callable[[], Iterator[int]]) -> None:
    engine = create_engine(url)
    SQLModel.metadata.create_all(engine)
    for number in steps():
        with Session(engine) as session:
            team = Team(name=f"team {number}")
            session.add(team)
            session.commit()
            hero = Hero(name=f"hero {number}", team_id=team.id)
            session.add(hero)
            session.commit()
            session.refresh(hero)
            hero.age = number
            session.add(hero)
            session.commit()
    with Session(engine) as session:
        pairs = session.exec(select(Hero, Team).join(Team).order_by(Hero.age)).all()
        found = [(hero.name, hero.age, team.name) for hero, team in pairs]
    assert found == [(f"hero {n}", n, f"team {n}") for n in range(number + 1)]
    engine.dispose()
