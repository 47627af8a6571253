"""Wrap each function in which a worker or a shard waits, so that the trace has the event that ends the wait.

The hooks are permanent, so install them only in a forked process. A hook fails if its function is gone or has other
arguments. If a hook is no longer called, the replay misses an event. Only --slow reveals a wait that has no hook.
The waits between processes are in protocol_hooks.py.
"""

# ruff: noqa: SLF001
from __future__ import annotations

import threading
from itertools import count
from typing import TYPE_CHECKING, Any

from benchmarks.scaling.protocol_hooks import hook_client, hook_server
from benchmarks.scaling.replay import COLLECTOR, READER, TRAINER, Step
from benchmarks.scaling.steady_state import RAMP_BATCHES
from benchmarks.scaling.timers import hook_timers
from benchmarks.scaling.wrapping import TIMEOUT_S, set_constant, wraps
from trilith.ingest.stream import shared_decoding
from trilith.ingest.stream.prefetch import IDLE, Prefetcher
from trilith.worker import batch_loop
from trilith.worker.accounting.ledger import Ledger
from trilith.worker.learning.pipeline import PipelinedLearner
from trilith.worker.pacing import windows
from trilith.worker.pacing.windows import Windows
from trilith.worker.stream.batching import BatchSizeGrowth
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from benchmarks.scaling.recorder import Recorder
    from benchmarks.scaling.wrapping import Call
    from trilith.worker.learning.learners import Ready
    from trilith.worker.stream.pacing import BatchStage
    from trilith.worker.stream.preparation import PreparedBatch

# The timeout of the waits that poll only to notice an interruption. They would repeat often under this machine's load.
_POLL_S = TIMEOUT_S / 100


def hook_worker(recorder: Recorder) -> None:
    """Trace a worker."""
    hook_client(recorder)
    hook_timers(recorder)
    _hook_pipeline(recorder)
    _hook_batches(recorder)
    _hook_draining(recorder)
    _hook_decoding(recorder)


def hook_shard(recorder: Recorder) -> None:
    """Trace a shard."""
    hook_server(recorder)


def grow_batches(added_age: int) -> None:
    """Size batches as if the model had trained on this many more examples."""

    @wraps(BatchSizeGrowth)
    def size_at(call: Call, growth: BatchSizeGrowth, size: int, place: int) -> Any:
        return call(growth, size, place + added_age)


def _hook_pipeline(recorder: Recorder) -> None:
    """Make the trainer wait for the acknowledgments that it needs, or whose outcomes it collects."""
    collected = count(1)

    @wraps(PipelinedLearner)
    def _on_push_acknowledged(call: Call, learner: PipelinedLearner, receipt: object) -> None:
        recorder.end_step(COLLECTOR, ("pushed", recorder.process, learner._acknowledged + 1))
        call(learner, receipt)

    @wraps(PipelinedLearner)
    def _wait_for_acknowledgments(call: Call, learner: PipelinedLearner, pushes: int) -> None:
        recorder.end_step(TRAINER)
        call(learner, pushes)
        if pushes > 0:
            recorder.step.awaits.append(("pushed", recorder.process, pushes))

    @wraps(PipelinedLearner)
    def collect(call: Call, learner: PipelinedLearner) -> Any:
        recorder.end_step(TRAINER)
        outcomes = call(learner)
        recorder.step.awaits += [("pushed", recorder.process, next(collected)) for _ in outcomes]
        return outcomes


def _hook_batches(recorder: Recorder) -> None:
    """Make the trainer wait for each batch, and the reader for space in their queue."""
    read, taken, trained = count(), count(), count(1)
    set_constant(batch_loop, "_IDLE_S", _POLL_S)
    # The number of the trainer's steps at the end of its latest poll that timed out.
    polled_steps: int | None = None

    def traced(batches: Iterator[Ready], depth: int) -> Iterator[Ready]:
        for ready, number in zip(batches, read, strict=False):
            if recorder.slowdown is not None:  # only such a run depends on when the reading happens
                recorder.charge_arrow()
            size = ready.prepared.batch.size
            recorder.end_step(READER, ("read", recorder.process, number), examples=size)
            yield ready
            if number >= depth:
                recorder.step.awaits.append(("taken", recorder.process, number - depth))
        recorder.charge_arrow()
        recorder.end_step(READER)

    @wraps(batch_loop, "Prefetcher")
    def prefetch(call: Call, batches: Iterator[Ready], depth: int, **limits: object) -> Any:
        recorder.charge_arrow()
        recorder.discard_cpu_time()  # of the worker's startup
        return call(traced(batches, depth), depth, **limits)

    @wraps(StreamReader)
    def _start_times(call: Call, *args: object) -> Any:
        """Leave out the preview of the files, which a worker needs only when it opens the stream."""
        start_times = call(*args)
        recorder.charge_arrow()
        recorder.discard_cpu_time()
        return start_times

    @wraps(Prefetcher)
    def next_with_timeout(call: Call, prefetcher: object, timeout_s: float) -> Any:
        nonlocal polled_steps
        if recorder.count_steps(TRAINER) == polled_steps:  # nothing has happened since that poll
            recorder.discard_cpu_time()
        else:
            recorder.end_step(TRAINER)

        ready = call(prefetcher, timeout_s)
        if ready is not IDLE:
            batch = recorder.process, next(taken)
            recorder.append(TRAINER, Step(0.0, (("read", *batch),), (("taken", *batch),)))
        elif timeout_s:
            polled_steps = recorder.count_steps(TRAINER)
        return ready

    @wraps(Ledger)
    def record_outcome(call: Call, ledger: Ledger, prepared: PreparedBatch, result: object) -> Any:
        outcome = call(ledger, prepared, result)
        recorder.end_step(TRAINER, examples=prepared.batch.size)
        if next(trained) == RAMP_BATCHES:
            recorder.restart_background()
        return outcome

    @wraps(batch_loop)
    def _drain_learner(call: Call, *args: object) -> None:
        call(*args)
        recorder.stop_background()  # before the worker closes any connection


def _hook_decoding(recorder: Recorder) -> None:
    """Make a reader wait for the Parquet columns that another worker decodes."""

    @wraps(shared_decoding)
    def _try_to_write(call: Call, file: Path, decode: Call) -> Any:
        def traced() -> Iterator[object]:
            yield from decode()
            recorder.end_step(READER, ("decoded", str(file)))

        return call(file, traced)

    @wraps(shared_decoding)
    def _join_columns(call: Call, files: list[Path]) -> Any:
        recorder.end_step(READER)
        recorder.step.awaits += [("decoded", str(file)) for file in files]
        return call(files)


def _hook_draining(recorder: Recorder) -> None:
    """Make a worker's reader wait until the trainer has read the state of earlier batches, or has trained on them."""
    draining = threading.Event()
    poll_s = batch_loop._QUIET_S
    set_constant(batch_loop, "_QUIET_S", poll_s * (recorder.slowdown or 1))
    set_constant(windows, "_TRAINER_WAIT_S", _POLL_S)

    @wraps(Prefetcher)
    def next_with_timeout(call: Call, prefetcher: object, timeout_s: float) -> Any:
        """Record one poll at the end of a window, after which the trainer notices its last acknowledgment."""
        ready = call(prefetcher, timeout_s)
        if ready is IDLE and timeout_s == batch_loop._QUIET_S and draining.is_set():
            draining.clear()
            recorder.append(TRAINER, Step(0.0, sleep_s=poll_s))
        return ready

    @wraps(Windows)
    def advance(call: Call, aligned: Windows, stage: BatchStage) -> None:
        if stage != "prepared":
            recorder.end_step(
                TRAINER, ("stage", stage, recorder.process, aligned._counts[stage] + 1)
            )
        call(aligned, stage)

    @wraps(Windows)
    def _wait_for(call: Call, aligned: Windows, stage: BatchStage, wanted: int) -> Any:
        recorder.end_step(READER)
        if stage == "acknowledged":
            draining.set()
        if (is_drained := call(aligned, stage, wanted)) and wanted:
            recorder.step.awaits.append(("stage", stage, recorder.process, wanted))
        draining.clear()
        return is_drained
