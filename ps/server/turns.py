"""The shard's side of workers that take turns at one stream (docs/design/turns.md).

None of this state is saved. Offsets alone ensure that a record is applied once, and the workers meet again after a failover.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import TYPE_CHECKING

from trilith.ps.messages import PushReceipt, Rotation
from trilith.ps.stream import max_positions

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.messages import Arrival, Turn

# More than one token is kept, so that a late push of an earlier rotation does not block the current one.
_RECENT_TOKENS = 64


class TurnOrder:
    """Applies pushes in the order of their turns. Thread-safe.

    Each batch has a positive token, which all workers compute alike. A push's Turn holds the token of the previous
    batch (`after`, or 0 for the first batch) and its own (`token`). If the two are equal, the push waits for its turn
    but does not end it. Workers use this for all but the last part of a split batch, and for empty pushes that only
    wait. A worker that gets an early receipt sends its push again.
    """

    def __init__(self) -> None:
        # The tokens of the turns that have ended, newest first.
        self._tokens: deque[int] = deque(maxlen=_RECENT_TOKENS)
        self._changed = threading.Condition()

    def apply_in_turn(self, turn: Turn, apply: Callable[[], PushReceipt]) -> PushReceipt:
        """Call `apply` once the previous turn has ended, or return an early receipt after the turn's wait."""

        def is_due() -> bool:
            return not turn.after or turn.after in self._tokens

        with self._changed:
            if not self._changed.wait_for(is_due, turn.wait_ms / 1_000):
                return PushReceipt(applied=False, is_early=True)

        # The condition need not be held here, because the next batch waits until this token is added below.
        receipt = apply()
        ends_turn = turn.token != turn.after
        if ends_turn:
            with self._changed:
                self._tokens.appendleft(turn.token)
                self._changed.notify_all()
        return receipt


class Meeting:
    """Starts a rotation once every worker has either arrived since the last one, or finished. Thread-safe.

    A worker sends an Arrival with a higher `attempt` each time that it wants to start. `start` is a hash of the offsets
    at which it would start, or None if it has finished. It repeats that arrival until it gets a Rotation, and also
    while it waits for a turn. If the rotation is over, the worker reads the shards' offsets again and sends a new
    arrival. A rotation is over from the outset if its workers have read different offsets.

    `counted` holds the offsets that a worker's metrics cover. All workers get the maximum, so a replayed record counts
    once.

    A repeated arrival is equal to the stored one and never replaces it. So `_latest` and `_agreed` hold the same object
    for a worker exactly if it has made no new attempt since the rotation started.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._generation = -1
        # Each worker's latest arrival, and those with which the latest rotation started.
        self._latest: dict[int, Arrival] = {}
        self._agreed: dict[int, Arrival] = {}

    def arrive(self, arrival: Arrival, wait_s: float) -> Rotation | None:
        """Return the worker's rotation, or None if it has not started. An arrival may be repeated."""
        with self._changed:
            # A higher generation is a new assignment of the partitions, which voids all earlier arrivals.
            if arrival.generation > self._generation:
                self._generation = arrival.generation
                self._latest = {}
                self._agreed = {}

            previous = self._latest.get(arrival.member)
            is_new = previous is None or previous.attempt < arrival.attempt
            if is_new and arrival.generation == self._generation:
                self._latest[arrival.member] = arrival
                has_everyone_arrived = len(self._latest) == arrival.members
                if has_everyone_arrived and all(map(self._is_ready, self._latest.values())):
                    self._agreed = dict(sorted(self._latest.items()))
                    self._changed.notify_all()

            return self._changed.wait_for(lambda: self._rotation_of(arrival), wait_s)

    def _is_ready(self, arrival: Arrival) -> bool:
        """Return whether a worker has finished, or has arrived again since the last rotation started."""
        has_finished = arrival.start is None
        return has_finished or arrival is not self._agreed.get(arrival.member)

    def _rotation_of(self, arrival: Arrival) -> Rotation | None:
        """Return the rotation that started with this arrival, if it is the latest one."""
        agreed = self._agreed.values()
        participants = [worker for worker in agreed if worker.start is not None]
        if arrival not in participants:
            return None

        offsets_differ = any(worker.start != arrival.start for worker in participants)
        has_anyone_left = any(worker is not self._latest[worker.member] for worker in participants)
        return Rotation(
            # Each rotation needs a new attempt, so this sum identifies it.
            number=sum(worker.attempt for worker in agreed),
            rank=participants.index(arrival),
            workers=len(participants),
            is_over=offsets_differ or has_anyone_left,
            counted=max_positions(worker.counted for worker in agreed),
        )
