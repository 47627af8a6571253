"""Batches cover every record once, and depend on the records alone."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.worker.streams import (
    TIMED,
    UNTIMED,
    ListSource,
    assert_batch_consistent,
    order_of,
    read,
    reader_of,
    timed_source,
)
from trilith.ingest.errors import SourceError
from trilith.worker.stream.batching import BatchSizeGrowth, OffsetSizes, iter_batches
from trilith.worker.stream.micro_batch import concat_micro_batches
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.worker.stream.micro_batch import MicroBatch

chunk_sizes = st.lists(st.integers(1, 17), min_size=1, max_size=5)
bad = st.frozensets(st.integers(0, 60), max_size=20)


def batch_bounds(found: Sequence[MicroBatch]) -> list[tuple[int, int]]:
    return [(batch.begin, batch.end) for batch in found]


@given(
    st.integers(0, 60), chunk_sizes, bad, st.integers(1, 20), st.integers(0, 60),
    st.none() | st.integers(0, 70),
)  # fmt: skip
def test_batches_cover_every_record_once_for_any_chunking(
    size: int, chunks: list[int], bad: frozenset[int], batch: int, begin: int, stop: int | None
) -> None:
    source = ListSource({"p": size}, chunks, bad)
    begin = min(begin, size)
    reader = reader_of(source, batch)
    found = list(reader.read(["p"], [{"p": begin}], place=begin, stop=stop))
    last = size if stop is None else min(size, stop)
    assert batch_bounds(found) == [(b, min(b + batch, last)) for b in range(begin, last, batch)]
    for piece in found:
        assert_batch_consistent(piece)
        assert piece.columns["value"].to_pylist() == piece.places.tolist()
    assert source.open_reads == 0


merged_times = st.lists(st.lists(st.integers(0, 9), max_size=15), max_size=4)


@given(merged_times, chunk_sizes, chunk_sizes, st.integers(1, 20))
def test_batches_do_not_depend_on_stream_chunking(
    lists: list[list[int | None]], chunks: list[int], others: list[int], batch: int
) -> None:
    times = {f"p{number}": times for number, times in enumerate(lists)}
    first, other = (read(timed_source(times, sizes), batch) for sizes in (chunks, others))
    assert [contents(batch) for batch in first] == [contents(batch) for batch in other]


def contents(batch: MicroBatch) -> tuple[object, ...]:
    assert_batch_consistent(batch)
    return (
        batch.begin,
        batch.end,
        sorted(batch.spans, key=lambda span: span.partition),
        batch.places.tolist(),
        batch.columns.to_pydict(),
        batch.event_ts_us.tolist(),
        list(batch.invalid_records),
        order_of([batch]),
    )


@given(merged_times, bad, st.lists(st.integers(0, 60), max_size=5))
def test_splitting_and_joining_a_batch_round_trips(
    lists: list[list[int | None]], bad: frozenset[int], cuts: list[int]
) -> None:
    source = timed_source({f"p{number}": times for number, times in enumerate(lists)}, [4], bad)
    for batch in read(source, 60):
        parts, rest = [], batch
        for cut in sorted(cuts):
            if rest.begin <= cut <= rest.end:
                part, rest = rest.split_at(cut)
                assert_batch_consistent(part)
                assert_batch_consistent(rest)
                parts.append(part)
        assert contents(concat_micro_batches([*parts, rest])) == contents(batch)


@given(merged_times, bad, chunk_sizes, st.integers(1, 9), st.integers(1, 5))
def test_batches_read_together_split_into_the_same_batches(
    lists: list[list[int | None]], bad: frozenset[int], chunks: list[int], size: int, at_once: int
) -> None:
    source = timed_source({f"p{number}": times for number, times in enumerate(lists)}, chunks, bad)
    reader = StreamReader(source, TIMED, columns=("value",), batch_size=size, at_once=at_once)
    parts = []
    for several in reader.read(source.partitions(), ()):
        assert several.end - several.begin <= size * at_once
        for rows, part in several.split_every(size):
            assert several.places[rows].tolist() == part.places.tolist()
            parts.append(part)
    assert [contents(part) for part in parts] == [contents(batch) for batch in read(source, size)]


@given(st.integers(0, 60), chunk_sizes, st.integers(1, 4), st.integers(1, 9), st.integers(0, 60))
def test_batch_size_ramp_up_depends_only_on_the_stream_offset(
    records: int, chunks: list[int], size: int, at_once: int, begin: int
) -> None:
    size_at, begin = partial(BatchSizeGrowth(3, 2).size_at, size), min(begin, records)
    reader = StreamReader(
        ListSource({"p": records}, chunks),
        UNTIMED,
        columns=("value",),
        batch_size=size,
        at_once=at_once,
        size_at=size_at,
    )
    found = [
        part
        for several in reader.read(["p"], [{"p": begin}], place=begin)
        for _, part in several.split_every(size_at(several.begin))
    ]
    expected = []
    while begin < records:
        end = begin + size * (1 if begin < 8 else 2 if begin < 16 else 4)
        expected.append((begin, min(end, records)))
        begin = end
    assert batch_bounds(found) == expected


class Padded(ListSource):
    """A source whose `bad` offsets have no record, except for multiples of 5, which are rejected."""

    def chunk(self, partition, begin, end):
        chunk = super().chunk(partition, begin, end)
        rejected = [record for record in chunk.rejected if record.offset % 5 == 0]
        return replace(chunk, rejected=rejected, skipped=len(chunk.rejected) - len(rejected))


@given(chunk_sizes, st.frozensets(st.integers(0, 60), min_size=20), st.integers(1, 6))
def test_padding_records_count_fractionally_toward_the_batch_size(
    chunks: list[int], padding: frozenset[int], size: int
) -> None:
    reader = StreamReader(
        Padded({"p": 61}, chunks, padding),
        UNTIMED,
        columns=("value",),
        batch_size=size,
        sizes=OffsetSizes(of_skipped=0.25),
    )
    expected, begin, used = [], 0, 0.0
    for offset in range(61):
        own = 0.25 if offset in padding and offset % 5 else 1
        if used + own > size:
            expected.append((begin, offset))
            begin, used = offset, 0.0
        used += own
    assert batch_bounds(list(reader.read(["p"], ()))) == [*expected, (begin, 61)]


def test_records_read_before_an_error_are_delivered_first() -> None:
    source = ListSource({"p": 12}, [4], breaks={"p": 10})
    stream = reader_of(source, 7).read(["p"], ())
    assert next(stream).end == 7
    assert next(stream).end == 10
    with pytest.raises(SourceError, match="p at record 10: torn"):
        next(stream)


def test_a_source_that_skips_records_is_an_error() -> None:
    class Skipping(ListSource):
        def read(self, partition: str, begin: int):  # type: ignore[no-untyped-def]
            yield self.chunk(partition, begin + 1, begin + 3)

    with pytest.raises(SourceError, match="continued at 1 instead"):
        read(Skipping({"p": 10}), 7)


def test_early_exit_closes_the_source() -> None:
    source = timed_source({"p": list(range(100)), "q": list(range(100))})
    stream = reader_of(source, 10).read(["p", "q"], ())
    next(stream)
    assert source.open_reads == 2
    stream.close()  # type: ignore[attr-defined]
    assert source.open_reads == 0


def test_empty_range_is_not_read() -> None:
    reads = []

    def pieces() -> Iterator[MicroBatch]:
        reads.append(1)
        yield from ()

    assert list(iter_batches(pieces(), 20, lambda _: 10, stop=20)) == []
    assert not reads
    with pytest.raises(ValueError, match=r"batch_size \(0\)"):
        next(iter_batches(pieces(), 0, lambda _: 0))
