"""Keep a worker's timed reports out of its steps, and measure the cost of one occurrence of each instead."""

# ruff: noqa: SLF001
from __future__ import annotations

import math
import pickle
from typing import TYPE_CHECKING

from benchmarks.scaling.wrapping import wraps
from trilith.worker.accounting import recent_batches
from trilith.worker.loop import STATE_EVERY_S, WorkerLoop
from trilith.worker.reporting.heartbeat_deltas import DeltaSender, DesiredDelta
from trilith.worker.reporting.heartbeat_thread import build_heartbeat
from trilith.worker.reporting.sample_reporter import SampleReporter

if TYPE_CHECKING:
    from benchmarks.scaling.recorder import Recorder
    from benchmarks.scaling.wrapping import Call
    from trilith.worker.reporting.heartbeat_deltas import HeartbeatDelta

# A report is measured whenever the number of batches has grown by this factor, so that few batches lose their caches to one.
_GROWTH = 4


def hook_timers(recorder: Recorder) -> None:
    """Measure the copy of the metrics, the heartbeats with and without such a copy, and the sample of examples."""
    sender = DeltaSender(_serialize)
    measured_batches = 0

    def send_heartbeat(worker: WorkerLoop) -> None:
        state = worker._heartbeats._state
        sender.worker_heartbeat(build_heartbeat(state, worker._stages, 0.0, None))

    @wraps(WorkerLoop)
    def _report_progress(call: Call, worker: WorkerLoop) -> None:
        nonlocal measured_batches
        worker._state_due_s = worker._state_every_s = math.inf
        call(worker)
        batches = 0 if worker._stream is None else worker._stream.batches
        if batches < max(_GROWTH * measured_batches, 1):
            return

        # The first heartbeat has the whole state, and later ones have only its changes.
        with recorder.timer("metrics", STATE_EVERY_S) if measured_batches else recorder.untraced():
            worker._snapshot_state()
            send_heartbeat(worker)
        # The heartbeat that carries the metrics counts above.
        if worker._beat_s < STATE_EVERY_S:
            with recorder.timer("heartbeat", 1 / (1 / worker._beat_s - 1 / STATE_EVERY_S)):
                send_heartbeat(worker)
        measured_batches = batches

    @wraps(SampleReporter)
    def report(call: Call, reporter: SampleReporter, *, at_once: bool) -> None:
        """Measure the sample once, at the end of the log."""
        if at_once and reporter._batches.recorded != reporter._reported:
            with recorder.timer("sample", recent_batches._LONGEST_INTERVAL_S):
                call(reporter, at_once=True)


def _serialize(delta: HeartbeatDelta) -> DesiredDelta:
    pickle.dumps(delta)
    return DesiredDelta(is_accepted=True)
