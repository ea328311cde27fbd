"""Rows that SQLite encodes where it finds them: many come to Python as one value.

That takes half the time of encoding them one by one, and other threads run meanwhile. It is for
plain rows, which nearly all are: those that are small. SQLite's operators pass all bytes on as
they are; a CAST at the end says that they are no text.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Sequence
from functools import cache
from typing import Final, NamedTuple

from dqlite_py.kv import store
from dqlite_py.kv.encoded import varint
from dqlite_py.kv.store import MAIN_SHIFT, SUB_LIMIT, SUB_SHIFT, TOMBSTONE
from dqlite_py.replica.contract import Session

MOST_BYTES: Final = 16_000  # of key and value together, so that two bytes tell each length


def _digits(high_bit: int) -> bytes:
    """Return two bytes for each number of 14 bits; the second has ``high_bit`` set as well."""
    found = bytearray(2 << 14)
    found[0::2] = bytes(range(0x80, 0x100)) * 0x80
    found[1::2] = b"".join(bytes([high | high_bit]) * 0x80 for high in range(0x80))
    return bytes(found)


_LOW: Final = _digits(0x80)  # with more of the varint to follow
_ONE_BYTE: Final = b"".join(bytes((number, 0)) for number in range(0x80))
_LAST: Final = _ONE_BYTE + _digits(0)[len(_ONE_BYTE) :]  # as its end


def _last(number: str) -> str:
    """Return SQL for a varint of 14 bits; parameter 1 is ``_LAST``."""
    return f"substr(?1, {number}*2+1, 1+({number}>127))"


def _varint(number: str, bits: int = 42) -> str:
    """Return SQL for a varint, by default of a revision; parameter 2 is ``_LOW``."""
    before, cases = "", []
    for shift in range(0, bits, 14):
        left = f"({number}>>{shift})" if shift else number
        is_last = shift + 14 >= bits
        cases.append(
            f"{'ELSE' if is_last else f'WHEN {number}<{1 << shift + 14} THEN'}"
            f" {before}{_last(left)}"
        )
        before += f"substr(?2, ({number}>>{shift}&16383)*2+1, 2)||"
    return f"CASE {' '.join(cases)} END"


def _pair(mod_revision: str) -> str:
    """Return SQL for a KeyValue, given that for a varint; || costs less than a function's call.

    For most rows the value comes last, because what is joined to it copies it.
    """
    size = "length(row.value)"
    head = (
        f"x'0a'||{_last('length(row.key)')}||row.key"
        f"||x'10'||{_varint('row.create_revision')}||x'18'||{mod_revision}"
        f"||x'20'||{_varint('row.version')}"
    )
    value = f"x'2a'||{_last(size)}||row.value"
    return (
        f"CASE WHEN row.lease=0 AND {size} THEN {head}||{value}"
        f" ELSE {head}||CASE WHEN {size} THEN {value} ELSE '' END"
        f"||CASE WHEN row.lease THEN x'30'||{_varint('row.lease', 63)} ELSE '' END END"
    )


_IS_PLAIN = """length(row.key)+length(row.value)<=?3 AND row.lease>=0 AND row.version>0
    AND row.create_revision>0"""
# The LIMIT keeps SQLite from putting the inner expression into the outer query, where it would be
# computed several times.
_ENCODE = """SELECT COUNT(*), MAX(key), COUNT(pair)=COUNT(*),
    CAST(group_concat(x'12'||{size}||pair, '') AS BLOB)
    FROM (SELECT row.key AS key, CASE WHEN {is_plain} THEN {pair} END AS pair
    FROM {live} AS live CROSS JOIN revisions AS row ON row.id=live.id LIMIT -1)"""
_ENCODES = {
    interval: _ENCODE.format(
        size=_last("octet_length(pair)"),
        is_plain=_IS_PLAIN,
        pair=_pair(_varint(f"(row.id>>{MAIN_SHIFT})")),
        live=store.LIVE.format(interval=interval),
    )
    for interval in (store.BETWEEN, store.FROM)
}


class Encoded(NamedTuple):
    """Some rows as fields of a RangeResponse."""

    keys: int
    last: bytes  # of these keys
    fields: bytes


def encode(
    session: Session, key: bytes, range_end: bytes, bound: int, *, limit: int, most_bytes: int
) -> Encoded | None:
    """Return what ``store.select`` finds in an interval, encoded; None if a row is not plain.

    Nor is one with more than ``most_bytes`` of key and value; it is not read then.
    """
    interval, bindings = store.between(key, range_end)
    ((keys, last, are_plain, fields),) = session.execute(
        _ENCODES[interval], (_LAST, _LOW, min(most_bytes, MOST_BYTES), *bindings, bound, limit)
    )
    if not keys:
        return Encoded(0, b"", b"")
    return Encoded(keys, last, fields) if are_plain else None


# --- changes as HashKV sums them up ---------------------------------------------------------------
_BLOCK: Final = 1 << 14  # revisions that differ in one digit of a varint only; the others are bound


@cache
def _two_bytes() -> bytes:
    """Return each number of 16 bits, the higher byte first."""
    found = bytearray(2 << 16)
    found[0::2] = b"".join(bytes((high,)) * 0x100 for high in range(0x100))
    found[1::2] = bytes(range(0x100)) * 0x100
    return bytes(found)


def _two(number: str) -> str:
    """Return SQL for the last two bytes of a number; parameter 4 is ``_two_bytes``."""
    return f"substr(?4, ({number}&65535)*2+1, 2)"


_MAIN = f"(row.id>>{MAIN_SHIFT})"
_SUB = f"(row.id>>{SUB_SHIFT}&{SUB_LIMIT - 1})"
_REVISION = f"?5||{_two(_MAIN)}||x'5f000000000000'||{_two(_SUB)}"
_MOD_REVISION = f"substr(?6, ({_MAIN}&{_BLOCK - 1})*2+1, 1+({_MAIN}>127))||?7"
# Rows are found in the order of their ids. A subquery would copy each once more, which takes a
# quarter of the time; therefore whether all are plain is asked apart.
_CHANGES = f"""SELECT COUNT(*), MIN(CASE WHEN {_SUB}>65535 THEN 0
    WHEN id&{TOMBSTONE} THEN length(row.key)<=?3 ELSE {_IS_PLAIN} END),
    CAST(group_concat(CASE
    WHEN ?10!='' AND (id&{TOMBSTONE} OR id IN (SELECT value FROM json_each(?10))) THEN ''
    WHEN id&{TOMBSTONE} THEN {_REVISION}||x'740a'||{_last("length(row.key)")}||row.key
    WHEN {_IS_PLAIN} THEN {_REVISION}||{_pair(_MOD_REVISION)} END, '') AS BLOB)
    FROM revisions AS row WHERE id>=?8 AND id<?9"""  # noqa: S608 - of constants

_NEXT = "SELECT id FROM revisions WHERE id>=? AND id<? ORDER BY id LIMIT 1 OFFSET ?"


class Changes(NamedTuple):
    """Some rows of the history, encoded."""

    rows: int
    data: bytes
    next_id: int  # where to go on


def changes(
    session: Session,
    first_id: int,
    end_id: int,
    *,
    limit: int,
    most_bytes: int,
    superseded: Sequence[int] | None = None,
) -> Changes | None:
    """Return the next rows as etcd stores them: of each the packed revision, and the KeyValue.

    Perhaps there are none. The answer is None if one is not plain.

    ``most_bytes`` is as in ``encode``. With ``superseded``, ids in order, these are counted but
    left out, and so are tombstones.
    """
    block = first_id // (_BLOCK << MAIN_SHIFT)
    block_end = min(end_id, (block + 1) * (_BLOCK << MAIN_SHIFT))
    left_out = ""
    if superseded is not None:
        at = bisect_left(superseded, first_id)
        left_out = json.dumps(superseded[at : at + limit])  # among so many rows are no more
    behind = store.first(session, _NEXT, (first_id, block_end, limit))
    next_id = behind[0] if behind else block_end
    shared = _LAST, _LOW, min(most_bytes, MOST_BYTES), _two_bytes()
    high_bytes = (block * _BLOCK >> 16).to_bytes(6, "big")
    digits, high_varint = (_LOW, varint(block)) if block else (_LAST, b"")
    bindings = (*shared, high_bytes, digits, high_varint, first_id, next_id, left_out)
    ((rows, are_plain, data),) = session.execute(_CHANGES, bindings)
    if not rows:  # no revision of this block is there: compaction leaves long gaps
        found = store.first(session, _NEXT, (block_end, end_id, 0))
        return Changes(0, b"", found[0] if found else end_id)
    return Changes(rows, data, next_id) if are_plain else None


# --- changes as watchers are told them ------------------------------------------------------------
_SHORT_KEY = "length(row.key)<=?3"
_EVENTS = """SELECT COUNT(*), MAX(id), COUNT(pair)=COUNT(*),
    CAST(group_concat(x'5a'||{event}||{kind}||{size}||pair, '') AS BLOB)
    FROM (SELECT id, pair, octet_length(pair) AS size
    FROM (SELECT id, CASE
        WHEN id&{tombstone} THEN CASE WHEN {short} THEN x'0a'||{key}||row.key||x'18'||{main} END
        WHEN {is_plain} THEN {pair} END AS pair
    FROM revisions AS row WHERE {interval} AND id>=? AND id<? ORDER BY id LIMIT ?) LIMIT -1)"""
# The unary plus keeps SQLite from choosing the index on keys, which would sort every match.
_OF_INTERVAL = {
    interval: _EVENTS.format(
        event=_last(f"(size+2+(size>127)+2*(id&{TOMBSTONE}))"),
        kind=f"CASE WHEN id&{TOMBSTONE} THEN x'080112' ELSE x'12' END",
        size=_last("size"),
        tombstone=TOMBSTONE,
        short=_SHORT_KEY,
        key=_last("length(row.key)"),
        main=_varint(_MAIN),
        is_plain=_IS_PLAIN,
        pair=_pair(_varint(_MAIN)),
        interval=interval.replace("key", "+key"),
    )
    for interval in (store.BETWEEN, store.FROM)
}


def events(
    session: Session,
    interval: tuple[bytes, bytes],
    first_id: int,
    end_id: int,
    *,
    limit: int,
) -> Changes | None:
    """Return the next changes of an interval as fields of a WatchResponse, if all are plain."""
    condition, bindings = store.between(*interval)
    ((rows, last_id, are_plain, data),) = session.execute(
        _OF_INTERVAL[condition],
        (_LAST, _LOW, MOST_BYTES, *bindings, first_id, end_id, limit),
    )
    if not are_plain:
        return None
    return Changes(rows, data or b"", last_id + 1 if rows == limit else end_id)
