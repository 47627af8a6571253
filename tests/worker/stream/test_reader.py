"""A stream is in the order of time, and every shard gets of it exactly what it lacks, wherever it stands."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.worker.streams import assert_batch_consistent, order_of, read, reader_of, timed_source
from trilith.ingest.errors import SourceError
from trilith.ps.shard.progress import Progress
from trilith.worker.stream.reader import LOST

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from tests.worker.streams import ListSource
    from trilith.ps.stream import Positions
    from trilith.worker.stream.micro_batch import MicroBatch

Record = tuple[str, int]
Times = dict[str, list[int | None]]

DAY = 86_400 * 1_000_000
# A time that cannot be read, a day, or a mistake.
times_of_a_partition = st.lists(
    st.none() | st.integers(0, 9).map(lambda day: day * DAY) | st.just(20_000 * DAY), max_size=25
)
partitions = st.lists(times_of_a_partition, min_size=1, max_size=4).map(
    lambda lists: {f"p{number}": timestamps for number, timestamps in enumerate(lists)}
)
chunk_sizes = st.lists(st.integers(1, 9), min_size=1, max_size=3)
batch_sizes = st.integers(1, 12)
JUMP = 30 * DAY


@dataclass
class ToyShard:
    """The rule by which a shard takes a batch or not, and what it has taken since."""

    progress: Progress
    taken: list[Record] = field(default_factory=list)

    @classmethod
    def at(cls, positions: Positions) -> ToyShard:
        return cls(Progress(0, positions=dict(positions), records=sum(positions.values())))

    def push(self, batch: MicroBatch) -> None:
        spans = batch.spans
        if not self.progress.is_applied(spans, 0):
            self.progress.advance(spans, 0, 0)
            self.taken += order_of([batch])


def contents(batches: Iterable[MicroBatch]) -> list[tuple[object, ...]]:
    """All that a model sees of them."""
    return [
        (
            batch.begin,
            batch.end,
            batch.columns.to_pydict(),
            batch.event_ts_us.tolist(),
            order_of([batch]),
            list(batch.invalid_records),
        )
        for batch in batches
    ]


def resumed(
    source: ListSource,
    states: Sequence[Positions],
    batch_size: int,
    *,
    only_uneven: bool = False,
) -> list[MicroBatch]:
    names = source.partitions()
    place = sum(min(state.get(name, 0) for state in states) for name in names)
    reader = reader_of(source, batch_size, JUMP)
    found = list(reader.read(names, states, place=place, only_uneven=only_uneven))
    for batch in found:
        assert_batch_consistent(batch)
        assert batch.begin == place < batch.end <= batch.begin + batch_size
        place = batch.end
    return found


@given(
    gaps=st.lists(st.integers(1, 5), max_size=60),
    cuts=st.lists(st.integers(0, 60), max_size=4),
    owners=st.lists(st.integers(0, 3), min_size=60, max_size=60),
    chunks=chunk_sizes,
    batch=batch_sizes,
)
def test_log_gives_the_same_batches_for_any_partitioning(
    gaps: list[int], cuts: list[int], owners: list[int], chunks: list[int], batch: int
) -> None:
    """As one partition, as successive ones, or dealt to several hosts."""
    log: list[int | None] = [sum(gaps[: i + 1]) for i in range(len(gaps))]
    edges = [0, *sorted(min(cut, len(log)) for cut in cuts), len(log)]
    # Named so that their names are not in the order of time.
    successive: Times = {
        f"day-{9 - i}": log[edges[i] : edges[i + 1]] for i in range(len(edges) - 1)
    }
    hosts: Times = {
        f"host-{host}": [time for time, owner in zip(log, owners, strict=False) if owner == host]
        for host in range(4)
    }
    expected = [batch.event_ts_us.tolist() for batch in read(timed_source({"p": log}), batch)]
    assert [len(batch) for batch in expected[:-1]] == [batch] * (len(expected) - 1)
    for division in (successive, hosts):
        found = read(timed_source(division, chunks), batch, JUMP)
        assert [batch.event_ts_us.tolist() for batch in found] == expected


@given(
    times=partitions,
    ends=st.lists(st.integers(0, 40), min_size=1, max_size=4),
    chunks=chunk_sizes,
    batch=batch_sizes,
    bad=st.frozensets(st.integers(0, 24), max_size=4),
)
@settings(max_examples=300)
def test_resumed_stream_replays_the_same_missing_batches_to_each_shard(
    times: Times, ends: list[int], chunks: list[int], batch: int, bad: frozenset[int]
) -> None:
    first = read(timed_source(times, [5], bad), batch, JUMP)
    ends = [min(end, len(first)) for end in ends]
    states = [positions_after(first[:end]) for end in ends]
    again = resumed(timed_source(times, chunks, bad), states, batch)
    assert contents(again) == contents(first[min(ends) :])
    for end, state in zip(ends, states, strict=True):
        shard = ToyShard.at(state)
        for piece in again:
            shard.push(piece)
        assert shard.taken == order_of(first[end:])
    uneven = resumed(timed_source(times, chunks, bad), states, batch, only_uneven=True)
    assert contents(uneven) == contents(first[min(ends) : max(ends)])


def positions_after(batches: Sequence[MicroBatch]) -> Positions:
    return {span.partition: span.end for batch in batches for span in batch.spans}


@given(
    times=partitions,
    states=st.lists(
        st.dictionaries(st.sampled_from(["p0", "p1", "p2", "p3"]), st.integers(0, 25)),
        min_size=1,
        max_size=4,
    ),
    chunks=chunk_sizes,
    batch=batch_sizes,
)
@settings(max_examples=300)
def test_each_shard_gets_its_remaining_records_once_from_any_position(
    times: Times, states: list[Positions], chunks: list[int], batch: int
) -> None:
    """Also where several workers have fed them, and no shard is ahead of another in all."""
    states = [clamp_positions(state, times) for state in states]
    shards = [ToyShard.at(state) for state in states]
    for piece in resumed(timed_source(times, chunks), states, batch):
        for shard in shards:
            shard.push(piece)
    for shard, state in zip(shards, states, strict=True):
        assert by_partition(shard.taken) == remaining_offsets(times, state)


def clamp_positions(state: Positions, times: Times) -> Positions:
    """A position of 0 is that of a shard which has seen nothing, and may be lacking."""
    reached = {name: min(at, len(times[name])) for name, at in state.items() if name in times}
    return {name: at for name, at in reached.items() if at}


def by_partition(records: Iterable[Record]) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    for name, offset in records:
        found.setdefault(name, []).append(offset)
    return found


def remaining_offsets(
    times: Mapping[str, Sequence[object]], state: Positions
) -> dict[str, list[int]]:
    rest = {
        name: list(range(state.get(name, 0), len(timestamps))) for name, timestamps in times.items()
    }
    return {name: offsets for name, offsets in rest.items() if offsets}


@given(
    times=partitions,
    new=times_of_a_partition,
    ends=st.lists(st.integers(0, 40), min_size=1, max_size=3),
    batch=batch_sizes,
)
def test_newly_added_partition_does_not_disrupt_resuming(
    times: Times, new: list[int | None], ends: list[int], batch: int
) -> None:
    """However early its times, and wherever its name sorts."""
    first = read(timed_source(times), batch, JUMP)
    ends = [min(end, len(first)) for end in ends]
    states = [positions_after(first[:end]) for end in ends]
    shards = [ToyShard.at(state) for state in states]
    grown = {"a": new, **times, "z": new}
    again = resumed(timed_source(grown), states, batch)
    for piece in again:
        for shard in shards:
            shard.push(piece)
    for shard, state in zip(shards, states, strict=True):
        assert by_partition(shard.taken) == remaining_offsets(grown, state)
    # What some shard had taken before comes again as it was.
    assert contents(again[: max(ends) - min(ends)]) == contents(first[min(ends) : max(ends)])


@given(
    times=partitions,
    ends=st.lists(st.integers(0, 40), min_size=1, max_size=3),
    left=st.integers(0, 25),
    batch=batch_sizes,
)
def test_records_that_cannot_be_reread_are_reported_as_lost_and_skipped(
    times: Times, ends: list[int], left: int, batch: int
) -> None:
    """A partition has vanished, or breaks off before where a shard stands; the others are read whole."""
    first = read(timed_source(times), batch, JUMP)
    ends = [min(end, len(first)) for end in ends]
    states = [positions_after(first[:end]) for end in ends]
    shards = [ToyShard.at(state) for state in states]
    source = timed_source(times)
    source.breaks["p0"] = left = min(left, len(times["p0"]))
    place = sum(min(state.get(name, 0) for state in states) for name in times)
    found: list[MicroBatch] = []
    with pytest.raises(SourceError, match="p0 at record"):
        found.extend(reader_of(source, batch, JUMP).read(list(times), states, place=place))
    for piece in found:
        assert_batch_consistent(piece)
        assert piece.begin == place < piece.end <= place + batch
        place = piece.end
        for shard in shards:
            shard.push(piece)
    furthest = max(state.get("p0", 0) for state in states)
    lowest = min(state.get("p0", 0) for state in states)
    readable = {**times, "p0": times["p0"][: max(left, furthest)]}
    for shard, state in zip(shards, states, strict=True):
        assert by_partition(shard.taken) == remaining_offsets(readable, state)
    lost = [r.offset for batch in found for r in batch.rejected if r.reason == LOST]
    assert lost == list(range(max(left, lowest), furthest))


def test_files_of_successive_days_are_open_one_after_another() -> None:
    times: Times = {f"day-{day}": [day * DAY + i for i in range(20)] for day in range(90)}
    source = timed_source(times, [7])
    assert len(read(source, 50, JUMP)) == 36
    assert source.most_open <= 2


def test_a_bad_first_line_opens_no_partition_early() -> None:
    times: Times = {f"day-{day}": [None, *(day * DAY + i for i in range(20))] for day in range(90)}
    source = timed_source(times, [7])
    order = order_of(read(source, 50, JUMP))
    assert order == [(name, offset) for name in times for offset in range(21)]
    assert source.most_open <= 2


@pytest.mark.parametrize(
    "begin_absurd", [["day-0"], ["day-1", "day-2"], ["day-0", "day-1", "day-2"]]
)
@pytest.mark.parametrize("burst", [1, 20, 400])
def test_partition_starting_with_implausible_timestamps_is_read_in_order(
    begin_absurd: list[str], burst: int
) -> None:
    times: Times = {f"day-{day}": [day * DAY + i for i in range(1_500)] for day in range(4)}
    for name in begin_absurd:
        times[name][:burst] = [20_000 * DAY + i for i in range(burst)]
    order = order_of(read(timed_source(times, [700]), 1_000, JUMP))
    assert order == [(name, offset) for name in times for offset in range(1_500)]
