"""A fast path that parses JSON lines with Arrow, used only if the result equals the general parser's.

Arrow creates no Python objects and releases the GIL. It does not validate skipped members, so msgspec does
that first. Chunks with errors or mixed types go to the general parser, ingest.sources.formats.json_records.
Benchmark: benchmarks.streams, follow_vs_pyarrow.
"""

from __future__ import annotations

import re
from typing import Any, cast

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.json as pj

from trilith.ingest.arrow import table_to_batch

# Smaller chunks are not worth the checks.
LEAST_BYTES = 16 << 10
_BLOCK_BYTES = 256 << 10
_PLAIN = frozenset([pa.int64(), pa.float64(), pa.string(), pa.bool_(), pa.null()])
# Parsers differ in how they treat lone surrogates.
_SURROGATE = re.compile(rb"\\u[dD]")
_NEWLINE, _RETURN, _OPENS, _CLOSES = b"\n\r{}"
# Validates a sequence of JSON objects without keeping their members.
_check_objects = msgspec.json.Decoder(msgspec.defstruct("Any", [], gc=False)).decode_lines
# A float64 represents every smaller integer exactly.
_EXACT = 2.0**53


def supports_fast_path(schema: pa.Schema) -> bool:
    """Return whether the fast path supports a schema, which needs scalar top-level members."""
    names = schema.names
    if not names or len(set(names)) < len(names):
        return False
    is_flat = not any("." in name for name in names)
    return is_flat and _PLAIN.issuperset(schema.types)


def try_fast_parse(data: bytes, schema: pa.Schema) -> pa.RecordBatch | None:
    """Parse JSON lines into columns with Arrow. Return None if the slower, general parser is needed."""
    if not _has_one_object_per_line(data):
        return None
    try:
        table = pj.read_json(
            cast("Any", pa.BufferReader(data)),
            pj.ReadOptions(block_size=_BLOCK_BYTES),
            pj.ParseOptions(explicit_schema=schema, unexpected_field_behavior="ignore"),
        )
    except pa.ArrowException:
        return None
    columns = table_to_batch(table)
    return columns if all(map(_matches_general_parser, columns.columns)) else None


def is_plain_text(data: bytes) -> bool:
    """Return whether JSON is UTF-8 and has no escaped surrogate, so that each well-formed string is valid."""
    if b"\\" in data and _SURROGATE.search(data):
        return False
    try:
        if not data.isascii():
            data.decode()
    except UnicodeError:
        return False
    return True


def _has_one_object_per_line(data: bytes) -> bool:
    """Return whether each line is exactly one valid JSON object, and no string may hold an escaped surrogate."""
    if not is_plain_text(data):
        return False
    try:
        n_objects = len(_check_objects(data))
    except msgspec.MsgspecError, RecursionError:
        return False

    raw = np.frombuffer(data, np.uint8)
    line_ends = np.flatnonzero(raw == _NEWLINE)
    # The position of each line's last character, before "\n" or "\r\n".
    last_chars = line_ends - 1 - (raw[line_ends - 1] == _RETURN)
    # Inside an object, `{` never follows `}`, so no object continues on the next line.
    are_closed = (raw[last_chars] == _CLOSES).all() and (raw[line_ends[:-1] + 1] == _OPENS).all()
    return bool(are_closed) and n_objects == len(line_ends)


def _matches_general_parser(column: Any) -> bool:
    """Return whether the general JSON parser would produce the same type and values for this column."""
    if column.null_count == len(column):
        return bool(column.type == pa.null())
    if column.type != pa.float64():
        return True

    # The general parser keeps integers as such, which matters if all values are whole, or one is large or -0.
    values = column.drop_null().to_numpy()
    has_fraction = (values != np.floor(values)).any()
    has_negative_zero = np.signbit(values[values == 0]).any()
    return bool(has_fraction and np.abs(values).max() < _EXACT and not has_negative_zero)
