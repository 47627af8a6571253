"""Decide which model versions carry a model's large layers (docs/design/replicas.md#layers)."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ps.server.port import ShardServerStatus

# A young model changes quickly, so its layers also sync whenever its count of examples has grown by this factor.
_GROWTH = 4 / 3
# A run spends at most this many bytes per replica on those early syncs, which is five seconds of a gigabit link.
_EARLY_BYTES = 640_000_000
# A failed sync is repeated after this time, so that an unreachable shard does not make the others send in every version.
_RETRY_S = 2.0


class LayerSchedule:
    """The times at which layers of `size_bytes` sync: at an interval, at milestones, and early in training."""

    def __init__(self, size_bytes: int, interval_s: float) -> None:
        self._interval_s = interval_s
        self._early_syncs_left = _EARLY_BYTES // max(size_bytes, 1)
        self._due_s = float("-inf")
        # The count of examples and the milestone at the last sync.
        self._examples = 0
        self._milestone: object = None

    def begin_if_due(self, now_s: float, examples: int, milestone: object) -> bool:
        """Return whether the layers sync now, and if so schedule the next time.

        milestone: A value that changes whenever replicas need the layers at once.
        """
        is_due = now_s >= self._due_s or milestone != self._milestone
        if not is_due:
            has_grown = examples > _GROWTH * self._examples
            if not has_grown or self._early_syncs_left <= 0:
                return False
            self._early_syncs_left -= 1

        self._due_s = now_s + self._interval_s
        self._examples = examples
        self._milestone = milestone
        return True

    def record_failure(self, now_s: float) -> None:
        """Record that a shard has missed a sync. Replicas cannot use the layers of the others alone."""
        self._due_s = min(self._due_s, now_s + _RETRY_S)


class ReplayTracker:
    """Tracks whether a new shard leader is still training on batches that the other shards have applied.

    Until it has caught up, its layers are older than theirs, even within one model version.
    """

    def __init__(self) -> None:
        # The routing table of the last poll, and the highest count of examples at the first poll of that table.
        self._routing_version: object = None
        self._target_examples = 0
        self._has_caught_up = False

    def observe(self, routing_version: object, leaders: Sequence[ShardServerStatus]) -> None:
        """Record a poll of all leaders in a routing table."""
        counts = [leader.examples for leader in leaders]
        if routing_version != self._routing_version:
            self._has_caught_up = False
            self._target_examples = max(counts)
            self._routing_version = routing_version

        # A replay skips deleted users, so equal offsets need not give equal counts.
        is_aligned = all(leader.positions == leaders[0].positions for leader in leaders)
        self._has_caught_up |= is_aligned or min(counts) >= self._target_examples

    def has_caught_up(self, routing_version: object) -> bool:
        return routing_version == self._routing_version and self._has_caught_up
