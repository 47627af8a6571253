"""Statistics of ids: what the stream counted of them, kept in a table of their own under the same ids.

A push carries rows that hold what its batch counted, and the shard adds them to those it has (ps.kernels.tallies). So counts are
exactly those of what was pushed: once, after every kill, rollback and change in the number of shards.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from trilith.base.errors import SpecError
from trilith.ps.counted_ids import tally_settings
from trilith.ps.features import STATISTICS
from trilith.ps.initializers import Initializer
from trilith.ps.kernels.optimize import SGD
from trilith.ps.kernels.tallies import (
    FRACTION_BITS,
    LAST,
    PART_BITS,
    TICK_S,
    TallyLayout,
    add_tallies,
    tally_layout,
)
from trilith.ps.optimizers.spec import Optimizer, packed
from trilith.ps.table.spec import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.base.arrays import F32, F64, I64, U32
    from trilith.ps.messages import RowGradients
    from trilith.ps.table.table import Table

# What a column of numbers may hold: enough of them fit into a sum.
LARGEST_NUMBER = 1e14
# Rows are of use for two panes of the longest window after their last event, and for records that come late by the third.
_WINDOWS_KEPT = 3


@dataclass(frozen=True, slots=True)
class Tally(Optimizer):
    """What moves rows of statistics: counts add up. outcomes: as in TallyLayout. windows_s: whole seconds, even. numbers: the columns
    whose numbers are added up.
    """

    outcomes: int
    windows_s: tuple[int, ...]
    numbers: tuple[str, ...] = ()

    kind: ClassVar[int] = SGD

    def __post_init__(self) -> None:
        for window_s in self.windows_s:
            if window_s < 10 or window_s % TICK_S:
                raise SpecError(
                    f"a window of statistics is {window_s} s; give an even number of seconds, 10 or more"
                )

    @property
    def name(self) -> str:  # type: ignore[override]
        """With its settings: a store that has others cannot be gone on with."""
        sums = f" with sums of {json.dumps(self.numbers)}" if self.numbers else ""
        return f"tally of {self.outcomes} over {', '.join(map(str, self.windows_s))} s{sums}"

    @property
    def layout(self) -> TallyLayout:
        """Of a row."""
        return tally_layout(self.outcomes, len(self.windows_s), len(self.numbers), has_marks=True)

    @property
    def panes(self) -> I64:
        """How many ticks each window has: int64[windows]."""
        return np.array(self.windows_s, np.int64) // TICK_S

    def state_width(self, width: int) -> int:
        """None: a row is all there is."""
        del width
        return 0

    def hyper(self) -> F32:
        return packed(1.0)


def statistics_table(tally: Tally, slots: Collection[int]) -> TableSpec:
    """The table that keeps the statistics of ids in these slots."""
    ttl_s = _WINDOWS_KEPT * max(tally.windows_s)
    policies = tuple(SlotPolicy(slot, ttl_s) for slot in sorted(slots))
    return TableSpec(STATISTICS, tally.layout.width, tally, Initializer(), policies)


def unused_table(name: str, slots: Collection[int]) -> TableSpec:
    """The table of a store whose job counts nothing any more: its rows go. name: of its tally."""
    tally = Tally(*tally_settings(name))
    policies = tuple(SlotPolicy(slot, 1) for slot in sorted(slots))
    return TableSpec(STATISTICS, tally.layout.width, tally, Initializer(), policies)


def parts_of(numbers: F64) -> U32:
    """Numbers as rows add them up, uint32[..., PARTS]: of each that there is one, and how large it is; of NaN nothing.

    None is beyond LARGEST_NUMBER. What is below 2^-40 is rounded.
    """
    given = ~np.isnan(numbers)
    units = np.rint(np.abs(np.where(given, numbers, 0.0)) * 2.0**FRACTION_BITS)
    half = 2 * PART_BITS
    upper = np.floor(units * 2.0**-half)
    low, high = (units - upper * 2.0**half).astype(np.int64), upper.astype(np.int64)
    # Below 0, the complement.
    below = numbers < 0
    low, high = np.where(below, -low, low), np.where(below, -high, high)
    high += low >> half
    each = (
        given.astype(np.int64),
        np.zeros_like(low),
        low,
        low >> PART_BITS,
        high,
        high >> PART_BITS,
    )
    return np.stack([(part & ((1 << PART_BITS) - 1)).astype(np.uint32) for part in each], axis=-1)


def note_statistics(table: Table, counted: RowGradients, now_s: int) -> None:
    """Add what was counted. counted.grads: rows of ps.kernels.tallies, as floats."""
    tally = table.spec.optimizer
    assert isinstance(tally, Tally)  # noqa: S101  # statistics_table() made it
    rows = table.pull(counted.fids)
    more = np.ascontiguousarray(counted.grads)
    add_tallies(
        rows.reshape(-1).view(np.uint32),
        more.reshape(-1).view(np.uint32),
        tally.layout,
        tally.panes,
    )
    # The event clock goes by what is learned from, and may be behind what is counted.
    seen_s = np.maximum(rows.view(np.uint32)[:, LAST] * np.uint32(TICK_S), np.uint32(now_s))
    table.upsert(counted.fids, rows, np.empty((len(rows), 0), np.float32), seen_s)
