"""Reused request IDs, wrong clocks and odd records end in the right outcome, also across restarts."""

from __future__ import annotations

import threading
from contextlib import closing
from dataclasses import replace

import msgpack
import numpy as np
import pyarrow as pa
import pytest

from tests.ingest.joiner.streams import ListSink
from tests.ingest.joiner.test_dictionary_model import Durable
from tests.ingest.joiner.test_parking import shrink
from tests.ingest.joiner.test_reports import candidates, output_rows, record, report, step
from trilith.base.clock import ManualClock
from trilith.ingest.joiner import instants
from trilith.ingest.joiner.balance import UNACCOUNTED, WAITING, join_balances
from trilith.ingest.joiner.entries import JoinEntries
from trilith.ingest.joiner.fields import MOST_UNREAD_FIELDS, FieldLimit
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan
from trilith.ingest.joiner.records import AFTER_ALL, JoinCounts
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.joiner.store import JoinState, JoinStore, PendingChanges
from trilith.ingest.log.streams import LogStreams
from trilith.ingest.sources.log_source import LogSource
from trilith.ingest.stream.events import EventChunk, RejectedRecord, chunks_for_lost_range
from trilith.ingest.stream.source import Source
from trilith.ps.stream import Span

CLICK = LabelSpec("click", "click", 100)
SPEC = JoinSpec((CLICK,), remember_us=1_000, longest_retry_us=5)


def click(request, at_us):
    return record(request, at_us, action="click")


def outcomes(counts, kind):
    [balance] = [balance for balance in join_balances(counts) if balance.kind == kind]
    assert UNACCOUNTED not in balance.outcomes
    return {name: count for name, count in balance.outcomes.items() if count}


def join_to_end(durable, steps, spec=SPEC, *, restarts):
    rows = []
    while steps or durable.joiner.watermark_us < AFTER_ALL:
        joined = durable.step(*(steps.pop(0) if steps else ([], AFTER_ALL)))
        rows += output_rows(joined, "event_ts_us", "click")
        if restarts:
            durable.restart(spec)
    return sorted(rows)


@pytest.mark.parametrize("seed", range(12))
def test_a_click_labels_the_latest_page_with_its_id_in_any_order(tmp_path, monkeypatch, seed):
    rng = np.random.default_rng(seed)
    shrink(monkeypatch, 16)
    pages_us = np.cumsum(rng.choice([20, 60, 150], 12)).tolist()
    labels = rng.integers(2, size=12).tolist()
    sent = [record("session", at_us) for at_us in pages_us]
    sent += [record("session", at_us) for at_us in pages_us[::3]]
    sent += [
        click("session", at_us + 10) for at_us, label in zip(pages_us, labels, strict=True) if label
    ]

    # Each record is up to 90 us late, and the watermark allows for that.
    steps = [([], 30 * number - 90) for number in range(70)]
    for row in sent:
        steps[(row["event_ts_us"] + rng.integers(90)) // 30][0].append(row)
    with closing(Durable(tmp_path, SPEC)) as durable:
        rows = join_to_end(durable, steps, restarts=seed % 2)

    assert rows == list(zip(pages_us, labels, strict=True))
    assert outcomes(durable.joiner.counts, "impressions") == {"joined": 12, "duplicate": 4}
    assert outcomes(durable.joiner.counts, "actions") == {"matched": sum(labels)}


@pytest.mark.parametrize("watermark_us", [0, 500])
def test_a_repeat_within_the_retry_time_is_a_retry_also_after_the_window(watermark_us):
    joiner = Joiner(SPEC)
    step(joiner, [record("a", 10)], watermark_us)
    step(joiner, [record("a", 10), record("a", 15), record("a", 16)], AFTER_ALL)
    expected = {"joined": 2, "duplicate": 1, "request ID repeated": 1}
    assert outcomes(joiner.counts, "impressions") == expected


@pytest.mark.parametrize("restarts", [False, True])
def test_a_late_click_does_not_label_the_next_page(tmp_path, restarts):
    steps = [([record("a", 10)], 200), ([click("a", 190)], 200), ([record("a", 300)], 300)]
    with closing(Durable(tmp_path, SPEC)) as durable:
        assert join_to_end(durable, steps, restarts=restarts) == [(10, 0), (300, 0)]
    assert outcomes(durable.joiner.counts, "actions") == {"late": 1}


@pytest.mark.parametrize("click_comes_first", [False, True])
def test_a_click_with_a_clock_far_behind_counts_after_a_restart(tmp_path, click_comes_first):
    rows = [record("a", 100_000), click("a", 7)][:: -1 if click_comes_first else 1]
    steps = [([], 100_000), *(([row], 100_000) for row in rows), ([], 100_050)]
    with closing(Durable(tmp_path, SPEC)) as durable:
        assert join_to_end(durable, steps, restarts=True) == [(100_000, 1)]
    assert outcomes(durable.joiner.counts, "actions") == {"matched": 1}


def test_clicks_with_a_clock_far_behind_count_if_a_step_ends_at_their_due_time(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("trilith.ingest.joiner.joiner.MOST_EXAMPLES", 1)
    clicks = [click(request, 7 + n) for n, request in enumerate("abc")]
    shown = [record(request, 100_000) for request in "abc"]
    steps = [(clicks, 0), *[([], 100_000)] * 8, (shown, 100_000)]
    with closing(Durable(tmp_path, SPEC)) as durable:
        assert join_to_end(durable, steps, restarts=False) == [(100_000, 1)] * 3


def test_a_waiting_action_is_counted_if_its_label_is_removed(tmp_path):
    with closing(Durable(tmp_path, SPEC)) as durable:
        durable.step([click("a", 5)], 0)
        durable.restart(SPEC)
        assert outcomes(durable.joiner.counts, "actions") == {WAITING: 1}
        for _ in range(2):
            durable.restart(replace(SPEC, labels=(LabelSpec("buy", "buy", 100),)))
            durable.step([], 0)
            assert outcomes(durable.joiner.counts, "actions") == {"unusable": 1}


@pytest.mark.parametrize("restarts", [False, True])
def test_candidates_balance_and_their_id_can_be_used_after_their_window(tmp_path, restarts):
    first = [*candidates("a", 5), *candidates("a", 5), report("a", [0, 1], 6)]
    steps = [(first, 200), ([report("a", [1], 301)], 290), (candidates("a", 300), 300)]
    with closing(Durable(tmp_path, SPEC)) as durable:
        assert join_to_end(durable, steps, restarts=restarts) == [(5, 0), (5, 0), (300, 0)]
    expected = {"shown": 3, "not shown": 7, "duplicate": 5}
    assert outcomes(durable.joiner.counts, "candidates") == expected


def test_counts_of_an_earlier_release_balance():
    counts = {"impressions": 9, "examples": 9, "actions": 5, "actions_late": 2, "candidates": 4}
    saved = msgpack.packb({"version": 4, "counts": counts, "eras": []})
    upgraded = JoinState.decode(saved).counts
    assert outcomes(upgraded, "actions") == {"late": 2, "before the upgrade": 3}
    assert outcomes(upgraded, "candidates") == {"before the upgrade": 4}
    assert outcomes(upgraded, "examples") == {"written": 9}


def test_a_record_without_an_outcome_is_shown():
    [impressions, *_] = join_balances(JoinCounts(impressions=5, examples=3, impressions_waiting=1))
    assert str(impressions) == "5 impressions = 3 joined + 1 waiting + 1 unaccounted"


def test_a_long_chain_in_reverse_order_needs_few_lookups(monkeypatch):
    lookups = []
    look_up = JoinEntries.look_up

    def counted_look_up(table, keys):
        lookups.append(len(keys))
        return look_up(table, keys)

    monkeypatch.setattr(JoinEntries, "look_up", counted_look_up)
    joiner = Joiner(SPEC)
    pages_us = range(20, 4_020, 20)
    step(joiner, [record("session", at_us) for at_us in reversed(pages_us)])
    assert len(lookups) < 10

    joined = step(joiner, [click("session", 1_010)], AFTER_ALL)
    expected = [(at_us, int(at_us == 1_000)) for at_us in pages_us]
    assert output_rows(joined, "event_ts_us", "click") == expected


@pytest.mark.parametrize("instant_count", [40, 2_000])
def test_instants_with_one_impression_in_each_batch_are_spread(instant_count):
    crowded = instants.CrowdedInstants()
    times_us = 1_000 * np.arange(instant_count)
    row_bytes = instants.SHARE_BYTES // 100
    spread_us = [crowded.spread(times_us, row_bytes * instant_count) for _ in range(1_000)]
    assert np.unique(spread_us, return_counts=True)[1].max() <= 200


def test_instants_below_a_share_keep_their_times():
    crowded = instants.CrowdedInstants()
    for batch in range(100):
        times_us = np.repeat(10 * batch + np.arange(10), 5)
        assert (crowded.spread(times_us, instants.SHARE_BYTES) == times_us).all()


def test_impressions_of_one_instant_are_written_in_bounded_steps(monkeypatch):
    monkeypatch.setattr(instants, "SHARE_BYTES", 50_000)
    monkeypatch.setattr("trilith.ingest.joiner.joiner._MOST_EXAMPLE_BYTES", 50_000)
    joiner = Joiner(replace(SPEC, longest_retry_us=100))
    for begin in range(0, 600, 30):
        step(joiner, [record(f"r{n}", text="x" * 1_000) for n in range(begin, begin + 30)])

    steps = []
    while joiner.waiting:
        steps.append(output_rows(step(joiner, [], AFTER_ALL), "event_ts_us"))
    assert max(map(len, steps)) <= 110
    assert [row for rows in steps for row in rows] == [(5,)] * 600


def test_wide_impressions_between_narrow_ones_are_written_in_bounded_steps(monkeypatch):
    monkeypatch.setattr("trilith.ingest.joiner.joiner._MOST_EXAMPLE_BYTES", 50_000)
    joiner = Joiner(SPEC)
    for begin in range(10, 610, 30):
        times_us = range(begin, begin + 30)
        step(joiner, [record(f"r{at_us}", at_us, text="x" * 1_000) for at_us in times_us])
    step(joiner, [record("narrow", 700)])

    steps = []
    while joiner.waiting:
        steps.append(output_rows(step(joiner, [], AFTER_ALL), "event_ts_us"))
    assert max(map(len, steps)) <= 60
    assert sum(map(len, steps)) == 601


def test_only_unread_fields_are_limited_and_unused_ones_free_their_places():
    def fields(prefix, count):
        return pa.record_batch({f"{prefix}{number}": [1] for number in range(count)})

    limit = FieldLimit(frozenset({"new0"}))
    assert limit.apply(fields("old", MOST_UNREAD_FIELDS), 0, until_us=10)[1] == 0
    kept, dropped = limit.apply(fields("new", 3), 10, until_us=20)
    assert (kept.schema.names, dropped) == (["new0"], 2)
    assert limit.apply(fields("new", 3), 11, until_us=20)[1] == 0


class Chunks(Source):
    def __init__(self, *chunks):
        self._chunks = chunks

    def partitions(self):
        return ["0"]

    def read(self, partition, begin):
        del partition, begin
        yield from self._chunks


def run_to_end(folder, impressions, actions, sink):
    plan = JoinPlan(SPEC, impressions, actions, sink, folder / "state")
    with JoinerProcess(plan, ManualClock(1 << 50)) as process:
        return process.run(threading.Event())


@pytest.mark.system
def test_undecodable_and_lost_records_are_counted(tmp_path):
    rows = pa.record_batch({"request_id": ["a"], "event_ts_us": [5], "action": ["click"]})
    rejected = [RejectedRecord("0", 1, "not JSON", "{")]
    source = Chunks(
        EventChunk(Span("0", 0, 2), np.arange(1), rows, rejected), *chunks_for_lost_range("0", 2, 5)
    )
    counts = run_to_end(tmp_path, source, source, ListSink())
    assert outcomes(counts, "impressions") == {"joined": 1, "unusable": 1, "lost": 3}
    assert outcomes(counts, "actions") == {"matched": 1, "unusable": 1, "lost": 3}


@pytest.mark.system
@pytest.mark.parametrize(
    "odd",
    [
        pa.UnionArray.from_sparse(pa.array([0, 0], pa.int8()), [pa.array([1, 2])]),
        pa.array([{"a": "x"}] * 2, pa.struct([("a", pa.string_view())])),
        pa.array([[("a", "x")]] * 2, pa.map_(pa.string(), pa.string_view())),
    ],
    ids=["union", "struct of views", "map of views"],
)
def test_a_column_with_few_arrow_kernels_does_not_stall_the_joiner(tmp_path, odd):
    plain = {"request_id": ["a", "a"], "event_ts_us": [5, 5], "action": ["click"] * 2}
    other = plain | {"request_id": ["b", "b"], "odd": odd}
    source = Chunks(
        EventChunk.from_rows("0", 0, pa.record_batch(plain)),
        EventChunk.from_rows("0", 2, pa.record_batch(other)),
    )
    counts = run_to_end(tmp_path, source, source, ListSink())
    assert outcomes(counts, "impressions") == {"joined": 2, "duplicate": 2}


@pytest.mark.system
def test_a_saved_batch_with_too_many_columns_for_a_client_is_appended_whole(tmp_path):
    """Earlier releases saved such a batch, and then failed to append it at every start."""
    wide = pa.record_batch({f"k{number}": [number] for number in range(10_002)})
    with closing(JoinStore(tmp_path / "state")) as store:
        store.commit(JoinState(sequence=1), PendingChanges(), wide, newest=0, full=[], oldest_us=0)

    with LogStreams(tmp_path, ManualClock()) as streams:
        run_to_end(tmp_path, Chunks(), Chunks(), streams.sink("examples", "joiner"))
    source = LogSource(tmp_path / "examples", follow=False)
    [chunk] = source.read(*source.partitions(), 0)
    assert chunk.columns.equals(wide)
