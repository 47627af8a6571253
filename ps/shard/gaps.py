"""Detect a gap in the stream that expires most embeddings of a feature (docs/design/tables.md#expiry).

A push moves the clock forward. The *gap* is the part of that step in which no event happened, so a batch that spans a
long time is no gap.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base import formatting
from trilith.base.units import format_duration
from trilith.ps.kernels.layout import FREE_EPOCH

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.base.arrays import I64
    from trilith.ps.features import Features
    from trilith.ps.table import Table

_US_PER_S = 1_000_000
_SLOT_BITS = np.uint64(48)
# A shorter gap than this share of a TTL is not examined. A steady stream loses at most as large a share in it.
_SHORTEST_GAP = 0.5
# In a sparse stream, every pause expires the few IDs that are left, so fewer rows than this are not reported.
_FEWEST_ROWS = 16
# A larger table is sampled, so that the check takes milliseconds.
_SAMPLED_ROWS = 1 << 18


class ExpiryGap(NamedTuple):
    """A gap that has expired most embeddings of some features.

    text: The report, which is the same on all shards.
    refilled_us: The event time at which the features have had a whole TTL of events again.
    """

    text: str
    refilled_us: int


class GapWatch:
    """Examines each step of a shard's clock. `latest` is the latest gap to report, and is not saved."""

    def __init__(self, tables: Iterable[Table], features: Features | None) -> None:
        self.latest: ExpiryGap | None = None
        # The TTL of each slot that expires, by table.
        self._ttls_s = {
            table: {policy.slot: policy.ttl_s for policy in table.spec.slots if policy.ttl_s}
            for table in tables
            if table.spec.has_ttl and not table.spec.is_state_table
        }
        self.has_ttl = bool(self._ttls_s)
        all_ttls_s = [ttl_s for ttls_s in self._ttls_s.values() for ttl_s in ttls_s.values()]
        self._shortest_gap_s = _SHORTEST_GAP * min(all_ttls_s, default=0)

        owners = [feature for feature in features or () if not feature.borrows_rows]
        self._names = {feature.slot: feature.name for feature in owners}
        self._removed_slots = {feature.slot for feature in owners if not feature.in_use}

    def before_push(self, now_s: int, covered_us: int = 0) -> None:
        """Record whether a push at `now_s` ends a gap that expires most of a feature. See Push.covered_us."""
        for table, ttls_s in self._ttls_s.items():
            gap_s = now_s - table.clock_s - covered_us // _US_PER_S
            if gap_s > self._shortest_gap_s and table.clock_s:
                self._examine(table, ttls_s, gap_s, now_s)

    def _examine(self, table: Table, ttls_s: dict[int, int], gap_s: int, now_s: int) -> None:
        slots, seen_s = _sample_rows(table)
        ages_s = table.clock_s - seen_s
        emptied = {
            slot: ttl_s
            for slot, ttl_s in ttls_s.items()
            if slot not in self._removed_slots
            and _expires_most(ages_s[slots == slot], ttl_s, gap_s)
        }
        if not emptied:
            return

        features = ", ".join(
            f"{self._names.get(slot, f'slot {slot}')} (ttl {format_duration(ttl_s)})"
            for slot, ttl_s in emptied.items()
        )
        length = formatting.format_elapsed(gap_s)
        end = formatting.format_timestamp(now_s * _US_PER_S)
        text = f"A gap of {length} in the stream before {end} has expired most embeddings of {features}"
        self.latest = ExpiryGap(text, (now_s + max(emptied.values())) * _US_PER_S)


def _sample_rows(table: Table) -> tuple[I64, I64]:
    """Return the slots and the last-seen times of evenly spaced rows."""
    rows = table.rows
    layout = rows.layout
    numbers = np.arange(0, rows.used_rows, 1 + rows.used_rows // _SAMPLED_ROWS)
    numbers = numbers[rows.arrays.meta[numbers * layout.stride + layout.epoch_at] != FREE_EPOCH]

    fids = rows.arrays.keys[numbers * (layout.stride // 2)]  # a key is two words wide
    seen_s = rows.arrays.meta[numbers * layout.stride + layout.last_seen_at]
    return (fids >> _SLOT_BITS).astype(np.int64), seen_s.astype(np.int64)


def _expires_most(ages_s: I64, ttl_s: int, gap_s: int) -> bool:
    """Return whether a gap expires most of a feature's rows that had these ages before it."""
    ages_s = ages_s[ages_s <= ttl_s]
    lost_ages_s = ages_s[ages_s + gap_s > ttl_s]
    is_most = len(lost_ages_s) >= _FEWEST_ROWS and 2 * len(lost_ages_s) > len(ages_s)
    if not is_most or gap_s <= _SHORTEST_GAP * ttl_s:
        return False
    # With coarse timestamps, such as dates, each step looks like a gap. It expires only the rows of the oldest date.
    is_one_step = gap_s <= ttl_s and lost_ages_s.min() == lost_ages_s.max()
    return not is_one_step
