"""Delta-encoded heartbeats, in which each message carries only the changes since an earlier exchange.

Each delta identifies the earlier exchange that it is relative to. If the coordinator does not have that
exchange, for example after a restart, the worker immediately resends the full heartbeat.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import JobBusyError
from trilith.worker.reporting.deltas import Delta, apply_delta, compute_delta

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.worker.reporting.heartbeat import DesiredWorkerState, WorkerHeartbeat

# The worker's process ID string, and a number that increases with each heartbeat.
_ExchangeId = tuple[str, int]


class HeartbeatDelta(NamedTuple):
    """A heartbeat encoded as the changes since the earlier heartbeat `base`, or in full if that is None."""

    worker: int
    exchange: _ExchangeId
    base: _ExchangeId | None
    # Whether the worker got the response to `base`. If not, the coordinator must send its instructions in full.
    has_response: bool
    delta: Delta | None


class DesiredDelta(NamedTuple):
    """The coordinator's response to a heartbeat, with only the changes to the worker's instructions.

    is_accepted: False if the coordinator lacks the earlier heartbeat that this one was encoded against.
    busy: Why the coordinator rejects heartbeats for now. An exception would cost far more CPU in Ray.
    """

    is_accepted: bool
    delta: Delta | None = None
    busy: str | None = None


@dataclass(frozen=True, slots=True)
class _Exchange:
    """A heartbeat and the response to it. `desired` is None if the worker did not get that response."""

    id: _ExchangeId | None = None
    heartbeat: WorkerHeartbeat | None = None
    desired: DesiredWorkerState | None = None


# Both sides always know this empty exchange. A delta from it holds the whole message.
_NO_BASE = _Exchange()


class DeltaSender:
    """Sends a worker's heartbeats as deltas through `send`, and decodes the responses. Not thread-safe."""

    def __init__(self, send: Callable[[HeartbeatDelta], DesiredDelta]) -> None:
        self._send = send
        self._sent = 0
        # The latest exchange whose response arrived.
        self._last = _NO_BASE
        # This list holds the latest exchange if its response did not arrive, and is empty otherwise.
        self._unanswered: list[_Exchange] = []

    def worker_heartbeat(self, heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        """Send a heartbeat, and return the instructions. Raises JobBusyError if the coordinator rejects it."""
        self._sent += 1
        exchange = heartbeat.process, self._sent
        # Try the bases from the newest to the empty one, until the coordinator knows one. A slow coordinator probably
        # received the unanswered heartbeat, and resending its changes would add load.
        bases = [*self._unanswered, self._last, _NO_BASE]
        self._unanswered = [_Exchange(exchange, heartbeat)]

        for base in bases:
            delta = compute_delta(base.heartbeat, heartbeat)
            has_response = base.desired is not None
            response = self._send(
                HeartbeatDelta(heartbeat.worker, exchange, base.id, has_response, delta)
            )
            if response.busy is not None:
                raise JobBusyError(response.busy)
            if response.is_accepted:
                desired: DesiredWorkerState = apply_delta(base.desired, response.delta)
                self._last = _Exchange(exchange, heartbeat, desired)
                self._unanswered = []
                return desired
        raise JobBusyError("the coordinator rejected the heartbeat even when it was sent in full")


class DeltaReceiver:
    """Decodes the delta-encoded heartbeats of all workers for the coordinator. Thread-safe."""

    def __init__(self, respond: Callable[[WorkerHeartbeat], DesiredWorkerState]) -> None:
        self._respond = respond
        # By worker: the latest exchange, and its base, on which the worker builds if its next request is lost too.
        self._known: dict[int, tuple[_Exchange, ...]] = {}

    def receive(self, request: HeartbeatDelta) -> DesiredDelta:
        """Decode a delta-encoded heartbeat, and return the changes to the worker's instructions."""
        known = (_NO_BASE, *self._known.get(request.worker, ()))
        base = next((entry for entry in known if entry.id == request.base), None)
        if base is None:
            return DesiredDelta(is_accepted=False)

        heartbeat = apply_delta(base.heartbeat, request.delta)
        try:
            desired = self._respond(heartbeat)
        except JobBusyError as error:
            return DesiredDelta(is_accepted=False, busy=str(error))

        self._known[request.worker] = _Exchange(request.exchange, heartbeat, desired), base
        known_desired = base.desired if request.has_response else None
        return DesiredDelta(is_accepted=True, delta=compute_delta(known_desired, desired))
