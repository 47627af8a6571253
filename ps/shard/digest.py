"""A hash of a shard's state that does not depend on its memory layout."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import xxhash

from trilith.migrations.state_tables import QUANTILES, width_without_sort_keys

if TYPE_CHECKING:
    from trilith.ps.block.block import Block, FilterDelta, TableDelta

# The prefixes of the state tables that only top-k retrieval reads (recommend.model.retrieval_logs). They are no part of the model.
HAD = "@had"
DRAWN = "@drawn"
# The prefix of the dense variables of model.labeling.outliers.
EXTREMES = "labels.extremes"


def shard_digest(base: Block) -> str:
    """Return a hex digest of a shard's rows, admission filters, dense variables, offsets and event time.

    Row order, model version numbers, fencing tokens and counters are ignored. Only the sum of the stream
    offsets is hashed, so the digest does not depend on how the records are split into files.
    """
    digest = xxhash.xxh3_128()
    for name, rows in sorted(base.tables.items()):
        if not name.startswith((HAD, DRAWN)):
            _digest_rows(digest, name, rows)
        if name in base.filters:
            _digest_filter(digest, base.filters[name])

    for name, variable in sorted(base.dense.items()):
        if name.startswith(EXTREMES) and not variable.weights.any():
            continue  # an earlier release's store gets this variable as zeros, which must not change its digest
        digest.update(name.encode())
        digest.update(variable.weights.tobytes())
        # Migrating an earlier release's store adds empty sketches to the quantiles. They must not change its digest.
        if name != QUANTILES or variable.state.any():
            digest.update(variable.state.tobytes())

    digest.update(repr(sum(base.positions.values())).encode())
    digest.update(repr(base.event_ts_us).encode())
    return digest.hexdigest()


def _digest_rows(digest: xxhash.xxh3_128, name: str, rows: TableDelta) -> None:
    order = np.argsort(rows.fids)
    digest.update(name.encode())
    # The rows of some state tables end with event sort keys. For all other tables, `sort_keys` has no columns.
    sort_keys_at = width_without_sort_keys(name, rows.weights.shape[1])
    weights, sort_keys = np.hsplit(rows.weights, [sort_keys_at])
    for array in (rows.fids, rows.last_seen_s, weights, rows.state):
        digest.update(array[order].tobytes())
    # Migrating an earlier release's store adds sort keys of zero. They must not change its digest.
    if sort_keys.view(np.uint32).any():
        digest.update(sort_keys[order].tobytes())


def _digest_filter(digest: xxhash.xxh3_128, change: FilterDelta) -> None:
    clock = (change.period, change.keys, change.period_start_s, change.now_s)
    digest.update(repr(clock).encode())
    digest.update(change.lines.tobytes())
    digest.update(change.cells.tobytes())
