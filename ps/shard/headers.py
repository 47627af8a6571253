"""Create, validate and apply a shard's model updates, apart from their table rows."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import BlockGapError, ForeignBlockError, NonFiniteWeightsError, SpecError
from trilith.ps.block.block import Block

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.ps.admission import AdmissionFilter
    from trilith.ps.block.block import FilterDelta
    from trilith.ps.dense.store import DenseStore
    from trilith.ps.shard.progress import Progress
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.table import Table

    Tables = Mapping[str, Table]


def new_header(
    spec: ShardSpec, progress: Progress, tables: Tables, sealed_us: int, *, base: bool
) -> Block:
    """Return an update header for the shard's current version, without dense variables or admission counts."""
    return Block(
        model=spec.model,
        shard=spec.shard,
        generation=progress.generation,
        epoch=progress.epoch,
        base=base,
        event_ts_us=progress.event_ts_us,
        sealed_us=sealed_us,
        has_new_examples=progress.has_new_examples,
        positions=dict(progress.positions),
        tables={},
        dense={},
        filters={},
        owners=dict(progress.owners),
        counters={name: table.counter() for name, table in sorted(tables.items())},
        pushes_applied=progress.pushes_applied,
        pushes_repeated=progress.pushes_repeated,
        examples=progress.examples,
    )


def collect_filter_deltas(
    tables: Tables, take: Callable[[AdmissionFilter], FilterDelta | None]
) -> dict[str, FilterDelta]:
    """Call `take` on each table's admission filter, and return the results that are not None, by table."""
    deltas = {name: take(table.admission) for name, table in sorted(tables.items())}
    return {name: change for name, change in deltas.items() if change is not None}


def check_block_ownership(spec: ShardSpec, block: Block) -> None:
    """Raise ForeignBlockError if a model update belongs to another shard or model."""
    if (block.model, block.shard) != (spec.model, spec.shard):
        raise ForeignBlockError(
            f"an update of model {block.model} shard {block.shard} cannot be applied to model "
            f"{spec.model} shard {spec.shard}; point the reader at its own shard's log"
        )


def is_next_block(block: Block, progress: Progress, tables: Tables) -> bool:
    """Return True if a model update is the next one for this shard, and False if it was already applied.

    Raises ForeignBlockError or BlockGapError if the update is out of sequence, and SpecError if it is a full
    snapshot and the shard already has rows.
    """
    if block.generation < progress.generation:
        raise ForeignBlockError(
            f"rejected a model update from a replaced shard leader (generation {block.generation}); "
            f"this reader already follows the newer leader of generation {progress.generation}"
        )

    has_same_leader = block.generation == progress.generation
    if block.epoch <= progress.epoch and has_same_leader:
        return False

    if block.base:
        if any(len(table) for table in tables.values()):
            raise SpecError(
                "a base snapshot can be applied only to an empty shard; create a new shard"
            )
        return True

    # An incremental block must follow the reader's cursor exactly. However, a reader at epoch 0 has applied no block
    # yet, so its generation does not matter.
    previous = block.previous_cursor
    has_applied_block = progress.epoch > 0
    is_next = previous == progress.cursor if has_applied_block else previous.epoch == progress.epoch
    if is_next:
        return True

    if has_applied_block and not has_same_leader:
        # A restored shard may be behind its reader, so the reader needs a full base block.
        raise ForeignBlockError(
            f"a model update from leader generation {block.generation} follows version "
            f"{previous.epoch} of generation {previous.generation}, but this reader has "
            f"version {progress.epoch} of generation {progress.generation}; reload from a base "
            "snapshot"
        )
    raise BlockGapError(block.shard, progress.epoch + 1, previous.epoch + 1)


def apply_header(block: Block, progress: Progress, tables: Tables, dense: DenseStore) -> None:
    """Apply the header (everything except table rows) of a validated model update to a shard's state."""
    dense.restore(block.dense)
    for name, change in block.filters.items():
        tables[name].admission.apply(change, replace=block.base)
    for name, counter in block.counters.items():
        tables[name].restore_counters(counter)

    progress.update_from_block(block)
    now_s = progress.now_s(block.event_ts_us)
    for table in tables.values():
        # Use set_clock(), not advance_clock(), because a rollback moves the event time backward.
        table.set_clock(now_s)


def check_weights_finite(spec: ShardSpec, block: Block) -> Block:
    """Return a shard's block. Raises NonFiniteWeightsError if a trained weight is NaN or infinite."""
    trained = {table.name for table in spec.tables if not table.is_state_table}
    embeddings = [(name, delta.weights) for name, delta in block.tables.items() if name in trained]
    dense = {name: delta.weights for name, delta in block.dense.items()}
    if block.served is not None:
        dense |= block.served.weights

    for name, weights in (*embeddings, *dense.items()):
        if not np.isfinite(weights).all():
            raise NonFiniteWeightsError(
                f"training diverged: {name!r} has NaN or infinite weights, so the model cannot be saved "
                "or served; lower the learning rate or scale the inputs, and train again"
            )
    return block
