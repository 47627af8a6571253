"""Settings that learn in processes of their own: what they come to, and that nothing of them is left, however it ends."""

from __future__ import annotations

import os
import pickle
import signal
import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.e2e.jobs import write_job
from tests.processes import wait_until_gone
from trilith.base.clock import SystemClock
from trilith.cluster.errors import RunError
from trilith.ingest.errors import SourceError, UnusableDataError
from trilith.ingest.stream.source import Source
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.tools.compare.comparison import TrialConfig, compare_trials, training_only_plan
from trilith.tools.compare.learner_processes import LearnerProcesses
from trilith.tools.compare.learner_server import LearnerServer
from trilith.tools.compare.packed_batches import pack_batch, unpack_batch
from trilith.tools.compare.sent_stream import iter_groups
from trilith.tools.compare.shared_batches import SharedTrialStream
from trilith.worker.stream.reader import StreamRequest

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from trilith.ingest.stream.events import EventChunk
    from trilith.job.schema.document import KeyPath
    from trilith.tools.compare.comparison import TrialResult
    from trilith.tools.compare.trials import TrialProgress


def pids_of(processes: LearnerProcesses) -> list[int]:
    return [process.pid for process in processes._processes]


@pytest.fixture(scope="module")
def server() -> Iterator[LearnerServer]:
    with LearnerServer(2) as server:
        yield server


@pytest.fixture
def processes(server: LearnerServer) -> LearnerProcesses:
    return LearnerProcesses(server)


def settings(folder: Path, **changes: Any) -> list[TrialConfig]:
    """Three of a job, for two processes."""
    job = write_job(folder, **changes)
    rates: list[dict[KeyPath, Any]] = [
        {("tables", "default", "optimizer"): {"kind": "ftrl", "alpha": a}}
        for a in (0.2, 0.19, 1e-6)
    ]
    return [
        TrialConfig(str(n), resolve_plan(load_job(job, changes=c))) for n, c in enumerate(rates)
    ]


def run(
    processes: LearnerProcesses | None, chosen: Sequence[TrialConfig], **options: Any
) -> list[TrialResult]:
    if processes is not None:
        processes.compile([training_only_plan(trial.plan) for trial in chosen])
    stop = options.pop("stop", threading.Event())
    return compare_trials(chosen, SystemClock(), stop, processes=processes, **options)


@pytest.mark.system
def test_multiprocess_results_match_single_process_results(
    tmp_path: Path, processes: LearnerProcesses
) -> None:
    """And the hopeless one is stopped at the same record."""
    chosen = settings(tmp_path, source={"format": "synthetic", "records": 40_000})
    apart, here = (run(where, chosen, keep_all=False, hashed=True) for where in (processes, None))
    for first, other in zip(apart, here, strict=True):
        assert first.error is None
        assert first.blocks.records == other.blocks.records or first.stopped_with
        assert (first.stopped_with is None) == (other.stopped_with is None)
        if first.stopped_with is None:
            assert first.digest == other.digest
            assert first.metrics.to_dict() == other.metrics.to_dict()
    assert apart[-1].stopped_with is not None
    wait_until_gone(pids_of(processes))


@pytest.mark.system
def test_killed_learner_process_ends_the_comparison(
    tmp_path: Path, processes: LearnerProcesses
) -> None:
    chosen = settings(tmp_path, source={"format": "synthetic", "records": 500_000_000})

    def kill(trials: Sequence[TrialProgress]) -> None:
        if min(trial.examples for trial in trials):
            os.kill(pids_of(processes)[0], signal.SIGKILL)

    with pytest.raises(RunError, match="the process that was training 0 was killed"):
        run(processes, chosen, keep_all=True, on_progress=kill)
    wait_until_gone(pids_of(processes))


@pytest.mark.system
def test_stopped_comparison_keeps_its_partial_results(
    tmp_path: Path, processes: LearnerProcesses
) -> None:
    stop = threading.Event()

    def end(trials: Sequence[TrialProgress]) -> None:
        if min(trial.examples for trial in trials):
            stop.set()

    chosen = settings(tmp_path, source={"format": "synthetic", "records": 500_000_000})
    found = run(processes, chosen, keep_all=True, stop=stop, on_progress=end)
    assert all(result.error is None and result.progress.examples for result in found)
    wait_until_gone(pids_of(processes))


class BrokenOff(Source):
    """A source of which only the first chunk can be read."""

    def __init__(self, source: Source) -> None:
        self._source = source

    def partitions(self) -> Sequence[str]:
        return self._source.partitions()

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        chunk = next(iter(self._source.read(partition, begin)))
        yield chunk
        raise SourceError(partition, chunk.span.end, "the disk is gone")


@pytest.mark.system
def test_errors_propagate_unchanged(tmp_path: Path, processes: LearnerProcesses) -> None:
    """Of the stream, which the command reads, and of learners."""
    chosen = settings(tmp_path, source={"format": "synthetic", "records": 100_000})
    broken = BrokenOff(chosen[0].plan.source)
    unread = [replace(trial, plan=replace(trial.plan, source=broken)) for trial in chosen]
    unusable = settings(tmp_path, label={"column": "user_id"})
    for given, expected in ((unread, SourceError), (unusable, UnusableDataError)):
        apart, here = (run(where, given, keep_all=True) for where in (processes, None))
        for first, other in zip(apart, here, strict=True):
            assert type(first.error) is type(other.error) is expected
            assert str(first.error) == str(other.error)
            assert first.progress.examples == other.progress.examples


def test_packed_batch_round_trips(tmp_path: Path) -> None:
    job = write_job(
        tmp_path,
        source={"format": "synthetic", "records": 600},
        train={"batch_size": 100, "passes": 2, "metrics": {"group_by": ["device"]}},
    )
    plan = training_only_plan(resolve_plan(load_job(job)))
    stream = SharedTrialStream(plan, with_lookups=True)
    batches = stream.read(StreamRequest(plan.source.partitions(), [{}]))
    count = 0
    for prepared in batches:
        if prepared is None:
            continue
        count += 1
        packed = pickle.dumps(pack_batch(prepared, plan.train.metrics.columns))
        found = unpack_batch(pickle.loads(packed))  # noqa: S301  # just written
        assert found.batch.spans == prepared.batch.spans
        assert found.records.columns.column("device") == prepared.records.columns.column("device")
        for name, column in prepared.batch.columns.items():
            np.testing.assert_array_equal(found.batch.columns[name].fids, column.fids)
        assert found.lookups is not None
        assert prepared.lookups is not None
        for table, lookup in prepared.lookups.items():
            np.testing.assert_array_equal(found.lookups[table].fids, lookup.fids)
            for name, inverse in lookup.inverse.items():
                np.testing.assert_array_equal(found.lookups[table].inverse[name], inverse)
    assert count == 12


def test_data_before_an_error_is_not_lost() -> None:
    def items() -> Iterator[int]:
        yield from range(5)
        raise ValueError("no more")

    groups = iter_groups(items(), 2)
    assert [next(groups) for _ in range(3)] == [[0, 1], [2, 3], [4]]
    with pytest.raises(ValueError, match="no more"):
        next(groups)
    assert list(iter_groups(iter(range(4)), 2)) == [[0, 1], [2, 3]]
