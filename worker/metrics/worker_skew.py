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
            *(
                max((getattr(shard, name) for shard in shards), default=0)
                for name in WorkerSkew._fields
            )
        )

    def display_rows(self) -> list[tuple[str, str]]:
        """Return (label, value) pairs for display, or an empty list if all values are zero."""
        if not any(self):
            return []
        behind = [("batches without statistics", f"{self.batches_behind:,}")]
        return [
            ("gradient delay", f"{self.gradient_delay:.1f} batches"),
            ("event-time spread", formatting.format_elapsed(self.event_time_spread_s)),
            *(behind if self.batches_behind else []),
        ]
