"""Apply the requests of frames to a shard, and park those that must wait for a turn or a window.

The service never waits for other workers, so one thread can serve them all. It has no socket, and is not thread-safe.
"""

from __future__ import annotations

import heapq
import logging
from collections import defaultdict
from dataclasses import dataclass, field, replace
from itertools import count
from typing import TYPE_CHECKING, Protocol

from trilith.base.errors import CorruptMessageError, PsError, ShardFaultError
from trilith.ps.exchange import loop_messages, messages
from trilith.ps.exchange.frames import Frame, Kind, write_frame

if TYPE_CHECKING:
    from collections.abc import Hashable

    from trilith.base.clock import Clock
    from trilith.ps.exchange.frames import Message, Pieces
    from trilith.ps.net.data import Call, ShardData
    from trilith.ps.net.messages import TargetShard

logger = logging.getLogger(__name__)

_CALLS: dict[int, Call] = {
    Kind.PULL: "pull",
    Kind.PUSH: "push",
    Kind.REPORT: "align",
    Kind.LOOP_READ: "pull",
}
# The event that parked reports wait for. Parked pushes wait for the token of the previous turn.
_NEW_WINDOW = "window"


class Sender(Protocol):
    """The client of a connection, whose frames all address `target`."""

    target: TargetShard

    def respond(self, frame: Pieces) -> None:
        """Send the response to the client's latest frame, unless the client has left."""
        ...


@dataclass(slots=True, eq=False)
class _Exchange:
    """A frame's requests, and the responses so far. The last two fields are set once a request has had to wait."""

    sender: Sender
    requests: list[Message]
    responses: list[Message] = field(default_factory=list)
    due_s: float | None = None
    awaited: Hashable | None = None


class FrameService:
    """Gives each frame one response, at once or during a later call of this object."""

    def __init__(self, data: ShardData, clock: Clock) -> None:
        self._data = data
        self._clock = clock
        # The parked exchanges by the event that they wait for, and the events that have happened since they ran.
        self._parked = defaultdict[object, list[_Exchange]](list)
        self._happened: list[Hashable] = []
        # A heap of the deadlines. It may still hold exchanges that have ended.
        self._deadlines: list[tuple[float, int, _Exchange]] = []
        self._order = count()
        self._alignment_version = -1

    def serve(self, sender: Sender, data: memoryview) -> bool:
        """Apply a frame's requests in order, and return whether the frame was intact.

        If a request fails, its error is the only response, and the later ones do not run.
        """
        try:
            requests = Frame(data).messages()
        except PsError as error:
            reject(sender, "push", error)
            return False
        self._run(_Exchange(sender, requests, []))
        if self._happened:
            self._resume_released()
        return True

    def end_overdue_waits(self) -> float | None:
        """Respond to the overdue requests. Return the seconds until the next deadline, or None if no request is parked."""
        deadlines = self._deadlines
        while deadlines:
            due_s, _, exchange = deadlines[0]
            if exchange.awaited is None:
                heapq.heappop(deadlines)
                continue
            left_s = due_s - self._clock.monotonic_s()
            if left_s > 0:
                return left_s

            waiting = self._parked[exchange.awaited]
            waiting.remove(exchange)
            if not waiting:
                del self._parked[exchange.awaited]
            self._run(exchange)
            self._resume_released()
        return None

    def _resume_released(self) -> None:
        while self._happened:
            for exchange in self._parked.pop(self._happened.pop(), ()):
                self._run(exchange)

    def _run(self, exchange: _Exchange) -> None:
        """Apply the requests that have no response yet, and respond unless one of them is parked."""
        sender = exchange.sender
        responses = exchange.responses
        requests = exchange.requests[len(responses) :]
        exchange.awaited = None
        call = _CALLS.get(requests[0].kind, "push")
        try:
            shard, shards, generation = sender.target
            self._data.check_can_serve(shard, shards, call, generation)
            for request in requests:
                response = self._apply(exchange, request)
                if response is None:
                    return
                responses.append(response)
            frame = write_frame(responses)
        except Exception as error:  # noqa: BLE001  # each is logged, and raised at the other end
            reject(sender, call, error)
        else:
            sender.respond(frame)

    def _apply(self, exchange: _Exchange, request: Message) -> Message | None:
        """Return the response to a request, or park its exchange and return None."""
        if request.kind == Kind.PULL:
            fids, dense = messages.decode_pull(request)
            return messages.encode_pulled(self._data.pull(fids, dense=dense))
        if request.kind == Kind.PUSH:
            return self._apply_push(exchange, request)
        if request.kind == Kind.REPORT:
            return self._apply_report(exchange, request)
        if request.kind == Kind.LOOP_READ:
            return messages.encode_pulled(self._data.loop_read(loop_messages.decode_read(request)))
        if request.kind == Kind.LOOP_STEP:
            step, token = loop_messages.decode_step(request)
            return messages.encode_receipt(self._data.loop_step(step, token))
        raise CorruptMessageError(f"a message of kind {request.kind} is no request")

    def _apply_push(self, exchange: _Exchange, request: Message) -> Message | None:
        push = messages.decode_push(request)
        turn = push.turn
        if turn is None:
            return messages.encode_receipt(self._data.push(push))

        push.turn = turn._replace(wait_ms=0)
        receipt = self._data.push(push)
        if not receipt.is_early:
            self._happened.append(turn.token)
        elif self._park(exchange, turn.after, turn.wait_ms / 1_000):
            return None
        return messages.encode_receipt(receipt)

    def _apply_report(self, exchange: _Exchange, request: Message) -> Message | None:
        report, wait_s = messages.decode_report(request)
        is_repeated = exchange.due_s is not None
        if is_repeated and report.membership is not None:
            report = replace(report, membership=None)  # it would register the worker again

        window = self._data.align(report, 0.0)
        version = self._data.alignment_version()
        if version != self._alignment_version:
            self._alignment_version = version
            self._happened.append(_NEW_WINDOW)
        if window is None and self._park(exchange, _NEW_WINDOW, wait_s):
            return None
        return messages.encode_window(window)

    def _park(self, exchange: _Exchange, event: Hashable, wait_s: float) -> bool:
        """Keep an exchange until an event happens, and return True. Return False if it has waited for `wait_s`."""
        now_s = self._clock.monotonic_s()
        if exchange.due_s is None:
            exchange.due_s = now_s + wait_s
            heapq.heappush(self._deadlines, (exchange.due_s, next(self._order), exchange))
        if now_s >= exchange.due_s:
            return False
        exchange.awaited = event
        self._parked[event].append(exchange)
        return True


def reject(sender: Sender, call: Call, error: Exception) -> None:
    """Respond to a frame with an error."""
    sender.respond(write_frame([messages.encode_rejection(report_error(call, error))]))


def report_error(call: Call, error: Exception) -> PsError:
    """Log a failed call, and return the error for its client."""
    if isinstance(error, PsError):
        logger.info("%s rejected: %s", call, error)
        return error
    logger.error("%s failed", call, exc_info=error)
    return ShardFaultError(call, f"{type(error).__name__}: {error}")
