"""Keep the gradient of a removed row from reaching the next row of its ID (docs/design/tables.md#stand-ins)."""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ps.kernels.pull import STORED_ROW

if TYPE_CHECKING:
    from trilith.base.arrays import U64, Bool
    from trilith.ps.messages import RowGradients
    from trilith.ps.table import Table

# A pull is at most workers * (staleness + 1) pushes old, unless its worker stalls.
_REMEMBERED_PUSHES = 128
# A bitmap of this size fits in the L2 cache, and rules out most IDs before the exact search.
_BITMAP_SIZE = 1 << 18
_US_PER_S = 1_000_000


class _Absence(NamedTuple):
    """The IDs for which a push found no row, and the number of pushes that the shard had applied before it."""

    version: int
    fids: U64


class ReplacedRows:
    """Detects the rows that expired, were evicted or were deleted between a batch's pull and its push.

    A row is gone if the push finds none, or if another push since the pull found none. In the second case, the ID may
    already have a new row. The absences are not saved, because a worker pulls again after a failover.
    """

    def __init__(self) -> None:
        self._absences: dict[str, deque[_Absence]] = {}

    def without_their_gradients(
        self, table: Table, gradients: RowGradients, *, now_s: int, version: int, delay: int | None
    ) -> RowGradients:
        """Return gradients that do not change any row except the one that was pulled. Call this before the push.

        The IDs remain, so they still count for admission and get new rows.

        version: The number of pushes that the shard has applied.
        delay: How many of those followed the pull, or None if the job's pulls are never stale.
        """
        if gradients.row_kinds is None or not table.rows.may_lose_rows:
            return gradients

        is_gone = ~table.rows.contains(gradients.fids, max(now_s, table.clock_s))
        if delay is not None:
            absences = self._absences_in(table)
            since_pull = [
                absence.fids for absence in absences if absence.version >= version - delay
            ]
            absences.append(_Absence(version, gradients.fids[is_gone]))
            if since_pull:
                is_gone |= _is_listed(gradients.fids, np.concatenate(since_pull))
        is_replaced = is_gone & (gradients.row_kinds == STORED_ROW)
        return without_updates(gradients, is_replaced, table.spec.width)

    def record_renewal(self, table: Table, fids: U64, *, now_s: int, version: int) -> None:
        """Record the IDs for which a TTL renewal is about to create rows."""
        if table.rows.may_lose_rows and not table.spec.is_state_table:
            has_row = table.rows.contains(fids, max(now_s, table.clock_s))
            self._absences_in(table).append(_Absence(version, fids[~has_row]))

    def _absences_in(self, table: Table) -> deque[_Absence]:
        return self._absences.setdefault(table.spec.name, deque(maxlen=_REMEMBERED_PUSHES))


def renew_rows_in_use(
    table: Table, gradients: RowGradients, *, now_s: int, covered_us: int
) -> None:
    """Renew the rows that a batch has read, except those that a pause in the stream has expired. Call this before the push.

    The clock takes one step for the whole batch. That step would otherwise expire the rows that the batch's own
    examples keep alive, and a batch that covers a whole TTL would train nothing.

    covered_us: See Push.
    """
    if gradients.row_kinds is None or not table.rows.policies.expires or now_s <= table.clock_s:
        return
    occurrences = gradients.counts if gradients.occurrences is None else gradients.occurrences
    is_expiring = ~table.rows.contains(gradients.fids, now_s)
    expiring = gradients.fids[is_expiring & (gradients.row_kinds == STORED_ROW) & (occurrences > 0)]
    if expiring.size:
        after_pause_s = max(now_s - covered_us // _US_PER_S, table.clock_s)
        table.rows.touch(expiring[table.rows.contains(expiring, after_pause_s)], now_s)


def without_updates(gradients: RowGradients, mask: Bool, width: int) -> RowGradients:
    """Return gradients that are zero for the IDs in `mask`. Their table has `width` weights per row."""
    if not mask.any():
        return gradients
    grads = gradients.grads.copy()
    grads[mask] = 0

    # A trained copy sets each row to offset + retention * current, so the retention 1 leaves the row as it is.
    projections = gradients.projections
    has_state = grads.shape[1] > width
    if projections is not None:
        projections = np.where(mask, np.float32(has_state), projections)
    return replace(gradients, grads=grads, projections=projections)


def _is_listed(fids: U64, listed: U64) -> Bool:
    """Return np.isin(fids, listed), several times faster if few IDs are listed."""
    low_bits = np.uint64(_BITMAP_SIZE - 1)
    bitmap = np.zeros(_BITMAP_SIZE, np.bool_)
    bitmap[(listed & low_bits).view(np.int64)] = True
    is_listed = bitmap[(fids & low_bits).view(np.int64)]

    candidates = fids[is_listed]
    listed = np.sort(listed)
    # Searching all but the last ID keeps every result a valid index.
    is_listed[is_listed] = listed[np.searchsorted(listed[:-1], candidates)] == candidates
    return is_listed
