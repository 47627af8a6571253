"""Absurd event times are found by their neighbours; real gaps and disorder are left alone."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.worker.streams import TIMED, UNTIMED, assert_chunk_consistent, timed_source
from trilith.ingest.errors import SourceError
from trilith.ingest.stream.event_times import BEFORE_ALL, _flag_implausible_times, iter_timed_chunks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.worker.streams import ListSource
    from trilith.base.arrays import I64
    from trilith.ingest.stream.event_times import TimedChunk

SECOND = 1_000_000
DAY = 86_400 * SECOND
JUMP = 30 * DAY
# As a device has it whose clock is wrong.
ABSURD = 20_000 * DAY

seeds = st.integers(0, 10**6)


def read(source: ListSource, begin: int = 0, max_jump_us: int | None = JUMP) -> list[TimedChunk]:
    return list(
        iter_timed_chunks(lambda offset: source.read("p", offset), begin, TIMED, max_jump_us)
    )


def outlier_offsets(
    times: Sequence[int | None] | I64, chunks: list[int] | None = None, begin: int = 0
) -> set[int]:
    """The offsets of records whose time is not believed; none is lost."""
    listed = [None if time is None else int(time) for time in times]
    found = read(timed_source({"p": listed}, chunks or [8_192]), begin)
    at = begin
    for timed_chunk in found:
        assert_chunk_consistent(timed_chunk.chunk)
        assert timed_chunk.chunk.span.begin == at
        at = timed_chunk.chunk.span.end
        for time, offset in zip(
            timed_chunk.event_ts_us.tolist(), timed_chunk.chunk.offsets.tolist(), strict=True
        ):
            assert time < 0 or time == listed[offset]
        assert all(listed[r.offset] is None for r in timed_chunk.chunk.rejected)
    assert at == max(begin, len(listed))
    return offsets_without_time(found)


def offsets_without_time(found: Sequence[TimedChunk]) -> set[int]:
    return {
        o
        for timed_chunk in found
        for o in timed_chunk.chunk.offsets[timed_chunk.event_ts_us < 0].tolist()
    }


def log_of(seed: int, records: int, skew_s: int = 0) -> I64:
    """The times of an ordinary log: a day, in order but for the skew of the clocks of several hosts."""
    rng = np.random.default_rng(seed)
    times = np.sort(rng.integers(0, 86_400, records)) + rng.integers(0, skew_s + 1, records)
    return (19_000 * 86_400 + times) * SECOND


@given(seed=seeds, records=st.integers(2, 300), places=st.sets(st.integers(0, 299), max_size=2))
def test_outlier_times_are_detected_at_any_position(
    seed: int, records: int, places: set[int]
) -> None:
    """The first, the last, any between, and two of them where there are enough others."""
    places = {place % records for place in places}
    if records < 10:
        places = set(sorted(places)[:1])
    times = log_of(seed, records, skew_s=300)
    times[list(places)] += ABSURD
    assert outlier_offsets(times) == places


@given(seed=seeds, begin=st.integers(0, 2_500), length=st.integers(1, 500), skew=st.integers(0, 60))
@settings(max_examples=50)
def test_bursts_of_outlier_times_are_detected(
    seed: int, begin: int, length: int, skew: int
) -> None:
    times = log_of(seed, begin + length + 1_024, skew)
    times[begin : begin + length] += ABSURD
    assert outlier_offsets(times) == set(range(begin, begin + length))


@given(seed=seeds, share=st.floats(0, 0.1))
@settings(max_examples=30)
def test_one_outlier_time_in_ten_is_detected(seed: int, share: float) -> None:
    times = log_of(seed, 3_000, skew_s=300)
    absurd = np.random.default_rng((seed, 1)).random(3_000) < share
    # At the end a few of them would be a majority.
    absurd[-20:] = False
    times[absurd] += ABSURD
    assert outlier_offsets(times) == set(np.flatnonzero(absurd).tolist())


@given(
    seed=seeds,
    before=st.integers(0, 2_000),
    after=st.integers(5, 2_000),
    days=st.integers(31, 9_000),
)
@settings(max_examples=50)
def test_stream_continues_with_the_first_record_after_a_real_gap(
    seed: int, before: int, after: int, days: int
) -> None:
    times = log_of(seed, before + after, skew_s=300)
    times[before:] += days * DAY
    assert outlier_offsets(times) == set()


@given(seed=seeds, records=st.integers(64, 3_000), years=st.integers(1, 20))
@settings(max_examples=50)
def test_unordered_partition_loses_nothing(seed: int, records: int, years: int) -> None:
    times = np.random.default_rng(seed).integers(0, years * 365, records) * DAY
    assert outlier_offsets(times) == set()


def test_every_time_is_accepted_without_a_limit() -> None:
    times = [*log_of(1, 50).tolist(), ABSURD, 0]
    found = read(timed_source({"p": times}), max_jump_us=None)
    assert [time for timed_chunk in found for time in timed_chunk.event_ts_us.tolist()] == times


mixed = st.lists(
    st.none() | st.integers(0, 20).map(lambda day: day * DAY) | st.just(ABSURD), max_size=60
)


@given(
    times=mixed,
    ahead=st.integers(0, 1_200),
    chunks=st.lists(st.integers(1, 700), min_size=1, max_size=4),
    begin=st.integers(0, 1_300),
    bad=st.frozensets(st.integers(0, 70), max_size=60),
)
@settings(max_examples=200)
def test_outlier_detection_is_independent_of_chunks_and_start_offset(
    times: list[int | None], ahead: int, chunks: list[int], begin: int, bad: frozenset[int]
) -> None:
    """So a stream that is resumed or read again is judged the same."""
    listed: list[int | None] = [*([5 * DAY] * ahead), *times]
    begin = min(begin, len(listed))
    bad = frozenset(ahead + offset for offset in bad)

    def verdicts(chunk_sizes: list[int], at: int) -> dict[int, str]:
        found = read(timed_source({"p": listed}, chunk_sizes, bad), at)
        unreadable = {
            r.offset: r.reason for timed_chunk in found for r in timed_chunk.chunk.rejected
        }
        return unreadable | dict.fromkeys(offsets_without_time(found), "absurd")

    expected = {offset: why for offset, why in verdicts([8_192], 0).items() if offset >= begin}
    assert verdicts(chunks, begin) == expected


stretches = st.lists(
    st.tuples(st.integers(0, 4).map(lambda level: level * 20 * DAY), st.integers(1, 1_500)),
    min_size=1,
    max_size=4,
)


@given(
    stretches=stretches,
    chunks=st.lists(st.integers(200, 1_400), min_size=1, max_size=3),
    begin=st.integers(0, 4_000),
)
@settings(max_examples=40)
def test_long_outlier_runs_are_detected_independently_of_chunks_and_offset(
    stretches: list[tuple[int, int]], chunks: list[int], begin: int
) -> None:
    times = [level + second for level, count in stretches for second in range(count)]
    begin = min(begin, len(times))
    expected = {offset for offset in outlier_offsets(times, [10_000]) if offset >= begin}
    found = read(timed_source({"p": times}, chunks), begin)
    assert offsets_without_time(found) == expected


@given(seed=seeds, later=st.integers(1_100, 3_000), earlier=st.integers(1, 3_000))
@settings(max_examples=30)
def test_two_logs_in_the_wrong_order_keep_their_timestamps(
    seed: int, later: int, earlier: int
) -> None:
    times = [*(log_of(seed, later) + 90 * DAY), *log_of(seed, earlier)]
    assert outlier_offsets(times) == set()


def test_outlier_detection_reads_ahead_only_for_the_first_chunk() -> None:
    source = timed_source({"p": log_of(1, 5_000).tolist()}, [700])
    stream = iter_timed_chunks(lambda offset: source.read("p", offset), 0, TIMED, JUMP)
    read_upto = []
    for _ in range(4):
        next(stream)
        read_upto.append(source.reached["p"])
    # The first chunk is judged by the second, and every other by those before it.
    assert read_upto == [1_400, 1_400, 2_100, 2_800]


def test_sort_keys_never_decrease_and_invalid_times_take_the_previous_key() -> None:
    times = [None, 5, None, 3, 9, None]
    for chunk in (1, 2, 6):
        found = read(timed_source({"p": times}, [chunk]))
        keys = [key for timed_chunk in found for key in timed_chunk.keys.tolist()]
        assert keys == [BEFORE_ALL, 5, 5, 5, 9, 9]


def test_a_stream_without_times_keeps_its_order() -> None:
    source = timed_source({"p": [9, 8, 7, 6]}, [3])
    found = list(iter_timed_chunks(lambda offset: source.read("p", offset), 1, UNTIMED, JUMP))
    assert [timed_chunk.keys.tolist() for timed_chunk in found] == [[0, 0, 0]]


def test_records_read_before_an_error_are_delivered_first() -> None:
    source = timed_source({"p": list(range(10))}, [4])
    source.breaks["p"] = 9
    found: list[TimedChunk] = []
    with pytest.raises(SourceError, match="p at record 9: torn"):
        found.extend(iter_timed_chunks(lambda offset: source.read("p", offset), 0, TIMED, JUMP))
    assert [
        offset for timed_chunk in found for offset in timed_chunk.chunk.offsets.tolist()
    ] == list(range(9))


def test_truncated_partition_is_a_source_error() -> None:
    source = timed_source({"p": list(range(2_000))}, [100])

    def opened(offset: int):  # type: ignore[no-untyped-def]
        if offset > 1_990:
            raise SourceError("p", offset, "it ends at 1990")
        source.sizes["p"] = 1_990
        return source.read("p", offset)

    with pytest.raises(SourceError, match="ends at 1990"):
        list(iter_timed_chunks(opened, 1_995, TIMED, JUMP))


def test_records_of_a_long_deferred_label_do_not_discredit_fresh_ones():
    day_us, offsets = 86_400_000_000, np.arange(600)
    is_deferred = offsets % 10 > 0
    times = (20_000 - 45 * is_deferred) * day_us + offsets
    context = SimpleNamespace(now_us=lambda: 20_001 * day_us)
    around = np.stack([offsets, times, 7 * is_deferred])
    flagged = _flag_implausible_times(around, 5, 500, 30 * day_us, context)
    assert flagged.tolist() == times[5:505].tolist()
