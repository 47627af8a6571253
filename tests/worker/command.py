"""A coordinator for the tests of worker loops: it says what it is told to say, and keeps reports."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tests.worker.elsewhere import TIMEOUT_S
from trilith.base.clock import SystemClock
from trilith.base.errors import JobBusyError
from trilith.cluster.coordinator.state.members import Members
from trilith.ingest.sources.ordering.passes import (
    SourcePass,
    partition_name_in_pass,
    skipped_ranges_in_pass,
)
from trilith.model.models.registry import build_model
from trilith.worker.learner_factory import ModelParts
from trilith.worker.loop import WorkerLoop
from trilith.worker.metrics.progressive import MetricsSpec
from trilith.worker.reporting.heartbeat import Assignment, DesiredWorkerState
from trilith.worker.reporting.heartbeat_thread import WorkerIdentity
from trilith.worker.settings import TrainingSettings
from trilith.worker.stream.preparation import prepare_batches
from trilith.worker.stream.reader import StreamReader, StreamRequest
from trilith.worker.stream.transformations import drop_skipped_records

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from tests.worker.elsewhere import Shards
    from trilith.base.clock import Clock
    from trilith.ingest.stream.source import Source
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.model import Model
    from trilith.ps.store.manifest import Skips
    from trilith.serving.heartbeat import DesiredReplicaState, ReplicaHeartbeat
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.batch_loop import OpenStream, Passes
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat
    from trilith.worker.stream.event_keys import UniqueEvents

BEAT_S = 0.01


@dataclass
class Command:
    """Coordination by the test's own thread. silent: workers that cannot reach it."""

    shards: Shards
    barrier: int | None = None
    stop: bool = False
    generation: int = 0
    assignments: dict[int, Assignment] = field(default_factory=dict)
    reports: dict[int, WorkerHeartbeat] = field(default_factory=dict)
    silent: set[int] = field(default_factory=set)
    members: Members = field(default_factory=lambda: Members(SystemClock()))

    def __post_init__(self) -> None:
        self.heard = threading.Condition()
        # By worker: the orders it had when it gave its last report, and those it was given then.
        self.by: dict[int, DesiredWorkerState | None] = {}
        self.reported: dict[int, DesiredWorkerState] = {}

    def worker_heartbeat(self, report: WorkerHeartbeat) -> DesiredWorkerState:
        with self.heard:
            if report.worker in self.silent:
                raise JobBusyError("nobody there")
            self.members.record(report)
            self.reports[report.worker] = report
            self.by[report.worker] = self.reported.get(report.worker)
            self.reported[report.worker] = self._desired(report.worker)
            self.heard.notify_all()
            return self.reported[report.worker]

    def replica_heartbeat(self, report: ReplicaHeartbeat) -> DesiredReplicaState:
        raise NotImplementedError

    def state(self) -> WorkerState | None:
        """What is known of the stream over all; None before anything is."""
        return self.members.merged_state()

    def assign(
        self,
        shares: Mapping[int, Sequence[str]],
        skips: Skips | None = None,
        *,
        continues: bool = False,
    ) -> None:
        """Give every worker these partitions, under generations of their own."""
        state = self.state()
        with self.heard:
            self.assignments = {}
            for worker, partitions in shares.items():
                self.generation += 1
                self.assignments[worker] = Assignment(
                    self.generation, tuple(partitions), skips or {}, state, continues
                )

    def wait(self, until: Callable[[WorkerHeartbeat], bool], *workers: int) -> None:
        """Until these workers report so, by the orders as they are now."""

        def holds() -> bool:
            return all(
                worker in self.reports
                and self.by[worker] == self._desired(worker)
                and until(self.reports[worker])
                for worker in workers
            )

        with self.heard:
            assert self.heard.wait_for(holds, TIMEOUT_S), self.reports

    def wait_for_phase(self, phase: str, *workers: int) -> None:
        self.wait(
            lambda report: (
                report.phase == phase and report.generation == self._generation_of(report.worker)
            ),
            *workers,
        )

    def _desired(self, worker: int) -> DesiredWorkerState:
        return DesiredWorkerState(
            self.shards.routing_table, self.assignments.get(worker), self.barrier, stop=self.stop
        )

    def _generation_of(self, worker: int) -> int | None:
        assignment = self.assignments.get(worker)
        return None if assignment is None else assignment.generation


def make_open_stream(
    source: Source,
    examples: ExampleSpec,
    batch_size: int,
    passes: int = 1,
    unique: UniqueEvents | None = None,
) -> OpenStream:
    """How a worker reads this source, pass by pass."""

    def open_stream(request: StreamRequest) -> Passes:
        for number in range(passes):
            reader = StreamReader(
                SourcePass(source, number) if number else source,
                examples.event_time,
                columns=examples.columns,
                batch_size=batch_size,
                is_over=request.is_over,
                until=request.until,
                pacing=request.pacing,
                pass_number=number,
            )
            names = [partition_name_in_pass(partition, number) for partition in request.partitions]
            stream = reader.read(names, request.states, only_uneven=request.only_uneven)
            left = drop_skipped_records(stream, skipped_ranges_in_pass(request.skips, number))
            yield number, prepare_batches(left, examples, unique=unique)

    return open_stream


def worker(
    number: int,
    command: Command,
    examples: ExampleSpec,
    open_stream: OpenStream,
    staleness: int = 0,
    passes: int = 1,
    make_model: Callable[[], Model] | None = None,
    metrics: MetricsSpec | None = None,
    clock: Clock | None = None,
) -> WorkerLoop:
    return WorkerLoop(
        WorkerIdentity(number, f"process-{number}", "here", "same"),
        TrainingSettings(
            metrics=metrics or MetricsSpec(window_s=None, total_bins=64, frozen_s=None),
            batch_size=8_192,  # so that only two batches are prefetched
            staleness=staleness,
            passes=passes,
            early_stopping=False,
            max_unusable=None,
        ),
        beat_s=BEAT_S,
        state_every_s=0.0,
        connect=command.shards.connect,
        open_stream=open_stream,
        make_model=make_model or (lambda: build_model("counting", examples.features.layout, {})),
        parts=ModelParts(examples.features.layout),
        coordination=command,
        clock=clock or SystemClock(),
    )


@contextmanager
def running_workers(command: Command, *loops: WorkerLoop) -> Iterator[None]:
    """Loops at work in threads of their own, which end well."""
    stop = threading.Event()
    errors: list[BaseException] = []

    def run(loop: WorkerLoop) -> None:
        try:
            loop.run(stop)
        except BaseException as error:
            errors.append(error)
            raise

    threads = [threading.Thread(target=run, args=(loop,), daemon=True) for loop in loops]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join(TIMEOUT_S)
        command.shards.close()
    assert not errors
    assert not any(thread.is_alive() for thread in threads)
