"""While its source delivers no records, a job still publishes, handles admin calls, and stops on request."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import pytest

from tests.cluster.fleet.local.operated import Operated, positions
from tests.conditions import until
from tests.e2e.plans import Job, plan_of
from trilith.base.clock import ManualClock, SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, SyntheticClicks
from trilith.ingest.stream.source import Source

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from trilith.ingest.stream.events import EventChunk
    from trilith.worker.metrics.progress import RunProgress

pytestmark = pytest.mark.system

_TIMEOUT_S = 60.0
_STREAM = SyntheticClicks(
    ClickStreamSpec(records=4_000, partitions=1, records_per_s=100.0, users=400, items=200),
    chunk_rows=700,
)


@dataclass
class QuietSource(Source):
    """A source that blocks at an offset until `released` is set."""

    inner: Source = _STREAM
    from_offset: int = 1_400
    quiet: threading.Event = field(default_factory=threading.Event)
    released: threading.Event = field(default_factory=threading.Event)

    def partitions(self) -> Sequence[str]:
        return self.inner.partitions()

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        for chunk in self.inner.read(partition, begin):
            if chunk.span.end > self.from_offset:
                self.quiet.set()
                assert self.released.wait(_TIMEOUT_S)
            yield chunk


class Operator:
    """A thread that runs an action once the source blocks."""

    def __init__(self, source: QuietSource, action: Callable[[], None]) -> None:
        self.error: BaseException | None = None
        self._source = source
        self._action = action
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        try:
            assert self._source.quiet.wait(_TIMEOUT_S)
            self._action()
        except BaseException as error:  # noqa: BLE001  # join() raises it
            self.error = error
            self._source.released.set()

    def join(self) -> None:
        self._thread.join(_TIMEOUT_S)
        assert not self._thread.is_alive()
        if self.error is not None:
            raise self.error


def examples(run: LocalRun) -> int:
    return run.target.status().examples


def test_admin_calls_and_publishing_continue_while_the_source_is_idle(tmp_path: Path) -> None:
    source = QuietSource()
    job = Job("fm", shards=2, source=source, store=tmp_path / "store")
    uninterrupted = Operated(replace(job, source=_STREAM, store=None)).run_to_end()
    reported: list[RunProgress] = []

    def operate() -> None:
        target = run.target
        until(lambda: sum(positions(run).values()) >= 1_280, "all delivered batches are trained on")
        checkpoint = target.create_snapshot("quiet")
        assert checkpoint.positions == {"synthetic-0": 1_280}
        target.pause("training")
        assert target.status().state == "paused"
        assert target.tables()[0].rows > 0
        target.resume("training")
        epoch, reports = target.status().epoch, len(reported)
        until(lambda: target.status().epoch > epoch, "epochs are sealed")
        until(lambda: len(reported) > reports, "progress is reported")
        assert examples(run) == 1_280
        source.released.set()

    with LocalRun(
        plan_of(job), clock=SystemClock(), serve=True, on_progress=reported.append
    ) as run:
        operator = Operator(source, operate)
        run.run()
        operator.join()
        assert run.digest() == uninterrupted["digest"]


def test_stop_works_while_the_source_blocks(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    source, stop = QuietSource(), threading.Event()
    job = Job("fm", source=source, store=tmp_path / "store")
    with LocalRun(plan_of(job), clock=ManualClock(1), serve=False) as run:

        def operate() -> None:
            until(
                lambda: sum(positions(run).values()) >= 1_280,
                "all delivered batches are trained on",
            )
            stop.set()

        operator = Operator(source, operate)
        progress = run.run(stop)
        operator.join()
        assert not source.released.is_set()
        assert progress.examples == 1_280
        assert "abandoning its thread" in caplog.text
    source.released.set()
    # The stopped run saved its progress, so the next run trains on the remaining records.
    uninterrupted = Operated(replace(job, source=_STREAM, store=None)).run_to_end()
    assert Operated(replace(job, source=_STREAM)).run_to_end() == uninterrupted


def test_stream_is_reopened_while_the_source_blocks(tmp_path: Path) -> None:
    """Each record is trained on once, even though the abandoned reader thread keeps reading."""
    source, stop = QuietSource(), threading.Event()
    job = Job("counting", shards=2, source=source, store=tmp_path / "store")
    uninterrupted = Operated(replace(job, source=_STREAM, store=None, shards=3)).run_to_end()
    with LocalRun(plan_of(job), clock=ManualClock(1), serve=False) as run:

        def operate() -> None:
            run.target.reshard(3, dry_run=False)
            source.released.set()

        operator = Operator(source, operate)
        run.run(stop)
        operator.join()
        assert run.digest() == uninterrupted["digest"]
