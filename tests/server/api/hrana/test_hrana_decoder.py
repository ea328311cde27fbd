"""The decoder accepts every valid request unchanged, and refuses any other with the protocol's error."""

from __future__ import annotations

import json
import tracemalloc
from random import Random

import pytest

from dqlite_py.server.api.hrana.failures import HranaError
from dqlite_py.server.api.hrana.requests import decode_body
from tests.server.api.hrana.hrana_client import CLOSE, GET_AUTOCOMMIT, encode_value, execute, stmt, transaction_steps

JUNK = (None, True, -1, 2**70, 1.5, "", "\ud800", "9" * 30, "ok", "blob", [], [[]], {}, {"type": "not"})


def random_value(random):
    text = "".join(random.choices('a"\\\0é😀', k=random.randrange(5)))
    integer = random.choice((0, -(2**63), 2**63 - 1, random.getrandbits(40)))
    return random.choice((None, integer, random.uniform(-1e300, 1e300), text, random.randbytes(random.randrange(7))))


def random_body(random, args):
    steps = transaction_steps(stmt("SELECT ?", args), stmt(3, {"a": random_value(random)}))
    steps[2]["condition"] = {"type": "or", "conds": [{"type": "is_autocommit"}, {"type": "error", "step": 0}]}
    others = [{"type": kind, "sql": "SELECT 1"} for kind in ("sequence", "describe")]
    others += [{"type": "store_sql", "sql_id": 3, "sql": ""}, {"type": "close_sql", "sql_id": 3}]
    requests = [execute("SELECT ?", args), {"type": "batch", "batch": {"steps": steps}}, *others, GET_AUTOCOMMIT, CLOSE]
    return json.loads(json.dumps({"baton": None, "requests": requests, "batch": {"steps": steps}}))


def places(node):
    """Yield (container, key) for each value in a JSON document."""
    for key in node if isinstance(node, dict) else range(len(node)) if isinstance(node, list) else ():
        yield node, key
        yield from places(node[key])


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 60))])
def test_random_bodies_are_decoded_or_refused(seed):
    random, refusals = Random(seed), 0
    for _ in range(300):
        args = [random_value(random) for _ in range(3)]
        body = random_body(random, args)
        decoded = decode_body(json.dumps(body).encode(), False).requests[0].steps[0].statement.args
        assert list(map(repr, decoded)) == list(map(repr, args))
        container, key = random.choice(list(places(body)))
        container[key] = random.choice(JUNK)
        data = bytearray(json.dumps(body).encode())
        if random.random() < 0.2:
            data[random.randrange(len(data))] = random.randrange(256)
        try:
            decode_body(bytes(data), random.random() < 0.3)
        except HranaError as error:
            refusals += json.loads(error.to_body())["code"] == "PROTOCOL_ERROR"
    assert 100 < refusals < 300


def with_value(value):
    return {"requests": [{"type": "execute", "stmt": {"sql": "SELECT ?", "args": [value]}}]}


def with_condition(condition):
    return {"requests": [{"type": "batch", "batch": {"steps": [{"stmt": stmt(""), "condition": condition}]}}]}


@pytest.mark.parametrize(
    "body",
    [
        b"[" * 100_000,
        b'{"requests": [], "other": NaN}',
        b'{"requests": [], "other": ' + b"9" * 5000 + b"}",
        {"requests": [{"type": "describe", "sql": "SELECT 1", "sql_id": 1}]},
        {"requests": [{"type": "close_sql", "sql_id": True}]},
        with_value({"type": "integer", "value": str(2**63)}),
        with_value({"type": "integer", "value": "1_0"}),
        with_value({"type": "blob", "base64": "a"}),
        with_value({"type": "blob", "base64": "a b="}),
        with_value(encode_value("\ud800")),
        with_condition({"type": "ok", "step": 0}),
        with_condition({"type": "and", "conds": [{"type": "is_autocommit"}] * 1000}),
        with_condition(json.loads('{"type":"not","cond":' * 40 + '{"type":"is_autocommit"}' + "}" * 40)),
    ],
    ids=lambda body: str(body)[-50:],
)
def test_a_malformed_body_is_refused(body):
    with pytest.raises(HranaError) as refused:
        decode_body(body if isinstance(body, bytes) else json.dumps(body).encode(), False)
    assert (refused.value.code, refused.value.status) == ("PROTOCOL_ERROR", 400)


def test_a_high_parameter_number_takes_no_memory():
    body = json.dumps({"requests": [execute(f"SELECT ?30000, :a -- {'x' * 5000}")] * 4}).encode()
    decode_body(body, False)  # compiles the patterns
    tracemalloc.start()
    try:
        decoded = decode_body(body, False)
        assert tracemalloc.get_traced_memory()[0] < 200_000
    finally:
        tracemalloc.stop()
    assert decoded.requests[0].steps[0].statement.sql.parameters == [None] * 29_999 + ["?30000", ":a"]
