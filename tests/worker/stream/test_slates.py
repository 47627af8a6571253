"""Slates of a stream whose records are not adjacent."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import combinations

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.e2e.jobs import job_text
from tests.worker.counted import Page, Stream, assert_same_rows, counter_rows, learn, new_shards
from tests.worker.streams import UNTIMED, ListSource, assert_batch_consistent
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.features import slates
from trilith.worker.stream import slates as stream_slates
from trilith.worker.stream.reader import StreamReader

REACH = 8


def batches_of(keys, chunks, batch_size, bad=frozenset(), begin=0):
    keys = np.array(keys, np.uint64)
    reader = StreamReader(
        ListSource({"p": len(keys)}, chunks, bad),
        UNTIMED,
        columns=("value",),
        batch_size=batch_size,
        slate_keys=lambda columns: keys[columns.column("value").to_numpy()],
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slates, "SLATE_REACH", REACH)
        patch.setattr(stream_slates, "SLATE_REACH", REACH)
        return list(reader.read(["p"], [{"p": begin}], place=begin))


def outline(batches):
    return [(batch.begin, batch.end, batch.slates.tolist()) for batch in batches]


def positions_inside_slates(keys, bad):
    """Return the positions at which a cut would separate two records of a slate."""
    valid = [place for place in range(len(keys)) if place not in bad]
    mates = (
        (first, second)
        for first, second in combinations(valid, 2)
        if keys[first] == keys[second] and second - first < REACH
    )
    return {position for first, second in mates for position in range(first + 1, second + 1)}


def is_in_long_overlap(position, inside):
    """Return whether a position lies among more than REACH records without a cut between slates."""
    starts = range(position - REACH + 1, position + 1)
    return any(inside.issuperset(range(start, start + REACH)) for start in starts)


# The first eight records have a boundary after seven, so a batch with a split slate can be short.
@example(offsets=[0, 1, 0, 0, 1, 0, 0, 1, 0], chunks=[1], batch_size=1, bad=frozenset())
# A slate starts just before the forced cut, and the stream resumes at that slate.
@example(offsets=[0, 0, 1, 0, 1, 0, 0, 1, 0, 1, 0, 1], chunks=[1], batch_size=1, bad=frozenset())
@given(
    offsets=st.lists(st.integers(0, 2), min_size=1, max_size=60),
    chunks=st.lists(st.integers(1, 30), min_size=1, max_size=3),
    batch_size=st.integers(1, 20),
    bad=st.frozensets(st.integers(0, 59), max_size=12),
)
def test_batches_hold_whole_slates_however_the_stream_is_read(offsets, chunks, batch_size, bad):
    keys = [(place // 3 + offset) % 7 for place, offset in enumerate(offsets)]
    found = batches_of(keys, chunks, batch_size, bad)
    assert [batch.begin for batch in found] == [0, *(batch.end for batch in found[:-1])]
    assert found[-1].end == len(keys)
    assert outline(found) == outline(batches_of(keys, [100], batch_size, bad))
    middle = len(found) // 2
    resumed = batches_of(keys, chunks, batch_size, bad, found[middle].begin)
    assert outline(resumed) == outline(found[middle:])

    inside = positions_inside_slates(keys, bad)
    for batch in found:
        assert_batch_consistent(batch)
        assert batch.end - batch.begin <= max(batch_size, REACH)
        assert batch.end not in inside or is_in_long_overlap(batch.end, inside)
        for place, start in zip(batch.places.tolist(), batch.slates.tolist(), strict=True):
            assert keys[start] == keys[place]


def test_endlessly_overlapping_slates_are_reported_once(caplog):
    found = batches_of([0, 1] * 20, [7], 4)
    assert [batch.end for batch in found] == [8, 16, 24, 32, 40]
    assert caplog.text.count("slates overlap") == 1


def test_missing_slate_id_falls_back_to_the_next_column_or_a_singleton_slate():
    columns = pa.record_batch(
        {"a": ["7", None, "7", None, None, None], "b": [1, 7, 2, 7, None, None]}
    )
    keys = slates.slate_keys(columns, ["a", "b", "absent"], USUAL_MISSING)
    assert slates.slate_starts(keys, np.arange(6)).tolist() == [0, 1, 0, 1, 4, 5]


@pytest.mark.system
def test_interleaved_slates_use_their_first_records_statistics_and_count_once():
    pages = [Page(0, 1, (1, 2), ((1,), (0,))), Page(0, 1, (1, 2), ((0,), (1,)))]
    pages.append(replace(pages[0], seconds=4))
    stream = Stream({"p": pages}, "impression", statistics={"of": ["user", "item"]})
    plan = stream.plan(64)
    in_order = new_shards(plan, 1)
    expected = learn(plan, in_order)
    records = stream.source.records["p"]
    # The second slate now begins before the first has ended, and after its click.
    records[1], records[2] = records[2], records[1]
    mixed, inputs = new_shards(plan, 1), []
    learn(plan, mixed, on_batch=lambda _, batch, __: inputs.append(batch.dense))
    found = np.concatenate(inputs)
    np.testing.assert_array_equal(found[[0, 2, 4, 5]], expected[[0, 1, 4, 5]])
    at = next(n for n, name in enumerate(plan.examples.features.statistics.names) if "user" in name)
    views = found[:, at]
    assert views[0] < views[1] == views[3] < expected[2, at]
    assert_same_rows(mixed, counter_rows(in_order))


def notes_of(folder, files, **changes):
    for name, records in files.items():
        (folder / f"{name}.jsonl").write_text(
            "".join(json.dumps(record) + "\n" for record in records)
        )
    text = job_text(
        source={"format": "jsonl", "path": str(folder / "*.jsonl")},
        event_time={"column": "ts", "unit": "s"},
        label={"column": "click"},
        features=[{"name": name, "kind": "categorical"} for name in ("user", "item")],
        **changes,
    )
    plan = resolve_plan(parse_job(text))
    return " ".join(plan.data_notes(plan.source))


def records_of(slate_ids, size):
    return [
        {"ts": 1_700_000_000 + n, "slate": slate_id, "user": n, "item": item, "click": item % 2}
        for n, slate_id in enumerate(slate_ids)
        for item in range(size)
    ]


@pytest.mark.parametrize(("second", "is_shared"), [(range(5, 15), True), (range(10, 20), False)])
def test_slate_ids_that_two_files_share_are_reported(tmp_path, second, is_shared):
    files = {"a": records_of([*range(10), None], 1), "b": records_of([*second, None], 1)}
    notes = notes_of(tmp_path, files, train={"metrics": {"impression": "slate"}})
    assert ("share values of slate" in notes) == is_shared
