"""A source that is quiet for long: everything but learning goes on, and a stop is heeded."""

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

_LONG_S = 60.0
_STREAM = SyntheticClicks(
    ClickStreamSpec(records=4_000, partitions=1, records_per_s=100.0, users=400, items=200),
    chunk_rows=700,
)


@dataclass
class QuietSource(Source):
    """A stream of which nothing comes from an offset on, until it is released."""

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
                assert self.released.wait(_LONG_S)
            yield chunk


class Operator:
    """A thread that does something once the source is quiet."""

    def __init__(self, source: QuietSource, do: Callable[[], None]) -> None:
        self.error: BaseException | None = None
        self._source = source
        self._do = do
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        try:
            assert self._source.quiet.wait(_LONG_S)
            self._do()
        except BaseException as error:  # noqa: BLE001  # told by the test
            self.error = error
            self._source.released.set()

    def join(self) -> None:
        self._thread.join(_LONG_S)
        assert not self._thread.is_alive()
        if self.error is not None:
            raise self.error


def examples(run: LocalRun) -> int:
    return run.target.status().examples


def test_admin_calls_and_publishing_continue_while_the_source_is_idle(tmp_path: Path) -> None:
    source = QuietSource()
    job = Job("fm", shards=2, source=source, store=tmp_path / "store")
    whole = Operated(replace(job, source=_STREAM, store=None)).run_to_end()
    reported: list[RunProgress] = []

    def operate() -> None:
        target = run.target
        until(lambda: sum(positions(run).values()) >= 1_280, "all that came is learned")
        point = target.create_snapshot("quiet")
        assert point.positions == {"synthetic-0": 1_280}
        target.pause("training")
        assert target.status().state == "paused"
        assert target.tables()[0].rows > 0
        target.resume("training")
        epoch, reports = target.status().epoch, len(reported)
        until(lambda: target.status().epoch > epoch, "epochs are sealed")
        until(lambda: len(reported) > reports, "progress is told")
        assert examples(run) == 1_280
        source.released.set()

    with LocalRun(
        plan_of(job), clock=SystemClock(), serve=True, on_progress=reported.append
    ) as run:
        operator = Operator(source, operate)
        run.run()
        operator.join()
        assert run.digest() == whole["digest"]


def test_stop_works_while_the_source_blocks(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    source, stop = QuietSource(), threading.Event()
    job = Job("fm", source=source, store=tmp_path / "store")
    with LocalRun(plan_of(job), clock=ManualClock(1), serve=False) as run:

        def operate() -> None:
            until(lambda: sum(positions(run).values()) >= 1_280, "all that came is learned")
            stop.set()

        operator = Operator(source, operate)
        progress = run.run(stop)
        operator.join()
        assert not source.released.is_set()
        assert progress.examples == 1_280
        assert "abandoning its thread" in caplog.text
    source.released.set()
    # What was learned is saved, and the rest learned by the next.
    whole = Operated(replace(job, source=_STREAM, store=None)).run_to_end()
    assert Operated(replace(job, source=_STREAM)).run_to_end() == whole


def test_stream_is_reopened_while_the_source_blocks(tmp_path: Path) -> None:
    """What the thread left behind still reads is learned once all the same."""
    source, stop = QuietSource(), threading.Event()
    job = Job("counting", shards=2, source=source, store=tmp_path / "store")
    whole = Operated(replace(job, source=_STREAM, store=None, shards=3)).run_to_end()
    with LocalRun(plan_of(job), clock=ManualClock(1), serve=False) as run:

        def operate() -> None:
            run.target.reshard(3, dry_run=False)
            source.released.set()

        operator = Operator(source, operate)
        run.run(stop)
        operator.join()
        assert run.digest() == whole["digest"]
