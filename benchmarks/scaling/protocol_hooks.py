"""Trace the waits between workers and shards: for frames, for turns and for windows of event time.

Both ends name a frame after the addresses of its sender and its receiver, and its number on that connection.
"""

# ruff: noqa: SLF001
from __future__ import annotations

import math
import time
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from benchmarks.scaling.replay import TRAINER, Step
from benchmarks.scaling.wrapping import TIMEOUT_S, set_constant, worker_thread, wraps
from trilith.ps.exchange import messages
from trilith.ps.exchange.rounds import _Round
from trilith.ps.net.frame_server import _Connection
from trilith.ps.net.frame_service import FrameService
from trilith.ps.net.link import Link
from trilith.ps.server.alignment import SharedAligner
from trilith.ps.server.turns import TurnOrder
from trilith.ps.shard.alignment import BARRIER_PASSED, Aligner
from trilith.worker.pacing import turn_client, windows
from trilith.worker.pacing.windows import _READER_WAIT_S, _TRAINER_WAIT_S, Windows

if TYPE_CHECKING:
    from collections.abc import Hashable

    from benchmarks.scaling.recorder import Recorder
    from benchmarks.scaling.wrapping import Call
    from trilith.ps.exchange.frames import Pieces
    from trilith.ps.messages import Turn
    from trilith.ps.net.channel import Channel
    from trilith.ps.shard.alignment import Report
    from trilith.worker.stream.pacing import BatchStage

# A request waits this long for its turn or its window, so that this machine's load does not make the worker repeat it.
_WAIT_S = TIMEOUT_S // 10


@dataclass(slots=True)
class _Traffic:
    """The frames of one connection so far.

    reader: In a worker, the thread that has read the latest response.
    cpu_s, is_report: In a shard, the CPU time of the current request so far, and whether that is a window report.
    """

    worker: Hashable
    shard: Hashable
    requests: int = 0
    responses: int = 0
    reader: str | None = None
    cpu_s: float = 0.0
    is_report: bool = False

    def request(self, number: int) -> Hashable:
        return "frame", self.worker, self.shard, number

    def response(self, number: int) -> Hashable:
        return "frame", self.shard, self.worker, number

    def reception(self, number: int) -> Hashable:
        """Return the event that the worker has read a response."""
        return "received", self.worker, self.shard, number


def hook_client(recorder: Recorder) -> None:
    """Trace a worker's requests."""
    set_constant(turn_client, "_REMOTE_WAIT_MS", 1_000 * _WAIT_S)
    _hook_links(recorder)
    _hook_reports(recorder)


def _hook_links(recorder: Recorder) -> None:
    """Make a frame wait for the previous response, and a thread for the responses that it or another thread reads."""
    links: dict[Link, _Traffic] = {}
    # The receptions of the responses to each thread's frames since it began a round, and those that each round needs.
    expected: dict[str, list[Hashable]] = defaultdict(list)
    needed: WeakKeyDictionary[_Round, list[Hashable]] = WeakKeyDictionary()

    def connected(link: Link) -> _Traffic:
        link._has_connected_or_ended.wait()
        if link._channel is None:
            raise ConnectionError("a worker cannot connect to a shard")
        socket = link._channel._socket
        return links.setdefault(link, _Traffic(socket.getsockname(), socket.getpeername()))

    @wraps(Link)
    def send(call: Call, link: Link, frame: Pieces) -> Any:
        traffic = links.get(link) or connected(link)
        thread = worker_thread()
        traffic.requests += 1
        number = traffic.requests
        expected[thread].append(traffic.reception(number))

        is_link_free = traffic.responses == number - 1 and traffic.reader in (None, thread)
        if is_link_free:
            recorder.end_step(thread, traffic.request(number))
        else:  # the frame is queued until the previous response has been read
            queued = "queued", traffic.request(number)
            leaving = Step(0.0, (queued, traffic.reception(number - 1)), (traffic.request(number),))
            recorder.end_step(thread, queued)
            recorder.append(traffic.shard, leaving)
        return call(link, frame)

    @wraps(Link)
    def _receive_oldest(call: Call, link: Link, channel: Channel) -> None:
        traffic = links[link]
        traffic.reader = worker_thread()
        traffic.responses += 1
        recorder.end_step(traffic.reader)
        recorder.step.awaits.append(traffic.response(traffic.responses))
        recorder.step.signals.append(traffic.reception(traffic.responses))
        call(link, channel)

    @wraps(_Round, "__init__")
    def start(call: Call, started: _Round, *args: object) -> None:
        needed[started] = expected[worker_thread()] = []
        call(started, *args)
        del expected[worker_thread()]

    @wraps(_Round)
    def responses(call: Call, started: _Round) -> Any:
        result = call(started)
        recorder.end_step(worker_thread())
        recorder.step.awaits += needed[started]
        return result


def _hook_reports(recorder: Recorder) -> None:
    """Measure a worker's window reports, and make a batch's push wait for the barrier of its window."""
    set_constant(windows, "_REPORT_EVERY_S", math.inf)
    # The numbers of the batches whose windows have a barrier, and the number of batches that responses have permitted.
    at_barrier: set[int] = set()
    permitted = 0

    @wraps(Windows)
    def _report_progress(call: Call, aligned: Windows, report: Report, wait_s: float) -> Any:
        nonlocal permitted
        began_s = time.thread_time()
        window = call(aligned, report, wait_s and _WAIT_S)
        recorder.report_costs_s.append(time.thread_time() - began_s)

        recorder.step.poll_s = _READER_WAIT_S if report.state == "waiting" else _TRAINER_WAIT_S
        batches = range(permitted + 1, aligned._reported + 1)
        permitted = aligned._reported
        events = [("permitted", recorder.process, batch) for batch in batches]
        recorder.end_step(worker_thread(), *events)
        return window

    @wraps(Windows)
    def advance(call: Call, aligned: Windows, stage: BatchStage) -> None:
        if stage == "prepared" and aligned._window is not None and aligned._window.has_barrier:
            at_barrier.add(aligned._counts[stage] + 1)
        call(aligned, stage)

    @wraps(Windows)
    def may_push(call: Call, aligned: Windows) -> Any:
        if aligned._permitted + 1 not in at_barrier:
            return call(aligned)
        recorder.end_step(TRAINER)
        if is_permitted := call(aligned):
            recorder.step.awaits.append(("permitted", recorder.process, aligned._permitted))
        return is_permitted


def hook_server(recorder: Recorder) -> None:
    """Trace a shard. Each connection is a thread of the trace, and each attempt to serve a frame is a step."""
    set_constant(messages, "_LONGEST_WAIT_MS", 1_000 * _WAIT_S)
    connections: dict[_Connection, _Traffic] = {}
    # The connection whose frame the shard is serving.
    served: list[_Traffic] = []
    _hook_windows(recorder, served)

    @wraps(FrameService)
    def serve(call: Call, service: FrameService, sender: _Connection, data: memoryview) -> Any:
        if (traffic := connections.get(sender)) is None:
            socket = sender.channel._socket
            traffic = connections[sender] = _Traffic(socket.getpeername(), socket.getsockname())
            recorder.restart_background()
        traffic.requests += 1
        recorder.frame_bytes[traffic.request(traffic.requests)] = len(data)
        return call(service, sender, data)

    @wraps(FrameService)
    def _run(call: Call, service: FrameService, exchange: Any) -> None:
        traffic = connections[exchange.sender]
        served[:] = [traffic]
        recorder.step.awaits.append(traffic.request(traffic.requests))
        call(service, exchange)
        if exchange.awaited is not None:  # it is parked
            traffic.cpu_s += recorder.end_step(traffic.worker)

    @wraps(_Connection)
    def respond(call: Call, connection: _Connection, frame: Pieces) -> None:
        traffic = connections[connection]
        response = traffic.response(traffic.requests)
        recorder.frame_bytes[response] = sum(map(len, frame))
        cpu_s = traffic.cpu_s + recorder.end_step(traffic.worker, response)
        traffic.cpu_s = 0.0
        if traffic.is_report:
            recorder.report_costs_s.append(cpu_s)
        call(connection, frame)

    @wraps(TurnOrder)
    def apply_in_turn(call: Call, order: TurnOrder, turn: Turn, apply: Call) -> Any:
        receipt = call(order, turn, apply)
        if receipt.is_early:
            return receipt
        # A frame may have several pushes, of which one waits for the turn that another has ended.
        previous = "turn", recorder.process, turn.after
        if turn.after and previous not in recorder.step.signals:
            recorder.step.awaits.append(previous)
        if turn.token != turn.after:
            recorder.step.signals.append(("turn", recorder.process, turn.token))
        return receipt


def _hook_windows(recorder: Recorder, served: list[_Traffic]) -> None:
    """Make the response to a report wait for the reports that have opened its window or its barrier."""
    latest: dict[Hashable, Hashable] = {}
    before_window: list[Hashable] = []
    before_barrier: list[Hashable] = []

    @wraps(Aligner)
    def _open_window(call: Call, *args: object) -> None:
        before_window[:] = latest.values()
        call(*args)

    @wraps(Aligner)
    def _open_barrier(call: Call, aligner: Aligner) -> None:
        if aligner._workers.at_barrier:
            before_barrier[:] = latest.values()
        call(aligner)

    @wraps(SharedAligner)
    def report(call: Call, aligner: SharedAligner, report: Report, *args: object) -> Any:
        [traffic] = served
        traffic.is_report = True
        latest[report.reader] = traffic.request(traffic.requests)
        if (window := call(aligner, report, *args)) is not None:
            is_window = report.state == "waiting" and window != BARRIER_PASSED
            recorder.step.awaits += before_window if is_window else before_barrier
        return window
