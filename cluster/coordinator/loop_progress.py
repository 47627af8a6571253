"""Derive the progress of the user's own training loop from the shards, because such a loop sends no heartbeats."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.ps.loop import LOOP

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.ps.server.port import ShardServerStatus

# Events can trigger polls in quick succession, between which a rate would be noise.
_SHORTEST_PERIOD_S = 0.5


@dataclass(frozen=True, slots=True)
class LoopProgress:
    """The steps that all shards have applied, the examples in them, and the recent rate of examples."""

    steps: int = 0
    examples: int = 0
    examples_per_s: float = 0.0


class LoopMeter:
    """Turns polls of the shard leaders into `progress`, which any thread may read."""

    def __init__(self, steps: int) -> None:
        """Start at the step of the checkpoint that the job resumes from."""
        self.progress = LoopProgress(steps)
        # The monotonic time and the count of examples at the start of the current period.
        self._period_start: tuple[float, int] | None = None

    def observe(self, leaders: Collection[ShardServerStatus], polled_s: float) -> None:
        """Record a poll to which all leaders have responded."""
        steps = min(leader.positions.get(LOOP, 0) for leader in leaders)
        examples = min(leader.examples for leader in leaders)

        rate = self.progress.examples_per_s
        began_s, examples_before = self._period_start or (polled_s, examples)
        if polled_s - began_s >= _SHORTEST_PERIOD_S:
            # A rollback lowers the count.
            rate = max(examples - examples_before, 0) / (polled_s - began_s)
            began_s = polled_s
            examples_before = examples

        self._period_start = began_s, examples_before
        self.progress = LoopProgress(steps, examples, rate)
