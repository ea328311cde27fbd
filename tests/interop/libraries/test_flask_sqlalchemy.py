"""A web application: Flask-SQLAlchemy's quick start."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from dqlite_py import TransactionLost
from tests.kit.requirements import require_module

flask = require_module("flask")
flask_sqlalchemy = require_module("flask_sqlalchemy")

from sqlalchemy import ForeignKey  # noqa: E402
from sqlalchemy.exc import OperationalError  # noqa: E402
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship  # noqa: E402

pytestmark = pytest.mark.process
BROWSERS = 3


class Model(DeclarativeBase):
    pass


db = flask_sqlalchemy.SQLAlchemy(model_class=Model)


class User(db.Model):
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)
    letters: Mapped[list[Letter]] = relationship(back_populates="user")


class Letter(db.Model):
    id: Mapped[int] = mapped_column(primary_key=True)
    user_id: Mapped[int] = mapped_column(ForeignKey("user.id"))
    text: Mapped[str]
    user: Mapped[User] = relationship(back_populates="letters")


def application(url: str) -> flask.Flask:
    app = flask.Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = url
    db.init_app(app)
    with app.app_context():
        db.create_all()

    @app.post("/users")
    def create() -> dict[str, int]:
        user = User(name=flask.request.form["name"])
        user.letters.append(Letter(text="welcome"))
        db.session.add(user)
        db.session.commit()
        return {"id": user.id}

    @app.get("/users")
    def users() -> list[str]:
        found = db.session.execute(db.select(User).order_by(User.id)).scalars()
        return [f"{user.name}: {letter.text}" for user in found for letter in user.letters]

    return app


def test_concurrent_sign_ups_are_all_stored(url: str, steps: Callable[[], Iterator[int]]) -> None:
    app = application(url)
    app.config["PROPAGATE_EXCEPTIONS"] = True
    errors = []

    def sign_up(name: str) -> int:
        try:
            answer = app.test_client().post("/users", data={"name": name})
        except OperationalError as error:
            # A new leader waits only 0.2 s for a replay, which a busy machine can miss.
            errors.append(type(error.orig))
            answer = app.test_client().post("/users", data={"name": name})
        assert answer.status_code == 200
        return answer.json["id"]

    ids, names = [], []
    with ThreadPoolExecutor(BROWSERS) as browsers:
        for number in steps():
            new = [f"ann {number}.{browser}" for browser in range(BROWSERS)]
            ids += browsers.map(sign_up, new)
            names += new
    found = app.test_client().get("/users").json
    assert found == [f"{name}: welcome" for _, name in sorted(zip(ids, names, strict=True))]
    assert len(set(ids)) == len(ids)
    assert errors in ([], [TransactionLost]), "at most one of the two failovers may lose a transaction"
    with app.app_context():
        db.engine.dispose()
