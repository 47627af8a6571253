"""Several workers in one process: aligned in event time, and visible to the user."""

from __future__ import annotations

import threading
from dataclasses import replace

import numpy as np
import pytest

from tests.conditions import until
from tests.e2e.jobs import job_text, write_job
from tests.e2e.logged_statistics import write_logged
from tests.worker.counted import FIRST_S, Page, Stream
from tests.worker.pacing import OpenWindows
from trilith.base.clock import SystemClock
from trilith.cli.outcome import show_run_results
from trilith.cluster.coordinator.partitions import parallelism
from trilith.cluster.fleet.local import local_fleet
from trilith.cluster.fleet.local.run import LocalRun
from trilith.cluster.status_page.metrics import JobMetrics
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.opening.stream import open_stream
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.tools.report.outcome import run_results
from trilith.worker.learning.enrichment import EnrichmentStep
from trilith.worker.stream.batching import BatchSizeGrowth
from trilith.worker.stream.reader import StreamRequest

COUNT = "user view count 1w"
HISTORY = {"name": "seen", "kind": "history", "of": "item", "by": "user", "last": 1}


def shared_user(lengths, paging):
    """Return a stream in which one user appears in all partitions, which are of different density.

    A slate has two items, and the first is clicked. That item's ID is the slate's second.
    """
    rng = np.random.default_rng(1)
    seconds = [np.sort(rng.integers(0, 3_000, length)).tolist() for length in lengths]
    pages = {
        f"p{number}": [Page(second, 1, (second, 10**6), ((1,), (0,))) for second in own]
        for number, own in enumerate(seconds)
    }
    stream = Stream(
        pages, paging, chunk_sizes=(37, 200), statistics={"windows": ["7d"], "of": ["user", "item"]}
    )
    features = [{"name": name, "kind": "categorical"} for name in ("user", "item")]
    stream.changes = {"features": [*features, HISTORY]}
    return stream, np.sort(np.concatenate(seconds))


def trained(plan, on_batch):
    warm_up(plan)  # a worker that compiles for longer than train.max_wait would be left behind
    with LocalRun(plan, clock=SystemClock(), serve=False, on_batch=on_batch) as run:
        progress = run.run()
        return progress, run_results("job", progress, run.metrics, None), run.job.snapshot()


class Inputs:
    """Records each example's second, the user's view count, and the items of its history and its own."""

    def __init__(self, plan):
        self._statistics = plan.examples.features.statistics
        self.counts, self.histories, self.second_of = [], [], {}

    def __call__(self, _records, batch, _predictions):
        seconds = batch.event_ts_us // 10**6 - FIRST_S
        logarithms = self._statistics.dense_input_slice(batch.dense)[
            :, self._statistics.names.index(COUNT)
        ]
        # The logarithm is linear between powers of two.
        exponents = np.floor(logarithms.astype(float))
        counts = np.round(2 ** (exponents - 127) * (1 + logarithms - exponents)) - 1
        self.counts += zip(seconds.tolist(), counts.tolist(), strict=True)
        clicked = batch.labels > 0
        self.second_of.update(
            zip(
                batch.columns["item"].fids[clicked].tolist(), seconds[clicked].tolist(), strict=True
            )
        )
        history = batch.columns["seen"]
        self.histories += zip(
            np.repeat(seconds, history.lengths).tolist(), history.fids.tolist(), strict=True
        )

    def check_none_is_from_the_future(self, all_seconds):
        """Return each example's missing views, or NaN if it had no statistics. A tick has two seconds."""
        seconds, counts = np.array(self.counts).T
        assert not (counts > 2 * np.searchsorted(all_seconds, seconds // 2 * 2 + 2)).any()
        assert len(self.histories) > len(self.counts) / 2
        assert all(self.second_of[item] // 2 <= second // 2 for second, item in self.histories)
        return 2 * np.searchsorted(all_seconds, seconds) - counts


@pytest.mark.system
@pytest.mark.parametrize(("paging", "shards"), [("impression", 2), ("explode", 1)])
def test_statistics_and_histories_are_fresh_and_never_from_the_future(paging, shards):
    stream, seconds = shared_user([600, 200, 200, 20, 1], paging)
    plan = stream.plan(64, workers=4, shards=shards)
    inputs = Inputs(plan)
    progress, found, snapshot = trained(plan, inputs)
    assert progress.examples == 2 * len(seconds)
    missing = inputs.check_none_is_from_the_future(seconds)
    assert missing.max() <= 2 * 64
    assert found["batches_behind"] == 0
    assert 0 < found["event_time_spread_s"] < 200
    samples = {family.name: family.samples for family in JobMetrics(lambda: snapshot).collect()}
    assert samples["trilith_training_event_time_spread_seconds"][0].value > 0
    assert len(samples["trilith_training_gradient_delay_batches"]) == 1


@pytest.mark.system
def test_workers_ramp_up_and_train_on_each_example_once(monkeypatch, capsys):
    monkeypatch.setattr(parallelism, "_MOST_BATCHES", 4)
    monkeypatch.setattr(parallelism, "_LAG_S", 3_600.0)
    monkeypatch.setattr(local_fleet, "available_cpus", lambda: 2)
    stream, seconds = shared_user([600, 600, 600], "impression")
    plan = stream.plan(64, workers=4, shards=2, active_workers="auto")
    inputs, trainers, notes = Inputs(plan), [], []

    def on_batch(*arguments):
        inputs(*arguments)
        trainers.append(threading.current_thread().name)
        if len(trainers) == 26:  # by now, the worker has reported over eight batches
            until(lambda: run.coordinator.job.ownership.active.workers == 2, "a second worker")

    warm_up(plan)
    with LocalRun(
        plan, clock=SystemClock(), serve=False, on_batch=on_batch, notify=notes.append
    ) as run:
        progress, status = run.run(), run.job.snapshot().status
        results = run_results("ramp", progress, run.metrics, None)
    assert progress.examples == len(inputs.counts) == 2 * len(seconds)
    inputs.check_none_is_from_the_future(seconds)
    assert (len(set(trainers[:8])), len(set(trainers))) == (1, 2)
    assert (
        "active workers: 1 of 4 (the model is young; more workers start at 512 examples)" in notes
    )
    reason = "this process can use 2 CPU(s); add CPUs, or use --cluster"
    assert (status.active_workers, status.idle_workers_reason) == (2, reason)
    show_run_results(results, None)
    assert (results["workers"], results["active_workers"]) == (4, 2)
    assert f"Some workers were idle: {reason}." in capsys.readouterr().out


@pytest.mark.system
def test_batches_with_statistics_grow_with_several_workers():
    source = {"format": "synthetic", "records": 4_000, "partitions": 2}
    train = {"batch_size": 32, "workers": 2}
    plan, sizes = (
        resolve_plan(parse_job(job_text(source=source, statistics="auto", train=train))),
        [],
    )
    plan = replace(plan, train=replace(plan.train, growth=BatchSizeGrowth(8, 2)))
    for _, batches in open_stream(plan, StreamRequest(["synthetic-0"], [{}], pacing=OpenWindows())):
        sizes += [prepared.batch.size for prepared in batches]
    assert sizes[:14] == [32] * 4 + [64] * 2 + [128] * 8


@pytest.mark.system
@pytest.mark.parametrize("layout", ["separate", "packed", "packed by another model"])
def test_all_workers_train_on_the_logged_statistics(tmp_path, layout):
    names = resolve_plan(parse_job(job_text(statistics="auto"))).examples.features.statistics.names
    logged = ["another statistic", *reversed(names)] if "another" in layout else names
    sections, values = write_logged(tmp_path / "log", logged, 900, 3, packed="packed" in layout)
    job = write_job(
        tmp_path,
        **sections,
        statistics="auto",
        label={"column": "click"},
        guard={"columns": {"record": {"min": 0}}},
        train={"batch_size": 64, "workers": 3, "shards": 2},
    )
    plan = resolve_plan(load_job(job))
    found, workers = np.full((900, len(names)), np.nan, np.float32), set()

    def on_batch(records, batch, _predictions):
        numbers = records.columns.column("record").to_numpy()
        found[numbers] = plan.examples.features.statistics.dense_input_slice(batch.dense)
        workers.add(threading.get_ident())

    trained(plan, on_batch)
    assert len(workers) == 3
    assert np.array_equal(found[1::2], values[1::2, [logged.index(name) for name in names]])
    assert np.isfinite(found[2::2]).all()  # the workers fill in the other records


@pytest.mark.system
def test_hung_worker_blocks_no_others_and_reads_no_future_statistics():
    stream, seconds = shared_user([300, 300, 300], "impression")
    plan = stream.plan(64, workers=3, shards=2, max_wait="1s")
    inputs, others_ended, hung = Inputs(plan), threading.Event(), []

    def on_batch(records, batch, predictions):
        inputs(records, batch, predictions)
        [span] = batch.spans
        if span.partition == "p0" and span.end > 400 and not hung:
            hung.append(others_ended.wait(30))
        if span.partition == "p1" and span.end == 600:
            others_ended.set()

    progress, found, _ = trained(plan, on_batch)
    assert (hung, progress.examples) == ([True], 1_800)
    missing = inputs.check_none_is_from_the_future(seconds)
    assert 0 < np.isnan(missing).sum() <= 200
    assert found["batches_behind"] > 0


@pytest.mark.system
def test_statistics_from_the_future_are_discarded_by_a_delayed_worker(monkeypatch):
    stream, seconds = shared_user([300, 300], "impression")
    plan = stream.plan(64, workers=2, shards=2, max_wait="1s")
    inputs, other_ended, hung = Inputs(plan), threading.Event(), []
    prepare = EnrichmentStep.__call__

    def hang_before_reading(step, ready):
        [span] = ready.prepared.batch.spans
        if span.partition == "p0" and span.end > 400 and not hung:
            hung.append(other_ended.wait(30))
        return prepare(step, ready)

    def on_batch(records, batch, predictions):
        inputs(records, batch, predictions)
        [span] = batch.spans
        if span.partition == "p1" and span.end == 600:
            other_ended.set()

    monkeypatch.setattr(EnrichmentStep, "__call__", hang_before_reading)
    progress, _, _ = trained(plan, on_batch)
    assert (hung, progress.examples) == ([True], 2 * len(seconds))
    assert np.isnan(inputs.check_none_is_from_the_future(seconds)).any()


def trained_without_statistics(on_batch, **train):
    stream, _ = shared_user([400, 400], "impression")
    stream.changes = {"statistics": None}
    trained(stream.plan(16, workers=2, shards=2, **train), on_batch)


@pytest.mark.system
def test_workers_without_statistics_stay_close_in_event_time():
    latest, gaps = {"p0": 0, "p1": 0}, []

    def on_batch(records, batch, predictions):
        [span] = batch.spans
        latest[span.partition] = batch.event_ts_us.max() // 10**6 - FIRST_S
        gaps.append(abs(latest["p1"] - latest["p0"]))

    trained_without_statistics(on_batch)
    assert max(gaps) < 400


@pytest.mark.system
def test_max_drift_lets_a_worker_finish_while_another_is_stalled():
    other_ended, waited = threading.Event(), []

    def on_batch(records, batch, predictions):
        [span] = batch.spans
        if span.partition == "p0" and not waited:
            waited.append(other_ended.wait(30))
        if span.partition == "p1" and span.end == 800:
            other_ended.set()

    trained_without_statistics(on_batch, max_drift="1d", max_wait="1h")
    assert waited == [True]


def test_a_job_with_statistics_cannot_set_max_drift():
    stream, _ = shared_user([1], "impression")
    with pytest.raises(JobFileError, match="from the future"):
        stream.plan(16, max_drift="1h")
