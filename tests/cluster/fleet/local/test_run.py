"""A whole job in one process: how it begins, ends, stops, fails, and what it says meanwhile."""

from __future__ import annotations

import itertools
import threading
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.fleet.local.operated import result, rows_of, wait_for_replicas
from tests.conditions import until
from tests.e2e.plans import COUNTED, TABLE, Job, plan_of
from trilith.base.clock import ManualClock, SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, SyntheticClicks
from trilith.ingest.stream.source import Source

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from trilith.base.arrays import F32
    from trilith.base.clock import Clock
    from trilith.ingest.stream.events import EventChunk
    from trilith.job.plan import Plan
    from trilith.model.batch import Batch
    from trilith.ps.block.block import TableDelta
    from trilith.ps.stream import Span
    from trilith.serving.replica_process import ReplicaProcess
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.stream.micro_batch import MicroBatch

pytestmark = pytest.mark.system


def run_to_end(job: Job, clock: Clock | None = None) -> tuple[dict[str, Any], RunProgress]:
    with LocalRun(plan_of(job), clock=clock or ManualClock(), serve=False) as run:
        progress = run.run()
        return result(run, progress), progress


JOBS = {
    "logistic by example": Job(grain="example"),
    "logistic in batches, three shards": Job(shards=3),
    "fm": Job("fm"),
    "fm, three shards, expiring": Job("fm", shards=3, ttl_s=5),
    "deepfm": Job("deepfm"),
    "deepfm, three shards": Job("deepfm", shards=3),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", JOBS)
def test_the_same_stream_gives_a_bit_identical_model(name: str) -> None:
    """Whatever the wall clock does, and whether anybody reads the blocks."""
    first, _ = run_to_end(JOBS[name])
    again, _ = run_to_end(JOBS[name], SystemClock())
    assert again == first
    assert first["examples"] == 6_000
    other, _ = run_to_end(Job(**{**JOBS[name].__dict__, "batch_size": 255, "records": 5_990}))
    assert other["digest"] != first["digest"]


def fid_counts(plan: Plan) -> Counter[int]:
    """How often each fid occurs in the plan's stream, by the features alone."""
    counts: Counter[int] = Counter()
    for partition in plan.source.partitions():
        for chunk in plan.source.read(partition, 0):
            assembled = plan.examples.assemble(chunk.columns, chunk.offsets)
            for column in assembled.batch.columns.values():
                counts.update(column.fids.tolist())
    return counts


def weights(job: Job) -> tuple[dict[int, float], RunProgress]:
    found: dict[int, float] = {}
    with LocalRun(plan_of(job), clock=ManualClock(), serve=False) as run:
        progress = run.run()
        for rows in rows_of(run, TABLE):
            found.update(zip(rows.fids.tolist(), rows.weights[:, 0].tolist(), strict=True))
    return found, progress


@pytest.mark.parametrize("shards", [1, 4])
def test_counting_model_weights_equal_the_occurrences_of_each_id(shards: int) -> None:
    job = Job("counting", shards=shards, malformed_share=0.03)
    found, progress = weights(job)
    plan = plan_of(job)
    assert plan.examples.features is COUNTED
    expected = fid_counts(plan)
    assert found == expected
    assert progress.rows == len(expected)
    assert progress.examples + sum(progress.quarantined.values()) == 6_000


@pytest.mark.parametrize("workers", [2, 3])
def test_several_workers_train_on_every_example_once(workers: int) -> None:
    job = Job("counting", shards=2, partitions=5, workers=workers)
    found, progress = weights(job)
    assert found == fid_counts(plan_of(job))
    assert progress.examples == 6_000


def test_every_pass_is_trained_on() -> None:
    job = Job("counting", passes=3, records=1_000)
    found, progress = weights(job)
    once = fid_counts(plan_of(job))
    assert found == {fid: 3 * count for fid, count in once.items()}
    assert progress.examples == 3_000


@pytest.mark.parametrize("max_examples", [1, 500, 513, 10_000])
def test_max_examples_limits_the_example_count(max_examples: int) -> None:
    _, progress = run_to_end(Job(max_examples=max_examples))
    assert progress.examples == min(max_examples, 6_000)


def test_quarantined_records_are_counted_and_written(tmp_path: object) -> None:
    from pathlib import Path

    dead = Path(str(tmp_path)) / "dead.jsonl"
    _, progress = run_to_end(Job(malformed_share=0.05, quarantine=dead))
    assert progress.quarantined == {"malformed on purpose": 6_000 - progress.examples}
    assert 200 < 6_000 - progress.examples < 400
    assert len(dead.read_text().splitlines()) == 6_000 - progress.examples


def test_stop_ends_the_run_after_the_current_batch() -> None:
    stop = threading.Event()
    batches: list[int] = []

    def observe(records: MicroBatch, batch: Batch, probabilities: F32) -> None:
        batches.append(batch.size)
        if len(batches) == 5:
            stop.set()

    plan = plan_of(Job(records=None, passes=1_000))
    with LocalRun(plan, clock=ManualClock(), serve=False, on_batch=observe) as run:
        progress = run.run(stop)
        assert run.target.status().state == "stopped"
    assert batches == [256] * 5
    assert progress.examples == 5 * 256
    assert progress.finished
    assert progress.stopped


def test_stop_requested_before_the_run_prevents_training() -> None:
    stop = threading.Event()
    stop.set()
    with LocalRun(plan_of(Job(records=None, passes=9)), clock=ManualClock(), serve=False) as run:
        assert run.run(stop, hold=True).examples == 0


@dataclass
class Torn(Source):
    """A source that breaks off."""

    source: Source
    at: int

    def partitions(self) -> Sequence[str]:
        return self.source.partitions()

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        for chunk in self.source.read(partition, begin):
            if chunk.span.end > self.at:
                raise SourceError(partition, chunk.span.begin, "the disk is gone")
            yield chunk


def test_records_before_an_error_are_trained_on_and_published(tmp_path: Path) -> None:
    whole = SyntheticClicks(ClickStreamSpec(records=6_000), chunk_rows=100)
    plan = plan_of(Job(source=Torn(whole, 3_000), store=tmp_path / "store"))
    run = LocalRun(plan, clock=SystemClock(), serve=True)
    try:
        run.start_servers()
        with pytest.raises(SourceError, match="the disk is gone"):
            run.run()
        assert run.progress().examples == 3_000
        [replica] = run.fleet.replica_processes
        [rows] = rows_of(run, TABLE)
        until(lambda: _serves(replica, rows), "the replica has all that was learned")
        [newest] = run.coordinator.job.store.newest.shards  # type: ignore[union-attr]
        assert sum(newest.positions.values()) == 3_000
    finally:
        run.close()
        run.close()


def _serves(replica: ReplicaProcess, rows: TableDelta) -> bool:
    found = replica.replica.read({TABLE: rows.fids.copy()})
    is_same: bool = found.rows[TABLE].tobytes() == rows.weights.tobytes()
    return is_same and found.unknown == {TABLE: 0}


def test_serving_continues_after_a_training_error() -> None:
    whole = SyntheticClicks(ClickStreamSpec(records=6_000), chunk_rows=100)
    stop = threading.Event()
    with LocalRun(plan_of(Job(source=Torn(whole, 3_000))), clock=SystemClock(), serve=True) as run:
        run.start_servers()
        with pytest.raises(SourceError, match="the disk is gone"):
            run.run(stop, hold=True)
        wait_for_replicas(run)
        stop.set()
        run.serve_until_stopped(stop)
        assert run.progress().examples == 3_000


def test_unstarted_run_can_be_closed() -> None:
    run = LocalRun(plan_of(Job()), clock=SystemClock(), serve=True)
    run.close()
    run.close()


def test_progress_is_reported_during_the_run() -> None:
    reported: list[RunProgress] = []
    clock = ManualClock()

    def observe(records: MicroBatch, batch: Batch, probabilities: F32) -> None:
        before = len(reported)
        clock.advance_s(0.5)
        # The command waits in another thread, and tells at its next look.
        until(lambda: len(reported) > before, "progress is told")

    plan = plan_of(Job(ttl_s=5))
    with LocalRun(
        plan, clock=clock, serve=False, on_progress=reported.append, on_batch=observe
    ) as run:
        last = run.run()
    assert len(reported) > 5
    assert reported[-1] == last
    assert [progress.finished for progress in reported] == [False] * (len(reported) - 1) + [True]
    assert all(a.examples <= b.examples for a, b in itertools.pairwise(reported))
    assert last.examples == 6_000
    assert last.rows == last.rows_admitted - last.rows_expired
    assert last.rows_expired > 0
    assert last.auc is not None
    assert last.window_auc is not None
    assert last.staleness_p99_s is None


def test_batch_callback_sees_every_stream_offset_once() -> None:
    spans: list[Span] = []

    def observe(records: MicroBatch, batch: Batch, probabilities: F32) -> None:
        assert batch.size == probabilities.size == records.columns.num_rows
        spans.extend(records.spans)

    plan = plan_of(Job(partitions=3, malformed_share=0.1))
    with LocalRun(plan, clock=ManualClock(), serve=False, on_batch=observe) as run:
        run.run()
    for partition in plan.source.partitions():
        own = sorted((s.begin, s.end) for s in spans if s.partition == partition)
        assert own[0][0] == 0
        assert own[-1][1] == 2_000
        assert all(a[1] == b[0] for a, b in itertools.pairwise(own))


def test_progress_reports_a_stall_until_training_resumes() -> None:
    clock, reported = ManualClock(), list[str]()

    def hang(*_: object) -> None:
        if not reported:
            clock.advance_s(30.0)
            until(lambda: run.progress().stall, "it is told")
            reported.append(run.progress().stall)

    with LocalRun(plan_of(Job()), clock=clock, serve=False, on_batch=hang) as run:
        assert run.run().stall == ""
    assert reported == ["Training has stalled for 30 s, although the stream has more records"]
