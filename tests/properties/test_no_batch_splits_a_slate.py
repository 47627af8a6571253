"""Batches of whole pages depend on the records alone."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
from hypothesis import example, given
from hypothesis import strategies as st

from tests.worker.streams import TIMED, ListSource, assert_batch_consistent, timed_source
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    import pyarrow as pa

    from trilith.base.arrays import U64
    from trilith.ps.stream import Span
    from trilith.worker.stream.micro_batch import MicroBatch

SECOND_US = 1_000_000


def slate_keys_by_second(columns: pa.RecordBatch) -> U64:
    """A page is what was shown in one second."""
    return columns.column("ts").to_numpy().astype(np.uint64) // np.uint64(SECOND_US)


def spans_of(batch: MicroBatch) -> set[Span]:
    return set(batch.spans)


def read(
    source: ListSource, most: int, begins: dict[str, int], place: int, stop: int | None = None
) -> list[MicroBatch]:
    reader = StreamReader(
        source,
        TIMED,
        columns=("value", "ts"),
        batch_size=most,
        slate_keys=slate_keys_by_second,
        size_at=lambda _: most,
    )
    names = source.partitions()
    return list(reader.read(names, [begins], place=place, stop=stop))


# An invalid record lies inside the page that crosses the stop.
@example(
    pages={"a": [1, 3], "b": [1, 3, 1]},
    bad=frozenset({0}),
    chunks=[[1], [1]],
    most=9,
    number=0,
    stop=7,
)
@given(
    pages=st.dictionaries(
        st.sampled_from("abc"), st.lists(st.integers(1, 6), min_size=1, max_size=12), min_size=1
    ),
    bad=st.frozensets(st.integers(0, 30), max_size=5),
    chunks=st.lists(st.lists(st.integers(1, 9), min_size=1, max_size=3), min_size=2, max_size=2),
    most=st.integers(1, 15),
    number=st.integers(0, 100),
    stop=st.none() | st.integers(0, 80),
)
def test_batches_hold_whole_slates_from_any_resume_position(
    pages: dict[str, list[int]],
    bad: frozenset[int],
    chunks: list[list[int]],
    most: int,
    number: int,
    stop: int | None,
) -> None:
    """pages: by partition, how many records each has; one second after the other, so that partitions share them."""
    times = {
        name: [at * SECOND_US for at, size in enumerate(own) for _ in range(size)]
        for name, own in pages.items()
    }
    whole_stream = read(timed_source(times, chunks[0], bad), most, {}, 0)
    for batch in whole_stream:
        assert_batch_consistent(batch)
        assert batch.end - batch.begin <= most or len(set(slate_keys_by_second(batch.columns))) == 1
    for before, after in pairwise(whole_stream):
        if before.columns.num_rows and after.columns.num_rows:
            last, first = (
                slate_keys_by_second(before.columns)[-1],
                slate_keys_by_second(after.columns)[0],
            )
            assert last != first
    # Resumed after any batch, in other chunks, and stopped anywhere.
    at = number % len(whole_stream)
    begins = dict.fromkeys(times, 0)
    for batch in whole_stream[:at]:
        begins.update((span.partition, span.end) for span in batch.spans)
    place = whole_stream[at].begin
    again = read(timed_source(times, chunks[1], bad), most, begins, place)
    assert list(map(spans_of, again)) == list(map(spans_of, whole_stream[at:]))
    if stop is not None and stop > place:
        cut = read(timed_source(times, chunks[1], bad), most, begins, place, stop)
        full = [batch for batch in whole_stream[at:] if batch.end <= stop]
        assert [spans_of(batch) for batch in cut][: len(full)] == [
            spans_of(batch) for batch in full
        ]
        # What is left is whole pages.
        reached = cut[-1].end if cut else place
        assert reached <= stop or (len(cut) == 1 and place == 0)
        if reached < min(stop, whole_stream[-1].end):
            [left] = [batch for batch in whole_stream[at:] if batch.begin <= reached < batch.end]
            is_unread = left.places >= reached
            keys = slate_keys_by_second(left.columns)[is_unread]
            # Invalid records may lie inside the page, so it can reach further than its size suggests.
            next_page = left.places[is_unread][keys == keys[0]]
            assert keys[0] == keys[-1] or next_page[-1] >= stop
