"""Skipped records are dropped; all other records and the borders of batches stay."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

from hypothesis import given
from hypothesis import strategies as st

from tests.worker.learning import records
from tests.worker.streams import (
    TIMED,
    ListSource,
    assert_batch_consistent,
    read,
    reader_of,
    timed_source,
)
from trilith.model.assembly.label_delay import LabelDelay
from trilith.ps.store.removals.ranges import subtract_ranges, union_ranges
from trilith.ps.stream import EVENT_TIME
from trilith.worker.stream.delayed import DelayedReader
from trilith.worker.stream.transformations import drop_skipped_records

if TYPE_CHECKING:
    from trilith.ps.store.manifest import Skips

SIZE = 60
ranges = st.lists(
    st.tuples(st.integers(0, 70), st.integers(0, 20)).map(lambda r: (r[0], r[0] + r[1])), max_size=4
).map(tuple)
skips_of = st.fixed_dictionaries({}, optional={"p": ranges, "q": ranges})


def skipped_offsets(skips: Skips, partition: str) -> set[int]:
    return {offset for b, e in skips.get(partition, ()) for offset in range(b, e)}


@given(
    skips=skips_of,
    bad=st.frozensets(st.integers(0, SIZE - 1), max_size=20),
    batch=st.integers(1, 25),
    chunks=st.lists(st.integers(1, 17), min_size=1, max_size=4),
    times=st.lists(st.integers(0, 9), min_size=2 * SIZE, max_size=2 * SIZE),
)
def test_batches_with_skips_equal_the_original_batches_minus_skipped_records(
    skips: Skips, bad: frozenset[int], batch: int, chunks: list[int], times: list[int]
) -> None:
    source = timed_source({"p": times[:SIZE], "q": times[SIZE:-7]}, chunks, bad)
    plain = read(source, batch)
    for filtered, other in zip(drop_skipped_records(iter(plain), skips), plain, strict=True):
        assert_batch_consistent(filtered)
        assert (filtered.begin, filtered.end, filtered.spans) == (
            other.begin,
            other.end,
            other.spans,
        )
        out = {
            place
            for place in range(other.begin, other.end)
            if other.partition_and_offset_at(place)[1]
            in skipped_offsets(skips, other.partition_and_offset_at(place)[0])
        }
        assert filtered.skipped == len(out)
        kept = [row for row, place in enumerate(other.places.tolist()) if place not in out]
        assert filtered.places.tolist() == other.places[kept].tolist()
        assert filtered.event_ts_us.tolist() == other.event_ts_us[kept].tolist()
        assert filtered.columns.to_pylist() == [other.columns.to_pylist()[row] for row in kept]
        assert filtered.columns.schema == other.columns.schema
        assert list(filtered.invalid_records) == [
            record for record in other.invalid_records if record.place not in out
        ]


def test_a_delayed_label_is_skipped_by_the_event_time_of_its_record() -> None:
    source, delay = timed_source({"p": list(range(100, 110))}), LabelDelay(3)
    reader = DelayedReader(
        source, TIMED, delay=delay, folder=None, columns=("value",), batch_size=4
    )
    stream = drop_skipped_records(reader.read(["p"], [{}]), {EVENT_TIME: ((102, 107),)})
    values = [value for batch in stream for value in batch.columns["value"].to_pylist()]
    assert sorted(values) == sorted([0, 1, 7, 8, 9] * 2)


def test_early_exit_closes_the_source() -> None:
    source = ListSource({"p": 100})
    stream = drop_skipped_records(reader_of(source, 10).read(["p"], ()), {"p": ((0, 5),)})
    next(stream)
    assert source.open_reads == 1
    stream.close()  # type: ignore[attr-defined]
    assert source.open_reads == 0


@given(st.lists(skips_of, max_size=3))
def test_union_skips_records_in_any_of_its_ranges(several: list[Skips]) -> None:
    together = union_ranges(*several)
    for partition in ("p", "q"):
        expected = set().union(*(skipped_offsets(skips, partition) for skips in several))
        assert skipped_offsets(together, partition) == expected
        found = together.get(partition, ())
        assert all(b < e for b, e in found)
        assert all(first[1] < other[0] for first, other in itertools.pairwise(found))
    assert union_ranges(together) == together


@given(skips_of, skips_of)
def test_difference_skips_records_only_in_the_first_range(one: Skips, other: Skips) -> None:
    found = subtract_ranges(one, other)
    for partition in ("p", "q"):
        expected = skipped_offsets(one, partition) - skipped_offsets(other, partition)
        assert skipped_offsets(found, partition) == expected
        assert (partition in found) == bool(expected)
    assert union_ranges(found) == found


def test_an_offset_that_was_already_skipped_is_counted_once() -> None:
    once = drop_skipped_records([records(0, 10)], {"p": ((2, 6),)})
    [twice] = drop_skipped_records(once, {"p": ((4, 8),)})
    assert (twice.places.tolist(), twice.skipped) == ([0, 1, 8, 9], 6)
