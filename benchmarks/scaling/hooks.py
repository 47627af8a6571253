"""Wrap each function in which a worker or a shard waits, so that the trace has the event that ends the wait.

The hooks are permanent, so install them only in a forked process. A hook fails if its function is gone or has other
arguments. If a hook is no longer called, the replay misses an event. Only --slow reveals a wait that has no hook.
"""

# ruff: noqa: SLF001
from __future__ import annotations

import math
import threading
from bisect import bisect_left
from collections import Counter
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any
from unittest import mock

from benchmarks.scaling.replay import COLLECTOR, READER, TRAINER, Step
from trilith.ingest.stream import shared_decoding
from trilith.ingest.stream.prefetch import IDLE, Prefetcher
from trilith.ps.net.channel import Channel
from trilith.ps.net.pushes import RequestStream
from trilith.ps.server.alignment import SharedAligner
from trilith.ps.server.turns import TurnOrder
from trilith.ps.shard.alignment import Aligner
from trilith.worker import batch_loop
from trilith.worker.accounting.ledger import Ledger
from trilith.worker.learning.pipeline import PipelinedLearner
from trilith.worker.pacing import windows
from trilith.worker.pacing.windows import Windows
from trilith.worker.stream.batching import BatchSizeGrowth

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator
    from pathlib import Path

    from benchmarks.scaling.recorder import Recorder
    from trilith.ps.messages import Turn
    from trilith.ps.shard.alignment import Report
    from trilith.worker.learning.learners import Ready
    from trilith.worker.stream.preparation import PreparedBatch

    Call = Callable[..., Any]

# The limit on a run, and on any wait in it.
TIMEOUT_S = 1_800


def hook_worker(recorder: Recorder) -> None:
    """Trace a worker."""
    _hook_frames(recorder, is_worker=True)
    _hook_requests(recorder)
    _hook_pipeline(recorder)
    _hook_batches(recorder)
    _hook_reports(recorder)
    _hook_decoding(recorder)


def grow_batches(added_age: int) -> None:
    """Size batches as if the model had trained on this many more examples."""

    @_wraps(BatchSizeGrowth)
    def size_at(call: Call, growth: BatchSizeGrowth, size: int, place: int) -> Any:
        return call(growth, size, place + added_age)


def hook_shard(recorder: Recorder) -> None:
    """Trace a shard. Each request is one step."""
    _hook_frames(recorder, is_worker=False)
    _hook_windows(recorder)

    @_wraps(TurnOrder)
    def apply_in_turn(call: Call, order: TurnOrder, turn: Turn, apply: Call) -> Any:
        """Make a push wait for the previous turn. Only this machine's load would make that wait time out."""
        if turn.after:
            recorder.step.awaits.append(("turn", recorder.process, turn.after))
        if turn.token != turn.after:
            recorder.step.signals.append(("turn", recorder.process, turn.token))
        return call(order, turn._replace(wait_ms=1_000 * TIMEOUT_S), apply)


def _wraps(owner: object, name: str | None = None) -> Callable[[Call], None]:
    """Replace the owner's function that has the hook's name. The hook gets the original as its first argument."""

    def install(hook: Call) -> None:
        bound = partial(hook, getattr(owner, name or hook.__name__))
        setattr(owner, name or hook.__name__, lambda *args, **named: bound(*args, **named))  # noqa: PLW0108  # a partial is no method

    return install


def _worker_thread() -> str:
    return {"prefetch": READER, "pushes": COLLECTOR}.get(threading.current_thread().name, TRAINER)


def _hook_frames(recorder: Recorder, *, is_worker: bool) -> None:
    """Make the receiver of a frame wait for its sender."""
    frames: Counter[Hashable] = Counter()

    def next_frame(sender: Hashable, receiver: Hashable) -> Hashable:
        frames[sender, receiver] += 1
        return "frame", sender, receiver, frames[sender, receiver]

    @_wraps(Channel)
    def send(call: Call, channel: Channel, messages: object) -> None:
        socket = channel._socket
        recorder.step.signals.append(next_frame(socket.getsockname(), socket.getpeername()))
        call(channel, messages)

    @_wraps(Channel)
    def write(call: Call, channel: Channel, data: bytes) -> None:
        recorder.end_step(_worker_thread() if is_worker else id(channel))
        call(channel, data)

    @_wraps(Channel)
    def receive(call: Call, channel: Channel) -> Any:
        messages, socket = call(channel), channel._socket
        recorder.step.awaits.append(next_frame(socket.getpeername(), socket.getsockname()))
        return messages


def _hook_requests(recorder: Recorder) -> None:
    """Make a request's sender wait for its caller, and its caller for the response. These may be different threads."""
    numbers = count()
    # The keys are the IDs of requests, of pending requests, and of channels.
    queued: dict[int, Hashable] = {}
    responses: dict[int, list[Hashable]] = {}
    latest_response: dict[int, list[Hashable]] = {}

    @_wraps(RequestStream)
    def add(call: Call, stream: RequestStream, request: object, decode: Call) -> Any:
        def decode_response(message: object) -> Any:
            response[:] = latest_response[id(stream._channel)] = recorder.step.awaits[-1:]
            return decode(message)

        response: list[Hashable] = []
        queued[id(request)] = "queued", recorder.process, next(numbers)
        recorder.end_step(_worker_thread(), queued[id(request)])
        pending = call(stream, request, decode_response)
        responses[id(pending)] = response
        return pending

    @_wraps(Channel)
    def send(call: Call, channel: Channel, requests: list[object]) -> None:
        recorder.step.awaits += [queued.pop(id(request)) for request in requests]
        recorder.step.awaits += latest_response.get(id(channel), [])
        call(channel, requests)

    @_wraps(RequestStream)
    def wait_for(call: Call, stream: RequestStream, pending: object) -> Any:
        recorder.end_step(_worker_thread())
        result = call(stream, pending)
        recorder.step.awaits += responses[id(pending)]
        return result


def _hook_pipeline(recorder: Recorder) -> None:
    """Make the trainer wait for the acknowledgments that it needs, or whose outcomes it collects."""
    collected = count(1)

    @_wraps(PipelinedLearner)
    def _on_push_acknowledged(call: Call, learner: PipelinedLearner, receipt: object) -> None:
        recorder.end_step(COLLECTOR, ("pushed", recorder.process, learner._acknowledged + 1))
        call(learner, receipt)

    @_wraps(PipelinedLearner)
    def _wait_for_acknowledgments(call: Call, learner: PipelinedLearner, pushes: int) -> None:
        recorder.end_step(TRAINER)
        call(learner, pushes)
        if pushes > 0:
            recorder.step.awaits.append(("pushed", recorder.process, pushes))

    @_wraps(PipelinedLearner)
    def collect(call: Call, learner: PipelinedLearner) -> Any:
        recorder.end_step(TRAINER)
        outcomes = call(learner)
        recorder.step.awaits += [("pushed", recorder.process, next(collected)) for _ in outcomes]
        return outcomes


def _hook_batches(recorder: Recorder) -> None:
    """Make the trainer wait for each batch, and the reader for space in their queue."""
    read, taken = count(), count()

    def traced(batches: Iterator[Ready], depth: int) -> Iterator[Ready]:
        for ready, number in zip(batches, read, strict=False):
            recorder.add_pool_cpu_time()
            size = ready.prepared.batch.size
            recorder.end_step(READER, ("read", recorder.process, number), examples=size)
            yield ready
            if number >= depth:
                recorder.step.awaits.append(("taken", recorder.process, number - depth))
        recorder.add_pool_cpu_time()
        recorder.end_step(READER)

    @_wraps(batch_loop, "Prefetcher")
    def prefetch(call: Call, batches: Iterator[Ready], depth: int) -> Any:
        recorder.add_pool_cpu_time()
        recorder.discard_cpu_time()  # of the worker's startup
        return call(traced(batches, depth), depth)

    @_wraps(Prefetcher)
    def next_with_timeout(call: Call, prefetcher: object, timeout_s: float) -> Any:
        recorder.end_step(TRAINER)
        if (ready := call(prefetcher, timeout_s)) is not IDLE:
            batch = recorder.process, next(taken)
            recorder.append(TRAINER, Step(0.0, (("read", *batch),), (("taken", *batch),)))
        recorder.discard_cpu_time()
        return ready

    @_wraps(Ledger)
    def record_outcome(call: Call, ledger: Ledger, prepared: PreparedBatch, result: object) -> Any:
        trained = call(ledger, prepared, result)
        recorder.end_step(TRAINER, examples=prepared.batch.size)
        return trained


def _hook_decoding(recorder: Recorder) -> None:
    """Make a reader wait for the Parquet columns that another worker decodes."""

    @_wraps(shared_decoding)
    def _try_to_write(call: Call, file: Path, decode: Call) -> Any:
        def traced() -> Iterator[object]:
            yield from decode()
            recorder.end_step(READER, ("decoded", str(file)))

        return call(file, traced)

    @_wraps(shared_decoding)
    def _join_columns(call: Call, files: list[Path]) -> Any:
        recorder.end_step(READER)
        recorder.step.awaits += [("decoded", str(file)) for file in files]
        return call(files)


class _Reports:
    """Names a progress report alike in its worker and in the shard. A report keeps its name until it is granted."""

    def __init__(self) -> None:
        self._granted: Counter[Hashable] = Counter()

    def sent(self, report: Report) -> Hashable:
        return "report", report.reader, report.state, self._granted[report.reader, report.state]

    def grant(self, report: Report) -> Hashable:
        self._granted[report.reader, report.state] += 1
        return "granted", self.sent(report)


def _hook_reports(recorder: Recorder) -> None:
    """Make a worker wait for its windows of event time, and its reader for the training of earlier windows."""
    reports, totals = _Reports(), {"started": [0], "acknowledged": [0]}
    # Keep-alive reports and repeated polls would grow with this machine's load, so neither counts.
    mock.patch.object(windows, "_REPORT_EVERY_S", math.inf).start()
    draining, poll_s = threading.Event(), batch_loop._QUIET_S
    mock.patch.object(batch_loop, "_QUIET_S", poll_s * (recorder.slowdown or 1)).start()

    @_wraps(Prefetcher)
    def next_with_timeout(call: Call, prefetcher: object, timeout_s: float) -> Any:
        """Record one poll at the end of a window, after which the trainer notices its last acknowledgment."""
        ready = call(prefetcher, timeout_s)
        if ready is IDLE and timeout_s == batch_loop._QUIET_S and draining.is_set():
            draining.clear()
            recorder.append(TRAINER, Step(0.0, sleep_s=poll_s))
        return ready

    @_wraps(Windows)
    def _report_progress(call: Call, aligned: Windows, report: Report, wait_s: float) -> Any:
        recorder.end_step(_worker_thread(), reports.sent(report))
        if (window := call(aligned, report, wait_s)) is None:
            recorder.discard_cpu_time()
        else:
            recorder.step.awaits.append(reports.grant(report))
        return window

    @_wraps(Windows)
    def advance(call: Call, aligned: Windows, stage: str, records: int) -> None:
        totals[stage].append(totals[stage][-1] + records)
        recorder.end_step(TRAINER, (stage, recorder.process, totals[stage][-1]))
        call(aligned, stage, records)

    @_wraps(Windows)
    def _wait_for(call: Call, aligned: Windows, stage: str, wanted: int) -> Any:
        recorder.end_step(READER)
        if stage == "acknowledged":
            draining.set()
        if (is_drained := call(aligned, stage, wanted)) and wanted:
            total = totals[stage][bisect_left(totals[stage], wanted)]
            recorder.step.awaits.append((stage, recorder.process, total))
        draining.clear()
        recorder.discard_cpu_time()
        return is_drained


def _hook_windows(recorder: Recorder) -> None:
    """Open a window once all workers have reported, and its barrier once all have read their state."""
    reports = _Reports()
    latest: dict[Hashable, Hashable] = {}
    before_window: list[Hashable] = []
    at_barrier: list[Hashable] = []

    @_wraps(Aligner)
    def _open_window(call: Call, *args: object) -> None:
        before_window[:] = latest.values()
        at_barrier.clear()
        call(*args)

    @_wraps(SharedAligner)
    def report(call: Call, aligner: SharedAligner, report: Report, *args: object) -> Any:
        sent = latest[report.reader] = reports.sent(report)
        if report.state == "read":
            at_barrier.append(sent)
        if (window := call(aligner, report, *args)) is None:
            recorder.discard_cpu_time()
        else:
            recorder.step.awaits += sent, *(at_barrier if report.state == "read" else before_window)
            recorder.end_step((report.reader, report.state), reports.grant(report))
        return window
