"""Batches with a density limit grow only where records are close in event time."""

from functools import partial

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.worker.pacing import OpenWindows
from tests.worker.streams import TIMED, UNTIMED, assert_batch_consistent, timed_source
from trilith.ingest.errors import SourceError
from trilith.worker.stream.batching import BatchSizeGrowth, DensityLimit, iter_slate_batches
from trilith.worker.stream.pacing import Pacing
from trilith.worker.stream.reader import StreamReader

START_US, DENSITY = 1_700_000_000_000_000, DensityLimit(4, 100)


def source_of(times, chunks=None, bad=frozenset()):
    return timed_source({"p": [START_US + int(time) for time in times]}, chunks, bad)


def iter_sizes(source, begin=0, clock=TIMED, size_at=lambda _: 16, stop=None, **options):
    reader = StreamReader(
        source, clock, columns=("value",), batch_size=4, size_at=size_at, density=DENSITY, **options
    )
    for batch in reader.read(["p"], [{"p": begin}], place=begin, stop=stop):
        assert_batch_consistent(batch)
        is_single = batch.is_grown or "at_once" not in options
        parts = [batch] if is_single else [part for _, part in batch.split_every(4)]
        yield from (part.end - part.begin for part in parts)


@pytest.mark.parametrize("pacing", [Pacing, OpenWindows], ids=["alone", "aligned"])
@pytest.mark.parametrize("options", [{}, {"at_once": 8}], ids=str)
@pytest.mark.parametrize(("gap", "size"), [(0, 16), (8, 16), (9, 8), (25, 8), (26, 4), (-200, 4)])
def test_the_size_follows_the_density(gap, size, options, pacing):
    sizes = [*iter_sizes(source_of(gap * np.arange(64)), pacing=pacing(), **options)]
    assert sizes == [size] * (64 // size)


def test_a_stop_may_fall_inside_the_first_of_several_combined_batches():
    source = source_of(range(0, 20_000, 1_000))
    assert [*iter_sizes(source, stop=3, at_once=8)] == [3]


def test_late_records_do_not_make_a_stream_sparse():
    assert [*iter_sizes(source_of(np.arange(32) - np.arange(32) % 2 * 10_000))] == [16, 16]


def test_a_log_without_times_is_not_dense():
    assert [*iter_sizes(source_of(range(16)), clock=UNTIMED)] == [4] * 4


def test_a_grown_batch_splits_no_slate():
    def slate_keys(columns):
        return columns["value"].to_numpy().astype(np.uint64) // 3

    times = [*range(30), *range(1_000, 10_000, 1_000)]
    assert [*iter_sizes(source_of(times), slate_keys=slate_keys)] == [15, 15, 3, 3, 3]


def test_the_records_before_a_read_error_keep_their_small_batches():
    source, sizes = source_of(range(0, 20_000, 1_000)), []
    source.breaks["p"] = 12
    with pytest.raises(SourceError):
        sizes.extend(iter_sizes(source))
    assert sizes == [4, 4, 4]


def test_an_idle_stream_does_not_wait_for_a_batch_to_grow():
    [piece] = StreamReader(source_of(range(6)), TIMED, columns=(), batch_size=9).read(["p"], ())
    pieces = iter([piece, None, "unread"])
    assert next(iter_slate_batches(pieces, lambda _: 16, None, density=DENSITY)).end == 6
    assert [*pieces] == ["unread"]


@pytest.mark.parametrize("options", [{"stop": 10}, {"size_at": lambda _: 10}], ids=["stop", "size"])
@pytest.mark.parametrize("chunk", [1, 99])
def test_records_beyond_a_batchs_limit_do_not_affect_it(options, chunk):
    source = source_of([*range(12), *range(1_000, 1_009)], [chunk])
    assert next(iter_sizes(source, **options)) == 10


@given(
    st.lists(st.tuples(st.sampled_from([0, 5, 20, 60, -30]), st.integers(1, 25)), max_size=8),
    st.lists(st.integers(1, 70), min_size=1, max_size=4),
    st.frozensets(st.integers(0, 99), max_size=20),
    st.integers(1, 9),
    st.integers(0, 9),
)
def test_batches_depend_on_neither_chunks_nor_restarts(runs, chunks, bad, at_once, trained):
    times = np.cumsum([gap for gap, count in runs for _ in range(count)])
    size_at = partial(BatchSizeGrowth(4, 2).size_at, 4)
    sizes = [*iter_sizes(source_of(times, [1], bad), size_at=size_at)]
    assert sum(sizes) == len(times)
    assert all(size <= size_at(sum(sizes[:at])) for at, size in enumerate(sizes))
    source, begin = source_of(times, chunks, bad), sum(sizes[:trained])
    assert [*iter_sizes(source, begin, size_at=size_at, at_once=at_once)] == sizes[trained:]
