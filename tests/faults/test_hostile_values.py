"""Mutated values of every type: each is used, or is its own record's fault; nothing is raised.

TRILITH_FAULTS=1 tries more than 500,000 of them.
"""

from __future__ import annotations

import os
import random
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest

from trilith.ingest.stream.events import EventChunk, reject_rows
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import EventTimeSpec, OffsetClock
from trilith.model.columns.arrow import ListColumn
from trilith.model.columns.values import unify_types
from trilith.model.features import Bucketised, Categorical, FeatureSpec, MultiValued, Numeric
from trilith.model.features.rows import InputRows
from trilith.model.labeling.labels import LabelSpec
from trilith.ps.stream import Span
from trilith.worker.metrics.groups import encode_group_keys

if TYPE_CHECKING:
    from trilith.model.columns.arrow import Column

ROUNDS = 100 if "TRILITH_FAULTS" in os.environ else 3
ROWS = 200 if "TRILITH_FAULTS" in os.environ else 50

SEEDS = [
    *("12", "-7", "12.0", "1e+16", "1.0E10", "1e38", "1e400", "nan", "inf", "NA", "\\N", "True"),
    *("2024-01-03", "2024-01-03T10:11:12.123+02:00", "2024/1/3", "9999-12-31T23:59:59-23:59"),
    *("Wed, 03 Jan 2024 10:11:12 GMT", "0001-01-01 00:00+23:59", "24:00", "1704276672123456789"),
    *("a|b||c", "é", "\U0001f600", "٣", "²", "\u2028", "", " ", "=1+1", "[1, 2]", '{"a": 1}'),
    *("9" * 5_000, "1" * 300 + ".0", "x" * 300, "0x10", "1_000", "+1", "--1", ".", "-", "e+10"),
]
SPECS = [
    ExampleSpec(
        FeatureSpec(
            (
                Categorical("id", "x", 1),
                MultiValued("ids", "x", 2, separator="|"),
                MultiValued("whole", "x", 3),
                Bucketised("log2", "x", 4, buckets="log2"),
                Bucketised("criteo", "x", 5, buckets="criteo"),
                Numeric("n", "x", missing=0.0),
                Numeric("log", "x", "log1p"),
            )
        ),
        LabelSpec("x", rule),
        time,
    )
    for rule, time in (
        (None, EventTimeSpec("x")),
        (">= 4", EventTimeSpec("x", "s")),
        ("== 12", EventTimeSpec("x", "ns")),
        ("in [12, a]", EventTimeSpec("x", "iso")),
        ('!= ""', EventTimeSpec("x", "%Y-%m-%d %H:%M:%S")),
        ("not in [true]", OffsetClock()),
    )
]


def mutated(rng: random.Random) -> bytes:
    """A seed with a few of its bytes changed, dropped or repeated; often not UTF-8."""
    data = bytearray(rng.choice(SEEDS).encode())
    for _ in range(rng.choice((0, 0, 1, 1, 2, 5))):
        at = rng.randrange(len(data) + 1)
        match rng.randrange(4):
            case 0:
                data[at:at] = bytes([rng.randrange(256)])
            case 1:
                data[at : at + 1] = rng.choice(
                    (b"", b"0", b"-", b"e", b":", b"\xed\xa0\xbd", b"\0")
                )
            case 2:
                data[at:at] = data[at : at + 8]
            case _:
                del data[at : at + rng.randrange(4)]
    return bytes(data)


def raw_text(values: list[bytes | None]) -> Column:
    """A string column whose bytes nobody has checked, as a Parquet file may hold it."""
    column: Any = pa.array(values, pa.binary())
    return pa.Array.from_buffers(pa.string(), len(column), column.buffers())


def columns(rng: random.Random) -> list[Column]:
    """Columns of ROWS values: one of every kind."""
    texts: list[bytes | None] = [mutated(rng) if rng.random() < 0.95 else None for _ in range(ROWS)]
    clean = [None if t is None else t.decode(errors="replace") for t in texts]
    near = [0, 1, 2**31, 2**48, 2**53, 2**62, 2**63 - 1, 1_704_276_672]
    words: Any = pa.array(
        [rng.choice(near) * rng.choice((1, -1)) + rng.randrange(-1, 1) for _ in texts]
    )
    bits = np.frombuffer(rng.randbytes(8 * ROWS), np.float64)
    half_bits = np.frombuffer(rng.randbytes(4 * ROWS), np.float32)
    days: Any = pa.array(np.frombuffer(rng.randbytes(4 * ROWS), np.int32))
    lengths = [rng.randrange(3) for _ in texts]
    ends = np.concatenate([[0], np.cumsum(lengths)])
    inner: Any = pa.concat_arrays([raw_text(texts)] * 3).slice(0, sum(lengths))
    raw: Any = raw_text(texts)
    return [
        raw,
        pa.array(clean, pa.string()),
        pa.array(clean, pa.large_string()),
        pa.array(clean, pa.string_view()),
        pa.array(texts, pa.binary()),
        raw.dictionary_encode(),
        words,
        words.view(pa.uint64()),
        *(words.cast(pa.timestamp(unit)) for unit in ("s", "ms", "us", "ns")),
        words.cast(pa.timestamp("us", "America/New_York")),
        words.view(pa.date64()),
        words.view(pa.duration("s")),
        days.view(pa.date32()),
        pa.array(bits),
        pa.array(half_bits),
        pa.array([Decimal(rng.randrange(-(10**37), 10**37)) for _ in texts], pa.decimal128(38, 0)),
        pa.array([Decimal(rng.randrange(10**9)).scaleb(-3) for _ in texts], pa.decimal128(20, 3)),
        pa.array([rng.random() < 0.5 for _ in texts]),
        pa.array([rng.randbytes(16) for _ in texts], pa.uuid()),
        pa.array([rng.randbytes(4) for _ in texts], pa.binary(4)),
        ListColumn(ends, inner).column,
        pa.StructArray.from_arrays([raw], ["a"]),
        pa.nulls(ROWS),
    ]


@pytest.mark.parametrize("part", range(ROUNDS))
def test_no_value_raises_and_each_row_is_used_or_rejected(part: int) -> None:
    rng = random.Random(part)  # noqa: S311  the number in the test's name is its seed
    all_kinds = columns(rng)
    all_kinds += unify_types(rng.sample(all_kinds, 3))
    offsets = np.arange(ROWS)
    for column in all_kinds:
        batch = pa.record_batch({"x": column})
        for spec in SPECS if part % 10 == 0 else rng.sample(SPECS, 1):
            times = offsets
            if not isinstance(spec.event_time, OffsetClock):
                rows = InputRows(batch, offsets)
                times = spec.event_time.extract(rows)
                assert all(found.reason for found in rows.rejections.values())
            made = spec.assemble(batch, times)
            assert made.batch.size + len(made.bad_rows) == ROWS
            assert np.isfinite(made.batch.dense).all()
            assert made.batch.event_ts_us.min(initial=0) >= 0
            assert len({bad.reason for bad in made.bad_rows}) < 20
            chunk = EventChunk(Span("p", 0, ROWS), offsets, batch)
            left = reject_rows(chunk, {bad.row: bad.reason for bad in made.bad_rows})
            assert all(rejected.record.encode() for rejected in left.rejected)
        names, codes = encode_group_keys(column)
        assert len(codes) == ROWS
        assert codes.max() < len(names)
