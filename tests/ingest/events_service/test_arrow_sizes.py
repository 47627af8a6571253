"""Arrow streams of clients: what a few bytes may stand for is refused before it takes memory."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from trilith.ingest import events_pb2 as pb
from trilith.ingest.errors import RecordsError
from trilith.ingest.events_service.payload import read_records

BILLION = 1_000_000_000
LONG = "x" * 1_000_000


def stream(batch: pa.RecordBatch, compression: Any = None) -> bytes:
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression=compression)
    with pa.ipc.new_stream(sink, batch.schema, options=options) as writer:
        writer.write_batch(batch)
    return sink.getvalue().to_pybytes()


def read(data: bytes) -> pa.RecordBatch:
    return read_records(pb.AppendRequest(arrow=data), 0)


def batch_of(column: Any) -> pa.RecordBatch:
    return pa.RecordBatch.from_arrays([column], names=["a"])


def run_end_array(rows: int, value: Any) -> Any:
    ends = pa.array([rows], pa.int32())
    return pa.RunEndEncodedArray.from_arrays(ends, pa.array([value]))


def repeated_view_array(rows: int) -> Any:
    """A column of views that all mean one text."""
    single: Any = pa.array([LONG], pa.string_view())
    views: Any = np.tile(np.frombuffer(single.buffers()[1], np.uint8), rows)
    return pa.Array.from_buffers(
        pa.string_view(), rows, [None, pa.py_buffer(views), *single.buffers()[2:]]
    )


@pytest.mark.parametrize(
    ("column", "compression", "message"),
    [
        (np.zeros(40_000_000), "zstd", "the data expands to over 268,435,456 bytes"),
        (np.zeros(40_000_000), "lz4", "the data expands to over 268,435,456 bytes"),
        (pa.nulls(BILLION), None, "1,000,000,000 records"),
        (run_end_array(BILLION, 1.0), None, "1,000,000,000 records"),
        (run_end_array(10_000, LONG), None, "field 'a' expand to 10,000,000,000 bytes"),
        (repeated_view_array(10_000), None, "field 'a' expand to 10,000,000,000 bytes"),
        (
            pa.DictionaryArray.from_arrays(np.zeros(10_000, np.int32), [LONG]),
            None,
            "field 'a' expand to 10,000,000,000 bytes",
        ),
    ],
)
def test_small_stream_that_expands_to_gigabytes_is_rejected(
    column: Any, compression: str | None, message: str
) -> None:
    data = stream(batch_of(pa.array(column)), compression)
    assert len(data) < 4 << 20
    before = pa.total_allocated_bytes()
    with pytest.raises(RecordsError, match=message):
        read(data)
    assert pa.total_allocated_bytes() - before < 4 << 20


@pytest.mark.parametrize(
    "nest",
    [
        lambda values: pa.ListArray.from_arrays([0, len(values)], values),
        lambda values: pa.FixedSizeListArray.from_arrays(values, 2),
        lambda values: pa.StructArray.from_arrays([values], ["b"]),
        lambda values: pa.ExtensionArray.from_storage(pa.opaque(values.type, "a", "b"), values),
    ],
    ids=["list", "fixed-size list", "struct", "extension"],
)
def test_size_limit_applies_to_nested_dictionaries(nest: Any) -> None:
    def nested_stream(rows: int) -> bytes:
        values = pa.DictionaryArray.from_arrays(np.zeros(rows, np.int32), [LONG])
        return stream(batch_of(nest(values)))

    assert read(nested_stream(2)).num_rows
    with pytest.raises(RecordsError, match="field 'a' expand to 300,000,000 bytes"):
        read(nested_stream(300))


@given(
    texts=st.lists(st.one_of(st.none(), st.text(max_size=9)), min_size=1, max_size=30),
    compression=st.sampled_from([None, "lz4", "zstd"]),
)
def test_valid_stream_is_read_in_any_encoding(
    texts: list[str | None], compression: str | None
) -> None:
    plain = pa.array(texts, pa.string())
    for column in (plain, plain.dictionary_encode(), plain.cast(pa.string_view())):
        found = read(stream(batch_of(column), compression))
        assert found.column("a").to_pylist() == texts


WHOLE = tuple(
    stream(batch_of(pa.array(["a", "b", "a"] * 9).dictionary_encode()), compression)
    for compression in (None, "lz4")
)


@settings(max_examples=300, deadline=None)
@given(
    data=st.sampled_from(WHOLE),
    changes=st.lists(st.tuples(st.integers(0, 2_000), st.integers(0, 255)), min_size=1, max_size=4),
)
def test_mutated_stream_is_read_or_rejected(data: bytes, changes: list[tuple[int, int]]) -> None:
    changed = bytearray(data)
    for at, byte in changes:
        changed[at % len(changed)] = byte
    with suppress(RecordsError):
        read(bytes(changed))
