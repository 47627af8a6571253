"""Merged partitions come in the order in which one would pick the earliest next record, one by one."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.worker.streams import TIMED, ListSource, assert_batch_consistent, order_of, timed_source
from trilith.ingest.errors import BrokenPartitionsError, SourceError
from trilith.ingest.stream.event_times import BEFORE_ALL, iter_timed_chunks
from trilith.worker.stream.merge import merge_by_event_time
from trilith.worker.stream.merge_buffer import MergeInput

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.ingest.stream.event_times import TimedChunk
    from trilith.worker.stream.micro_batch import MicroBatch

Times = dict[str, list[int | None]]

# Few distinct times, so that there are ties; None cannot be read.
disordered = st.lists(st.none() | st.integers(0, 12), max_size=12)


def as_partitions(lists: list[list[int | None]]) -> Times:
    return {f"p{number}": timestamps for number, timestamps in enumerate(lists)}


def feeds_of(
    source: ListSource, begins: Mapping[str, int], earliest: Mapping[str, int]
) -> list[MergeInput]:
    def feed(name: str) -> MergeInput:
        def opened(position: int) -> Iterator[TimedChunk]:
            return iter_timed_chunks(
                lambda offset: source.read(name, offset), position, TIMED, None
            )

        return MergeInput(name, begins.get(name, 0), earliest[name], opened)

    return [feed(name) for name in source.partitions()]


def reference_order(
    times: Times, bad: frozenset[int], begins: Mapping[str, int], earliest: Mapping[str, int]
) -> list[tuple[str, int]]:
    """The order, by its definition: the earliest head is next, and an unusable record has no time.

    A partition that has not been opened is where it says it may begin.
    """
    at = {name: begins.get(name, 0) for name in times}
    unopened = set(times)
    found = []

    def head(name: str) -> int:
        if name in unopened:
            return earliest[name]
        time = times[name][at[name]]
        return BEFORE_ALL if time is None or at[name] in bad else time

    while left := [name for name in times if name in unopened or at[name] < len(times[name])]:
        name = min(left, key=head)  # of equals the first
        if name in unopened:
            unopened.remove(name)
            continue
        found.append((name, at[name]))
        at[name] += 1
    return found


@given(
    lists=st.lists(disordered, max_size=9),
    begins=st.lists(st.integers(0, 5), min_size=9, max_size=9),
    slack=st.lists(st.none() | st.integers(0, 5), min_size=9, max_size=9),
    chunks=st.lists(st.integers(1, 5), min_size=1, max_size=3),
    bad=st.frozensets(st.integers(0, 11), max_size=4),
    most_open=st.integers(1, 9),
    waiting=st.integers(1, 40),
    place=st.integers(0, 9),
)
@settings(max_examples=400)
def test_merge_yields_the_earliest_record_for_any_read_pattern(
    lists: list[list[int | None]],
    begins: list[int],
    slack: list[int | None],
    chunks: list[int],
    bad: frozenset[int],
    most_open: int,
    waiting: int,
    place: int,
) -> None:
    times = as_partitions(lists)
    starts = {
        name: min(begin, len(times[name])) for name, begin in zip(times, begins, strict=False)
    }
    earliest = {
        name: lower_bound(times[name][starts[name] :], by)
        for name, by in zip(times, slack, strict=False)
    }
    source = timed_source(times, chunks, bad)
    found = pieces(
        merge_by_event_time(
            feeds_of(source, starts, earliest),
            place,
            most_open=most_open,
            waiting_records=waiting,
        )
    )
    assert order_of(found) == reference_order(times, bad, starts, earliest)
    assert_contiguous(found, place)
    for batch in found:
        assert_batch_consistent(batch)
        offsets = [batch.partition_and_offset_at(at)[1] for at in batch.places.tolist()]
        assert batch.columns.column("value").to_pylist() == offsets
        assert batch.columns.column("ts").to_pylist() == batch.event_ts_us.tolist()
    assert source.open_reads == 0


def lower_bound(times: Sequence[int | None], by: int | None) -> int:
    known = [time for time in times if time is not None]
    return BEFORE_ALL if by is None or not known else min(known) - by


def pieces(stream: Iterator[MicroBatch | None]) -> list[MicroBatch]:
    return [piece for piece in stream if piece is not None]


def assert_contiguous(found: Sequence[MicroBatch], place: int) -> None:
    for batch in found:
        assert batch.begin == place < batch.end
        place = batch.end


@given(st.lists(disordered, min_size=33, max_size=45), st.integers(1, 5))
@settings(max_examples=30)
def test_open_partition_limit_does_not_change_the_merge(
    lists: list[list[int | None]], chunk: int
) -> None:
    times = as_partitions(lists)
    earliest = dict.fromkeys(times, BEFORE_ALL)
    source = timed_source(times, [chunk])
    found = pieces(merge_by_event_time(feeds_of(source, {}, earliest), 0, waiting_records=80))
    assert order_of(found) == reference_order(times, frozenset(), {}, earliest)
    # One more is open while it is read.
    assert source.most_open <= 33


def test_partition_is_not_opened_before_it_is_needed() -> None:
    times: Times = {f"day-{day}": [day * 100 + i for i in range(50)] for day in range(60)}
    source = timed_source(times, [7])
    earliest = {name: day * 100 for day, name in enumerate(times)}
    list(merge_by_event_time(feeds_of(source, {}, earliest), 0))
    assert source.most_open <= 2


def test_early_exit_closes_the_source() -> None:
    source = timed_source({"a": list(range(99)), "b": list(range(99))})
    stream = merge_by_event_time(feeds_of(source, {}, {"a": 0, "b": 0}), 0)
    for _ in range(3):
        next(stream)
    assert source.open_reads == 2
    stream.close()  # type: ignore[attr-defined]
    assert source.open_reads == 0


@given(
    breaks=st.dictionaries(st.sampled_from(["p0", "p1", "p2"]), st.integers(0, 12), min_size=1),
    lists=st.lists(st.lists(st.integers(0, 12), min_size=12, max_size=12), min_size=3, max_size=3),
    chunk=st.integers(1, 5),
)
def test_failed_partition_does_not_stop_other_partitions(
    breaks: dict[str, int], lists: list[list[int | None]], chunk: int
) -> None:
    times = as_partitions(lists)
    source = timed_source(times, [chunk])
    source.breaks = breaks
    found: list[MicroBatch] = []
    earliest = dict.fromkeys(times, BEFORE_ALL)
    with pytest.raises(SourceError, match="torn") as caught:
        found.extend(filter(None, merge_by_event_time(feeds_of(source, {}, earliest), 0)))
    read: Times = {name: timestamps[: breaks.get(name, 12)] for name, timestamps in times.items()}
    assert order_of(found) == reference_order(read, frozenset(), {}, earliest)
    error = caught.value
    reasons = error.reasons if isinstance(error, BrokenPartitionsError) else [str(error)]
    assert sorted(reasons) == sorted(f"{name} at record {at}: torn" for name, at in breaks.items())
