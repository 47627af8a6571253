"""A few wrong event times affect only their own records, and real gaps, late records and disorder are left alone."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pytest

from tests.worker.streams import TIMED, timed_source
from trilith.base.clock import ManualClock
from trilith.ingest.stream.event_times import TimeContext, iter_timed_chunks
from trilith.ingest.stream.events import NO_TIME, EventChunk, idle_marker_chunk, replace_bad_times
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.ps.stream import Span
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.base.arrays import I64

SECOND = 1_000_000
HOUR, DAY = 3_600 * SECOND, 86_400 * SECOND
YEAR = 365 * DAY
START = 1_772_445_600 * SECOND
NOW = START + YEAR


def log(records: int, step_s: int = 5, slate: int = 1) -> I64:
    steps = np.random.default_rng(records).exponential(step_s * SECOND, records // slate)
    return START + np.repeat(np.cumsum(steps).astype(np.int64), slate)


def checked_times(
    times: I64,
    chunk: int = 8_192,
    *,
    begin: int = 0,
    live: bool = False,
    now_us: int = NOW,
    counter: Sequence[str] | None = None,
) -> I64:
    """Return the times as iter_timed_chunks() yields them. A live partition is quiet after each chunk."""

    def read(offset: int) -> Iterator[EventChunk]:
        for at in range(offset, len(times), chunk):
            end = min(at + chunk, len(times))
            columns = {"ts": times[at:end], **({"tally": counter[at:end]} if counter else {})}
            yield EventChunk(Span("p", at, end), np.arange(at, end), pa.record_batch(columns))
            if live:
                yield idle_marker_chunk("p", end)

    context = TimeContext(lambda: now_us, lambda: times[:16])
    return np.concatenate(
        [chunk.event_ts_us for chunk in iter_timed_chunks(read, begin, TIMED, 30 * DAY, context)]
    )


def invalid_time_rows(times: I64) -> list[int]:
    return [int(row) for row in np.flatnonzero(times < 0)]


@pytest.mark.parametrize("error", [2 * HOUR, 20 * DAY, 50 * YEAR])
@pytest.mark.parametrize("step_s", [1, 120])
@pytest.mark.parametrize(
    "rows", [[0], [599], [597], [0, 1, 2, 300, 302, 598, 599], list(range(200, 220))]
)
def test_future_times_are_replaced_by_a_neighboring_time(
    error: int, step_s: int, rows: list[int]
) -> None:
    true = log(600, step_s)
    times = true.copy()
    times[rows] += error
    found = checked_times(times)
    assert invalid_time_rows(found) == rows
    right = np.delete(np.arange(600), rows)
    assert (
        replace_bad_times(found)[rows]
        == true[right[np.maximum(np.searchsorted(right, rows) - 1, 0)]]
    ).all()


def test_clock_errors_of_any_size_and_sign_are_detected_from_any_position() -> None:
    times = log(3_000)
    ahead = {5: 2 * HOUR, 1_200: 50 * YEAR, 1_201: 2 * HOUR, 1_500: 20 * DAY, 2_999: 2 * HOUR}
    times[list(ahead)] += list(ahead.values())
    times[[0, 1_499, *range(2_000, 2_020), *range(2_100, 2_120), 2_990]] -= 50 * YEAR
    whole = checked_times(times)
    assert invalid_time_rows(whole) == list(ahead)
    for chunk, begin in ((7, 1_201), (700, 0), (1_100, 1_500), (64, 2_999)):
        assert (checked_times(times, chunk, begin=begin) == whole[begin:]).all()


def test_last_slate_counts_as_a_single_timestamp() -> None:
    times = log(1_000, slate=20)
    times[-20:] += 2 * HOUR
    assert invalid_time_rows(checked_times(times)) == list(range(980, 1_000))


@pytest.mark.parametrize("error", [2 * HOUR, 20 * DAY, 50 * YEAR])
def test_a_live_record_that_arrives_alone_is_kept(error: int) -> None:
    times = log(80)
    times[60] += error
    found = checked_times(times, 1, live=True)
    assert invalid_time_rows(found) == [60]
    assert replace_bad_times(found)[60] == times[59]


def test_wall_clock_validates_trailing_timestamps_of_a_live_stream() -> None:
    times = log(100)
    times[90:] += 8 * HOUR
    assert invalid_time_rows(checked_times(times, 1, live=True, now_us=int(times[90]))) == []
    assert invalid_time_rows(checked_times(times, 1, live=True, now_us=int(times[89]))) == list(
        range(90, 100)
    )
    first = np.append(NOW + 2 * HOUR, NOW + np.arange(5))
    assert checked_times(first, 1, live=True).tolist() == [NO_TIME, *first[1:]]


def test_file_with_only_a_future_record_is_not_trusted() -> None:
    source = timed_source({"2026": log(50).tolist(), "2076": [START + 50 * YEAR]}, [64])
    reader = StreamReader(
        source, TIMED, columns=(), batch_size=64, max_jump_us=30 * DAY, clock=ManualClock(NOW)
    )
    times = np.concatenate([batch.event_ts_us for batch in reader.read(source.partitions(), ())])
    assert sorted(times.tolist()) == [NO_TIME, *log(50).tolist()]


def ordinary_logs() -> dict[str, I64]:
    rng, rows = np.random.default_rng(1), np.arange(2_000)
    late = log(2_000) - (rng.random(2_000) < 0.05) * 3 * HOUR
    return {
        "gap": log(2_000) + (rows >= 1_000) * 20 * DAY,
        "gap before the last five": log(2_000) + (rows >= 1_995) * 2 * HOUR,
        "gap and late records": late + (rows >= 1_000) * DAY - (rows == 1_002) * DAY,
        "nights": log(2_000) + (rows + 2) // 200 * 9 * HOUR,
        "dates": START + (rows + 2) // 500 * DAY,
        "sparse": log(2_000, 6 * 3_600),
        "newest first": log(2_000, 60)[::-1],
        "shuffled": rng.permutation(log(2_000, 2)),
        "sorted by user": START + np.sort(rng.integers(0, DAY, (100, 20))).reshape(-1),
        "an update before its original": START + (rows[:80] < 40) * DAY,
        "short": START + np.array([0, 1, 2, DAY]),
    }


@pytest.mark.parametrize("name", ordinary_logs())
def test_ordinary_logs_keep_all_their_times(name: str) -> None:
    assert invalid_time_rows(checked_times(ordinary_logs()[name])) == []


def test_count_only_timestamps_are_checked_separately_from_example_timestamps() -> None:
    is_counter = np.arange(2_000) % 10 == 0
    times = log(2_000) - ~is_counter * DAY
    times[1_000] += 2 * HOUR
    counter = np.where(is_counter, "shown", "not").tolist()
    assert invalid_time_rows(checked_times(times, counter=counter)) == [1_000]
    # The joiner also passes on catalog updates and a feed's outside events at once.
    counter[500] = counter[1_500] = None
    assert invalid_time_rows(checked_times(times, counter=counter)) == [1_000]


def reasons(values: list[int], unit: str) -> list[str]:
    source = timed_source({"p": values}, [64])
    reader = StreamReader(
        source, EventTimeSpec("ts", unit), columns=(), batch_size=64, max_jump_us=30 * DAY
    )
    return [record.reason for batch in reader.read(["p"], ()) for record in batch.rejected]


@pytest.mark.parametrize(
    ("written", "declared", "per_second"), [("s", "ms", 1), ("ms", "us", 1_000), ("s", "ns", 1)]
)
def test_times_in_a_larger_unit_are_rejected_with_that_unit(
    written: str, declared: str, per_second: int
) -> None:
    values = [(1_772_445_600 + n) * per_second for n in range(3)]
    reason = (
        f"event time 'ts' is in {written}, but event_time.unit is {declared}, which puts it in 1970"
    )
    assert reasons(values, declared) == [reason] * 3


def test_single_time_in_another_unit_is_rejected_unless_times_start_at_zero() -> None:
    assert len(reasons([1_772_445_600_000, 1_772_445_601, 1_772_445_602_000], "ms")) == 1
    assert reasons([n * 100_000_000 for n in range(30)], "ms") == []
