"""Metrics of how far parallel workers are out of sync, for status output and reports."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.base import formatting

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ps.status import ShardStatus


class WorkerSkew(NamedTuple):
    """Measures of how far parallel workers are out of sync. See ShardStatus for the fields."""

    gradient_delay: float = 0.0
    event_time_spread_s: float = 0.0
    batches_behind: int = 0

    @staticmethod
    def from_shards(shards: Sequence[ShardStatus]) -> WorkerSkew:
        """Return the worst values among the shards."""
        return WorkerSkew(
            gradient_delay=max((shard.gradient_delay for shard in shards), default=0),
            event_time_spread_s=max((shard.event_time_spread_s for shard in shards), default=0),
            batches_behind=max((shard.batches_behind for shard in shards), default=0),
        )

    def display_rows(self) -> list[tuple[str, str]]:
        """Return (label, value) pairs for display, or an empty list if all values are zero."""
        if not any(self):
            return []

        rows = [
            ("gradient delay", f"{self.gradient_delay:.1f} batches"),
            ("event-time spread", formatting.format_elapsed(self.event_time_spread_s)),
        ]
        if self.batches_behind:
            rows.append(("batches without statistics", f"{self.batches_behind:,}"))
        return rows
