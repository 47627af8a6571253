"""Merge the headers of model updates. A header holds everything except the table rows."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import BlockGapError, ForeignBlockError
from trilith.ps.block.block import Block, DenseDelta, check_state_indexes

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.block.block import FilterDelta

# Each 64-byte line of an admission filter's counts starts with this many bytes, which hold the period of its last use.
_PERIOD_BYTES = 8


def block_header(block: Block) -> Block:
    """Return the header of a model update: a copy of the update without its table rows."""
    return replace(block, tables={})


def merge_headers(before: Block | None, block: Block) -> Block:
    """Merge an incremental update's header into the accumulated header `before`, and return the result.

    The update's stream offsets, partition owners, clocks, counters, dense variables and admission counts
    override the earlier ones.

    before: None for the first update. If it is a base snapshot's header, so is the result.

    Raises ForeignBlockError for a snapshot or another shard's update, and BlockGapError for a gap.
    """
    if block.base or (before is not None and before.shard != block.shard):
        raise ForeignBlockError(
            f"cannot merge {'a base snapshot' if block.base else 'an update'} of shard {block.shard}; "
            "only consecutive incremental updates of one shard can be merged"
        )
    if before is None:
        return block_header(block)
    if block.previous_cursor != before.cursor:
        raise BlockGapError(block.shard, before.epoch + 1, block.epoch)

    filters = {**before.filters}
    for name, change in block.filters.items():
        filters[name] = merge_filter_deltas(filters.get(name), change, counting_only=before.base)
    return replace(
        block,
        base=before.base,
        after=None if before.base else before.previous_cursor,
        has_new_examples=block.has_new_examples or (before.has_new_examples and not before.base),
        tables={},
        dense={**before.dense, **merge_dense_deltas(before.dense, block.dense)},
        filters=filters,
        counters={**before.counters, **block.counters},
    )


def merge_dense_deltas(
    before: Mapping[str, DenseDelta], changes: Mapping[str, DenseDelta]
) -> dict[str, DenseDelta]:
    """Return the dense variables in `changes`, each combined with its earlier value in `before`.

    A change may hold only some elements of a variable's optimizer state. The other elements then come from `before`.
    Raises ShapeError.
    """
    merged = dict(changes)
    for name, new in changes.items():
        old = before.get(name)
        if new.indexes is None or old is None:
            continue
        if old.indexes is None:  # the earlier state is whole, and so is the result
            check_state_indexes(name, new, old.state.size)
            state = old.state.copy()
            state[new.indexes] = new.state
            merged[name] = DenseDelta(new.weights, state)
        else:
            # Both states are partial. np.unique() returns each index's first occurrence, so the newer value wins.
            indexes, first = np.unique(np.append(new.indexes, old.indexes), return_index=True)
            merged[name] = DenseDelta(new.weights, np.append(new.state, old.state)[first], indexes)
    return merged


def to_base_header(folded: Block) -> Block:
    """Convert the merged headers of all of a shard's model updates into the header of a base snapshot."""
    filters = {name: _drop_expired_counts(change) for name, change in folded.filters.items()}
    return replace(folded, base=True, after=None, tables={}, filters=filters)


def merge_into_base_header(base: Block | None, block: Block) -> Block:
    """Merge a model update's header into a base snapshot's. `base` is None for the shard's first update."""
    return (
        to_base_header(merge_headers(None, block)) if base is None else merge_headers(base, block)
    )


def merge_filter_deltas(
    before: FilterDelta | None, change: FilterDelta, *, counting_only: bool
) -> FilterDelta:
    """Merge two updates of an admission filter, which counts how often new feature IDs have occurred.

    The clock and any counts that both hold come from `change`. If the configurations differ, `before` is ignored.
    counting_only: Whether to drop expired counts, as a base snapshot does.
    """
    shape = (change.wide, change.total_lines)
    if before is None or (before.wide, before.total_lines) != shape:
        return _drop_expired_counts(change) if counting_only else change

    kept = ~np.isin(before.lines, change.lines, assume_unique=True)
    lines = np.concatenate([before.lines[kept], change.lines])
    order = np.argsort(lines, kind="stable")
    merged = replace(
        change,
        lines=lines[order],
        cells=np.concatenate([before.cells[kept], change.cells])[order],
    )
    return _drop_expired_counts(merged) if counting_only else merged


def _drop_expired_counts(change: FilterDelta) -> FilterDelta:
    """Keep only the lines of the current and the previous period. Period 0 marks a line that was never written."""
    periods = np.ascontiguousarray(change.cells[:, :_PERIOD_BYTES]).view("<i8")[:, 0]
    is_unexpired = (periods > 0) & (periods >= change.period - 1)
    if is_unexpired.all():
        return change
    return replace(change, lines=change.lines[is_unexpired], cells=change.cells[is_unexpired])
