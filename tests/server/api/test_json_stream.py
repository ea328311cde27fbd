"""Splitting of a stream of JSON objects, for any chunk boundaries."""

from __future__ import annotations

import json
from random import Random

import pytest

from dqlite_py.errors import MalformedJson
from dqlite_py.server.api.json_messages import JsonObjectSplitter


def split(*data: bytes, max_bytes: int = 1000) -> list[str]:
    splitter = JsonObjectSplitter(max_bytes)
    result = [text for piece in data for text in splitter.feed(piece)]
    splitter.finish()
    return result


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"", []),
        (b" \r\n\t", []),
        (b"{}", ["{}"]),
        (b'{"a":1}{"b":2}', ['{"a":1}', '{"b":2}']),
        (b'\n{"a":{"b":[1,{}]}}\n {"c":2}\n', ['{"a":{"b":[1,{}]}}', '{"c":2}']),
        (b'{"a":"}{"}{}', ['{"a":"}{"}', "{}"]),
        (rb'{"a":"\"}"}{}', [r'{"a":"\"}"}', "{}"]),
        (rb'{"a":"\\"}{}', [r'{"a":"\\"}', "{}"]),
        ('{"ü":"ü"}'.encode(), ['{"ü":"ü"}']),
    ],
)
def test_objects_are_split_from_one_chunk_and_from_single_bytes(data: bytes, expected: list[str]) -> None:
    assert split(data) == expected
    assert split(*[bytes((byte,)) for byte in data]) == expected


def test_an_object_is_yielded_as_soon_as_it_is_complete() -> None:
    splitter = JsonObjectSplitter(1000)
    assert list(splitter.feed(b'{"a":1')) == []
    assert list(splitter.feed(b"}{")) == ['{"a":1}']
    assert list(splitter.feed(b"}")) == ["{}"]


@pytest.mark.parametrize("data", [b"x", b"{}x", b"[]", b"1", b"{}\xff", b'{"a":"\xff"}', b"{", b'{"a'])
def test_input_that_is_not_a_sequence_of_objects_is_rejected(data: bytes) -> None:
    with pytest.raises(MalformedJson):
        split(data)


@pytest.mark.parametrize("data", [b'{"a":"' + b"x" * 100, b'{"a":"' + b"x" * 100 + b'"}'])
def test_an_oversized_object_is_rejected(data: bytes) -> None:
    with pytest.raises(MalformedJson) as caught:
        split(data, max_bytes=100)
    assert "100 bytes" in caught.value.reason


def test_the_size_limit_applies_to_each_object_separately() -> None:
    assert len(split(b"{}" * 1000, max_bytes=10)) == 1000


@pytest.mark.parametrize("seed", range(50))
def test_random_objects_in_random_chunks(seed: int) -> None:
    random = Random(seed)
    values = [
        {"k": "".join(random.choice('{}[]"\\a é') for _ in range(9)), "n": [random.random(), {}]} for _ in range(8)
    ]
    data = "\n".join(json.dumps(value, ensure_ascii=False) for value in values).encode()
    cut = sorted(random.randrange(len(data)) for _ in range(6))
    found = split(*[data[a:b] for a, b in zip([0, *cut], [*cut, len(data)], strict=True)])
    assert [json.loads(text) for text in found] == values
