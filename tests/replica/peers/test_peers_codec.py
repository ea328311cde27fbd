from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dqlite_py import errors
from dqlite_py.raft.messages import LOCAL_KINDS, ConfState, Entry, EntryKind, Message, MessageKind, Snapshot
from dqlite_py.replica.peers.frames import (
    LENGTH_PREFIX_BYTES,
    FrameError,
    FrameSplitter,
    decode_error,
    decode_frame_body,
    decode_message,
    encode_call_failure_frame,
    encode_frame,
    encode_message,
)

untimed = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])  # the machine may be busy
number = st.integers(0, 2**64 - 1)
ids = st.lists(number, max_size=3).map(tuple)
entry = st.builds(Entry, number, number, st.sampled_from(EntryKind), st.binary(max_size=30))
conf_state = st.builds(ConfState, ids, ids, ids, ids, st.booleans())
snapshot = st.builds(Snapshot, number, number, conf_state, st.binary(max_size=30))
message = st.builds(
    Message,
    kind=st.sampled_from([kind for kind in MessageKind if kind not in LOCAL_KINDS]),
    to=number,
    from_=number,
    term=number,
    log_term=number,
    index=number,
    entries=st.lists(entry, max_size=4).map(tuple),
    commit=number,
    vote=number,
    snapshot=st.none() | snapshot,
    reject=st.booleans(),
    reject_hint=number,
    context=st.binary(max_size=30),
)


def body(frame: bytes) -> list[Any]:
    assert int.from_bytes(frame[:LENGTH_PREFIX_BYTES], "big") == len(frame) - LENGTH_PREFIX_BYTES
    return decode_frame_body(frame[LENGTH_PREFIX_BYTES:])


@untimed
@given(message)
def test_a_raft_message_survives_the_wire(sent: Message) -> None:
    assert decode_message(body(encode_message(sent))) == sent


def test_an_entrys_data_travels_as_raw_bytes() -> None:
    page = bytes(range(256)) * 16
    sent = Message(MessageKind.APP, 2, 1, entries=(Entry(1, 1, EntryKind.NORMAL, page),))
    frame = encode_message(sent)
    assert page in frame
    assert len(frame) < len(page) + 40


APP = Message(
    MessageKind.APP, 2, 1, entries=(Entry(1, 1, EntryKind.NORMAL, b"x"),), snapshot=Snapshot(1, 1, ConfState((1,)))
)


@pytest.mark.parametrize("position", range(1, 14))
@pytest.mark.parametrize("junk", ["text", -1.5, {"a": 1}, [["x"]], [1, 2, 3, 4], b"bytes", None])
def test_a_message_with_a_field_of_another_type_is_refused_or_still_a_message(position: int, junk: object) -> None:
    fields = body(encode_message(APP))
    fields[position] = junk
    try:
        decoded = decode_message(fields)
    except FrameError:
        return
    assert body(encode_message(decoded)) == fields


def test_storage_and_other_local_messages_do_not_come_from_the_network() -> None:
    for kind in LOCAL_KINDS:
        with pytest.raises(FrameError):
            decode_message(body(encode_message(replace(APP, kind=kind))))


def _example(cls: type[errors.DqliteError]) -> errors.DqliteError:
    return cls(**{name: f"<{name}>" for name in cls.FIELDS})


@pytest.mark.parametrize("cls", list(errors.DqliteError.registry.values()))
def test_an_error_survives_the_wire_unless_it_is_the_other_members_fatal_one(cls: type[errors.DqliteError]) -> None:
    sent = _example(cls)
    kind, call_id, wire = body(encode_call_failure_frame(7, sent))
    assert (kind, call_id) == (3, 7)
    received = decode_error(wire)
    expected = errors.PeerFailed if issubclass(cls, errors.Fatal) else cls
    assert type(received) is expected
    assert expected is not cls or str(received) == str(sent)


def test_an_error_whose_data_msgpack_cannot_carry_still_has_its_name() -> None:
    _, _, wire = body(encode_call_failure_frame(7, errors.PeerFailed(detail=object())))
    assert errors.to_wire(decode_error(wire)) == ["PeerFailed", ["PeerFailed"]]


def test_an_error_of_a_newer_version_becomes_peer_failed() -> None:
    assert isinstance(decode_error(["NotYetInvented", []]), errors.PeerFailed)


@untimed
@given(st.binary(max_size=60))
def test_any_bytes_decode_or_raise_frame_error(data: bytes) -> None:
    try:
        content = decode_frame_body(data)
        decode_message(content)
    except FrameError:
        return


@untimed
@given(st.lists(st.integers() | st.none() | st.lists(st.binary())))
def test_any_array_is_a_message_or_a_frame_error(content: list[Any]) -> None:
    try:
        decode_message([0, 8, *content])
    except FrameError:
        return


def test_a_deeply_nested_frame_is_refused() -> None:
    with pytest.raises(FrameError):
        decode_frame_body(b"\x91" * 100_000 + b"\x01")
    assert decode_frame_body(encode_frame([1])[LENGTH_PREFIX_BYTES:]) == [1]


@pytest.mark.parametrize("seed", range(20))
def test_frames_are_found_however_their_bytes_arrive(seed: int) -> None:
    draw = random.Random(seed)
    sent = [draw.randbytes(draw.choice((0, 1, 3, 50, 5000))) for _ in range(200)]
    data = b"".join([encode_frame([body]) for body in sent])
    cutter, found, at = FrameSplitter(10_000), list[bytes](), 0
    while at < len(data):
        size = draw.choice((1, 2, 5, 100, 20_000))
        cutter.feed(data[at : at + size], found.append)
        at += size
    assert [decode_frame_body(body)[0] for body in found] == sent


def test_a_frame_over_the_limit_is_refused_by_its_header_after_those_before_it() -> None:
    cutter = FrameSplitter(100)
    whole, long = encode_frame([b"whole"]), encode_frame([bytes(200)])
    found: list[bytes] = []
    with pytest.raises(FrameError, match=r"limit.* 100"):
        cutter.feed(whole + long[:LENGTH_PREFIX_BYTES], found.append)
    assert found == [whole[LENGTH_PREFIX_BYTES:]]
