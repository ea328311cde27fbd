"""Fast path that makes SQLite encode many rows as protobuf and return them as one BLOB.

This takes about half the time of encoding each row in Python, and SQLite releases the GIL
meanwhile. It works only for small rows, and nearly all rows are small. If a batch contains a large
or unusual row, the functions return None and the caller encodes the batch in Python.

SQLite's string operators preserve arbitrary bytes, and a final CAST marks the result as a BLOB.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Sequence
from functools import cache
from io import BytesIO
from typing import Final, NamedTuple

from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.range_encoding import ROW_OVERHEAD_BYTES, encode_varint
from dqlite_py.etcd.kv.row_cache import EncodedRowCache
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, SUB_REVISION_LIMIT, SUB_REVISION_SHIFT, TOMBSTONE_BIT
from dqlite_py.replica.contract import SqlConnection

# Key and value together, so that every length fits in a two-byte varint.
MAX_KEY_VALUE_BYTES: Final = 16_000


def _varint_table(high_bit: int) -> bytes:
    """Build a lookup table that holds the two-byte protobuf varint of every 14-bit number.

    ``high_bit`` is ORed into the second byte of each entry. Pass 0x80 if more bytes of the varint
    follow, otherwise 0.
    """
    table = bytearray(2 << 14)
    table[0::2] = bytes(range(0x80, 0x100)) * 0x80
    table[1::2] = b"".join(bytes([high | high_bit]) * 0x80 for high in range(0x80))
    return bytes(table)


_CONTINUED_VARINTS: Final = _varint_table(0x80)  # for 14 bits in the middle of a varint
_ONE_BYTE: Final = b"".join(bytes((number, 0)) for number in range(0x80))
# For the last 14 bits of a varint.
_FINAL_VARINTS: Final = _ONE_BYTE + _varint_table(0)[len(_ONE_BYTE) :]


def _short_varint_sql(number: str) -> str:
    """Return an SQL expression that encodes a 14-bit number as a protobuf varint.

    The query must bind the lookup table ``_FINAL_VARINTS`` to its parameter ``?1``.
    """
    return f"substr(?1, {number}*2+1, 1+({number}>127))"


def _varint_sql(number: str, bits: int = 42) -> str:
    """Return an SQL expression that encodes a number of up to ``bits`` bits as a protobuf varint.

    The default of ``bits`` is enough for any revision. The query must bind the lookup tables
    ``_FINAL_VARINTS`` and ``_CONTINUED_VARINTS`` to its parameters ``?1`` and ``?2``.
    """
    before, cases = "", []
    for shift in range(0, bits, 14):
        left = f"({number}>>{shift})" if shift else number
        is_last = shift + 14 >= bits
        cases.append(
            f"{'ELSE' if is_last else f'WHEN {number}<{1 << shift + 14} THEN'} {before}{_short_varint_sql(left)}"
        )
        before += f"substr(?2, ({number}>>{shift}&16383)*2+1, 2)||"
    return f"CASE {' '.join(cases)} END"


def _key_value_sql(mod_revision: str) -> str:
    """Return an SQL expression that encodes a row of the key history as a protobuf KeyValue.

    ``mod_revision`` is an SQL expression that yields the row's mod revision as a varint. The parts
    are joined with ``||``, which is cheaper than a function call. For most rows the value is
    appended last, because every later concatenation would copy it.
    """
    size = "length(row.value)"
    head = (
        f"x'0a'||{_short_varint_sql('length(row.key)')}||row.key"
        f"||x'10'||{_varint_sql('row.create_revision')}||x'18'||{mod_revision}"
        f"||x'20'||{_varint_sql('row.version')}"
    )
    value = f"x'2a'||{_short_varint_sql(size)}||row.value"
    return (
        f"CASE WHEN row.lease=0 AND {size} THEN {head}||{value}"
        f" ELSE {head}||CASE WHEN {size} THEN {value} ELSE '' END"
        f"||CASE WHEN row.lease THEN x'30'||{_varint_sql('row.lease', 63)} ELSE '' END END"
    )


_IS_ENCODABLE = """length(row.key)+length(row.value)<=?3 AND row.lease>=0 AND row.version>0
    AND row.create_revision>0"""
_KEY_VALUE_SQL = _key_value_sql(_varint_sql(f"(row.id>>{MAIN_REVISION_SHIFT})"))
# The LIMIT keeps SQLite from flattening the subquery, which would evaluate its expression several
# times.
_RANGE_TEMPLATE = """SELECT COUNT(*), MAX(key), COUNT(pair)=COUNT(*),
    CAST(group_concat(x'12'||{size}||pair, '') AS BLOB)
    FROM (SELECT row.key AS key, CASE WHEN {is_plain} THEN {pair} END AS pair
    FROM {live} AS live CROSS JOIN revisions AS row ON row.id=live.id LIMIT -1)"""
_RANGE_SQL = {
    interval: _RANGE_TEMPLATE.format(
        size=_short_varint_sql("octet_length(pair)"),
        is_plain=_IS_ENCODABLE,
        pair=_KEY_VALUE_SQL,
        live=store.LIVE_KEYS_SQL.format(interval=interval),
    )
    for interval in (store.BOUNDED_RANGE_SQL, store.OPEN_RANGE_SQL)
}
_LIVE_IDS_SQL = {
    interval: f"SELECT json_group_array(id), MAX(key) FROM {store.LIVE_KEYS_SQL.format(interval=interval)}"  # noqa: S608
    for interval in (store.BOUNDED_RANGE_SQL, store.OPEN_RANGE_SQL)
}
_FIELDS_SQL = f"""SELECT COUNT(pair)=COUNT(*), json_group_array(id),
    json_group_array(octet_length(pair)+2+(octet_length(pair)>127)),
    CAST(group_concat(x'12'||{_short_varint_sql("octet_length(pair)")}||pair, '') AS BLOB)
    FROM (SELECT id, CASE WHEN {_IS_ENCODABLE} THEN {_KEY_VALUE_SQL} END AS pair
    FROM revisions AS row WHERE id IN (SELECT value FROM json_each(?4)) LIMIT -1)"""  # noqa: S608


class EncodedKeyValues(NamedTuple):
    """Consecutive key-value pairs, serialized as the ``kvs`` fields of a RangeResponse."""

    key_count: int
    last_key: bytes
    data: bytes


def read_range_as_protobuf(
    session: SqlConnection, key: bytes, range_end: bytes, bound: int, *, limit: int, max_bytes: int
) -> EncodedKeyValues | None:
    """Read up to ``limit`` keys of a range, and have SQLite encode them as RangeResponse fields.

    Only history rows with ids below ``bound`` are considered, and deleted keys are left out.
    Returns None if any row is too large or unusual for SQLite to encode. A row is too large if its
    key and value together exceed ``max_bytes``; its value is then not read.
    """
    interval, bindings = store.range_condition(key, range_end)
    ((keys, last, are_encodable, fields),) = session.execute(
        _RANGE_SQL[interval],
        (_FINAL_VARINTS, _CONTINUED_VARINTS, min(max_bytes, MAX_KEY_VALUE_BYTES), *bindings, bound, limit),
    )
    if not keys:
        return EncodedKeyValues(0, b"", b"")
    return EncodedKeyValues(keys, last, fields) if are_encodable else None


def read_range_through_cache(
    row_cache: EncodedRowCache,
    session: SqlConnection,
    key: bytes,
    range_end: bytes,
    bound: int,
    *,
    limit: int,
    max_bytes: int,
) -> EncodedKeyValues | None:
    """Like ``read_range_as_protobuf``, but read only the rows that are not cached, and cache them.

    All rows below ``bound`` must be committed.
    """
    interval, bindings = store.range_condition(key, range_end)
    ((ids_json, last_key),) = session.execute(_LIVE_IDS_SQL[interval], (*bindings, bound, limit))
    row_ids = json.loads(ids_json)
    fields = row_cache.find(row_ids)
    if max(map(len, fields.values()), default=0) > max_bytes + ROW_OVERHEAD_BYTES:
        return None
    if len(fields) < len(row_ids):
        encoded = _encode_fields(session, [row_id for row_id in row_ids if row_id not in fields], max_bytes)
        if encoded is None:
            return None
        row_cache.add(encoded)
        fields |= encoded
    return EncodedKeyValues(len(row_ids), last_key or b"", b"".join(map(fields.__getitem__, row_ids)))


def _encode_fields(session: SqlConnection, row_ids: list[int], max_bytes: int) -> dict[int, bytes] | None:
    """Return the RangeResponse field of each of these rows, or None if SQLite cannot encode one."""
    bindings = _FINAL_VARINTS, _CONTINUED_VARINTS, min(max_bytes, MAX_KEY_VALUE_BYTES), json.dumps(row_ids)
    ((are_encodable, ids_json, sizes_json, data),) = session.execute(_FIELDS_SQL, bindings)
    if not are_encodable:
        return None
    return dict(zip(json.loads(ids_json), map(BytesIO(data).read, json.loads(sizes_json)), strict=True))


# --- rows for HashKV ------------------------------------------------------------------------------
# Revisions in one block differ only in their low 14 bits; the high bits are bound as parameters.
_BLOCK_REVISIONS: Final = 1 << 14


@cache
def _uint16_table() -> bytes:
    """Build a lookup table that holds the two big-endian bytes of every 16-bit number."""
    table = bytearray(2 << 16)
    table[0::2] = b"".join(bytes((high,)) * 0x100 for high in range(0x100))
    table[1::2] = bytes(range(0x100)) * 0x100
    return bytes(table)


def _uint16_sql(number: str) -> str:
    """Return an SQL expression that yields the low 16 bits of a number as two big-endian bytes.

    The query must bind the lookup table ``_uint16_table()`` to its parameter ``?4``.
    """
    return f"substr(?4, ({number}&65535)*2+1, 2)"


_MAIN = f"(row.id>>{MAIN_REVISION_SHIFT})"
_SUB = f"(row.id>>{SUB_REVISION_SHIFT}&{SUB_REVISION_LIMIT - 1})"
_REVISION = f"?5||{_uint16_sql(_MAIN)}||x'5f000000000000'||{_uint16_sql(_SUB)}"
_MOD_REVISION = f"substr(?6, ({_MAIN}&{_BLOCK_REVISIONS - 1})*2+1, 1+({_MAIN}>127))||?7"
# Rows are scanned in id order. A subquery would copy each row again, which costs a quarter of the
# time, so a separate aggregate checks whether all rows can be encoded.
_HASH_ROWS_SQL = f"""SELECT COUNT(*), MIN(CASE WHEN {_SUB}>65535 THEN 0
    WHEN id&{TOMBSTONE_BIT} THEN length(row.key)<=?3 ELSE {_IS_ENCODABLE} END),
    CAST(group_concat(CASE
    WHEN ?10!='' AND (id&{TOMBSTONE_BIT} OR id IN (SELECT value FROM json_each(?10))) THEN ''
    WHEN id&{TOMBSTONE_BIT}
        THEN {_REVISION}||x'740a'||{_short_varint_sql("length(row.key)")}||row.key
    WHEN {_IS_ENCODABLE} THEN {_REVISION}||{_key_value_sql(_MOD_REVISION)} END, '') AS BLOB)
    FROM revisions AS row WHERE id>=?8 AND id<?9"""  # noqa: S608 (built from constants)

_NTH_ID_SQL = "SELECT id FROM revisions WHERE id>=? AND id<? ORDER BY id LIMIT 1 OFFSET ?"


class EncodedHistoryRows(NamedTuple):
    """Consecutive rows of the key history, serialized as input for HashKV or as watch events."""

    row_count: int
    data: bytes
    next_id: int  # the row id at which the next read starts


def encode_rows_for_hash(
    session: SqlConnection,
    first_id: int,
    end_id: int,
    *,
    limit: int,
    max_bytes: int,
    superseded: Sequence[int] | None = None,
) -> EncodedHistoryRows | None:
    """Have SQLite encode up to ``limit`` history rows, from ``first_id`` on, as input for HashKV.

    Each row is encoded as etcd stores it: the packed revision, then the KeyValue. The result may
    contain no rows. Returns None if any row is unusual, or if its key and value together exceed
    ``max_bytes``.

    ``superseded`` is an optional sorted list of the ids of rows to skip. If it is given, tombstones
    are skipped too. A skipped row is counted but adds no bytes.
    """
    block = first_id // (_BLOCK_REVISIONS << MAIN_REVISION_SHIFT)
    block_end = min(end_id, (block + 1) * (_BLOCK_REVISIONS << MAIN_REVISION_SHIFT))
    skipped_json = ""
    if superseded is not None:
        at = bisect_left(superseded, first_id)
        # No more can be among ``limit`` rows.
        skipped_json = json.dumps(superseded[at : at + limit])
    first_excluded = store.fetch_first_row(session, _NTH_ID_SQL, (first_id, block_end, limit))
    next_id = first_excluded[0] if first_excluded else block_end
    shared = (_FINAL_VARINTS, _CONTINUED_VARINTS, min(max_bytes, MAX_KEY_VALUE_BYTES), _uint16_table())
    high_bytes = (block * _BLOCK_REVISIONS >> 16).to_bytes(6, "big")
    digits, high_varint = (_CONTINUED_VARINTS, encode_varint(block)) if block else (_FINAL_VARINTS, b"")
    bindings = (*shared, high_bytes, digits, high_varint, first_id, next_id, skipped_json)
    ((rows, are_encodable, data),) = session.execute(_HASH_ROWS_SQL, bindings)
    if not rows:  # the block is empty: compaction leaves long gaps in the ids
        next_row = store.fetch_first_row(session, _NTH_ID_SQL, (block_end, end_id, 0))
        return EncodedHistoryRows(0, b"", next_row[0] if next_row else end_id)
    return EncodedHistoryRows(rows, data, next_id) if are_encodable else None


_EVENTS_TEMPLATE = """SELECT COUNT(*), MAX(id), COUNT(pair)=COUNT(*),
    CAST(group_concat(x'5a'||{event}||{kind}||{size}||pair, '') AS BLOB)
    FROM (SELECT id, pair, octet_length(pair) AS size
    FROM (SELECT id, CASE
        WHEN id&{tombstone} THEN CASE WHEN {short} THEN x'0a'||{key}||row.key||x'18'||{main} END
        WHEN {is_plain} THEN {pair} END AS pair
    FROM revisions AS row WHERE {interval} AND id>=? AND id<? ORDER BY id LIMIT ?) LIMIT -1)"""
# The unary plus keeps SQLite from choosing the index on keys, which would sort every match.
_EVENTS_SQL = {
    interval: _EVENTS_TEMPLATE.format(
        event=_short_varint_sql(f"(size+2+(size>127)+2*(id&{TOMBSTONE_BIT}))"),
        kind=f"CASE WHEN id&{TOMBSTONE_BIT} THEN x'080112' ELSE x'12' END",
        size=_short_varint_sql("size"),
        tombstone=TOMBSTONE_BIT,
        short="length(row.key)<=?3",
        key=_short_varint_sql("length(row.key)"),
        main=_varint_sql(_MAIN),
        is_plain=_IS_ENCODABLE,
        pair=_key_value_sql(_varint_sql(_MAIN)),
        interval=interval.replace("key", "+key"),
    )
    for interval in (store.BOUNDED_RANGE_SQL, store.OPEN_RANGE_SQL)
}


def encode_watch_events(
    session: SqlConnection, interval: tuple[bytes, bytes], first_id: int, end_id: int, *, limit: int
) -> EncodedHistoryRows | None:
    """Have SQLite encode up to ``limit`` changes of a key range as the events of a WatchResponse.

    The changes are the history rows from ``first_id`` up to, but not including, ``end_id``. Returns
    None if any row is too large or unusual for SQLite to encode.
    """
    condition, bindings = store.range_condition(*interval)
    ((rows, last_id, are_encodable, data),) = session.execute(
        _EVENTS_SQL[condition],
        (_FINAL_VARINTS, _CONTINUED_VARINTS, MAX_KEY_VALUE_BYTES, *bindings, first_id, end_id, limit),
    )
    if not are_encodable:
        return None
    return EncodedHistoryRows(rows, data or b"", last_id + 1 if rows == limit else end_id)
