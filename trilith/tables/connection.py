"""A reader's or writer's view of a running job: its latest state, and the connections to its leaders."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from trilith.base.errors import (
    PositionGapError,
    ResumeError,
    ShardUnavailableError,
    StoreUnavailableError,
)
from trilith.ps.exchange import loop_messages, messages
from trilith.ps.exchange.rounds import call_all_shards
from trilith.ps.net.remote import RemoteShard
from trilith.tables.retries import PASSING_ERRORS, Retries

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.base.errors import TrilithError
    from trilith.cluster.coordinator.loop.reports import LoopState
    from trilith.ps.loop import LoopRead, LoopStep, Position
    from trilith.ps.messages import PulledWeights
    from trilith.tables.admin_link import AdminLink

# The time for one round trip. A step may have hundreds of megabytes, and pings detect a dead peer much sooner.
_ROUND_S = 60.0


class Connection:
    """Sends reads and steps to the current leaders. Any thread may call refresh(), but only one at a time the rest.

    writer: The ID under which refresh() reports to the coordinator, or "" for a reader.
    """

    def __init__(self, admin: AdminLink, clock: Clock, timeout_s: float, writer: str = "") -> None:
        """Fetch the job's state. Raises the errors of AdminLink.call()."""
        self.admin = admin
        self.writer = writer
        self._clock = clock
        self._timeout_s = timeout_s
        # The lock keeps a slow response from replacing a later one.
        self._refreshing = threading.Lock()
        self.state = self.refresh()

        self._shards: tuple[RemoteShard, ...] = ()
        # The leaders and credentials to which `_shards` belong.
        self._connected_to: object = None

    def refresh(self, *, is_leaving: bool = False) -> LoopState:
        with self._refreshing:
            self.state = self.admin.call(
                lambda client: client.heartbeat(self.writer, is_leaving=is_leaving)
            )
            return self.state

    def read(self, read: LoopRead) -> PulledWeights:
        message = loop_messages.encode_read(read)
        return call_all_shards(self._leaders(), message, messages.decode_pulled)

    def send_step(self, step: LoopStep, token: int) -> None:
        message = loop_messages.encode_step(step, token)
        call_all_shards(self._leaders(), message, messages.decode_receipts)

    def new_retries(self) -> Retries:
        return Retries(self._clock, self._timeout_s)

    def retry[T](self, attempt: Callable[[], T], position: Position | None = None) -> T:
        """Repeat a call through failovers, barriers and restarts. The time of a barrier does not count.

        position: The position that the call needs. Raises ResumeError once the tables cannot be there any more.
        """
        retries = self.new_retries()
        while True:
            routing = self.state.routing
            try:
                return attempt()
            except PASSING_ERRORS as error:
                failure: TrilithError = error
            retries.wait_or_raise(failure)

            try:
                state = self.refresh()
            except PASSING_ERRORS:
                continue
            # Ranks that retry a mark during a store outage hold the loop in turn, and must not wait for each other.
            if state.is_held and not isinstance(failure, StoreUnavailableError):
                retries.restart_deadline()
            if position is not None:
                check_history(state, position)
                # A leader that has been replaced shows nothing about the current one.
                if isinstance(failure, PositionGapError) and state.routing == routing:
                    _check_step(state, position, reached=failure.expected)

    def close(self) -> None:
        for shard in self._shards:
            shard.close()
        self._shards = ()
        self._connected_to = None

    def _leaders(self) -> tuple[RemoteShard, ...]:
        """Return the connections to the leaders of the latest state. Raises ShardUnavailableError."""
        state = self.state
        routing = state.routing
        if self._connected_to == (routing, state.access):
            return self._shards

        self.close()
        leaders = [leader for leader in routing.leaders if leader is not None]
        if len(leaders) < routing.shard_count:
            missing = routing.leaders.index(None)
            raise ShardUnavailableError(f"shard {missing}", "its leader is being replaced")

        self._shards = tuple(
            RemoteShard(
                leader.address,
                leader.shard,
                routing.shard_count,
                token=state.access.token,
                tls=state.access.tls,
                clock=self._clock,
                deadline_s=_ROUND_S,
                generation=leader.generation,
            )
            for leader in leaders
        )
        self._connected_to = routing, state.access
        return self._shards


def check_history(state: LoopState, position: Position) -> None:
    """Raise ResumeError if the history of a position has ended."""
    if state.history != position.history:
        raise ResumeError(
            f"the tables have left this loop's state of step {position.step:,}, because they were rolled "
            "back, the job has restarted with changes, or another loop has taken over"
        )


def lost_steps_error(reached: int, step: int) -> ResumeError:
    return ResumeError(
        f"a shard is back at step {reached:,}, but the loop is at step {step:,}, because the shard or "
        "the job has restarted without a standby"
    )


def _check_step(state: LoopState, position: Position, reached: int) -> None:
    """Raise ResumeError unless a writer can still bring a shard from the step `reached` to a position."""
    if reached > position.step:
        raise ResumeError(
            f"another process has trained the tables to step {reached:,}, but this one expects step "
            f"{position.step:,}"
        )
    if not state.has_writer:
        raise lost_steps_error(reached, position.step)
