"""Create a job's replica, and preprocess the model updates (blocks) that it receives.

Preprocessing drops the rows that other servers hold, derives the data for uncertainty estimates, and loads a
frozen base model before any weights that were trained on top of it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.migrations.state_tables import pad_rows
from trilith.model.pipeline import Pipeline
from trilith.ps.net.selection import Selection
from trilith.ps.shard.layer_sync import layer_interval_s
from trilith.ps.store.formats.rows import ALL_BUCKETS, rows_in_buckets
from trilith.serving.replica.evidence import add_evidence_tables
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import make_store_factories
from trilith.serving.replica.shard_set import make_shard_router

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.model.model import Model
    from trilith.ps.block.block import Block
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.formats.rows import BucketRange


def build_replica(
    specs: Sequence[ShardSpec],
    clock: Clock,
    *,
    make_model: Callable[[], Model] | None = None,
    shared: bool = False,
    buckets: BucketRange | None = None,
    awaits_catch_up: bool = False,
    layer_sync_interval_s: float | None = None,
) -> Replica:
    """Return an empty serving replica for the model whose shards `specs` describes.

    make_model: Creates the model to be served, if any. shared: Whether to use shared memory.
    buckets: The hash range of the feature IDs to hold (default: all). awaits_catch_up: See Replica.
    """
    return Replica(
        specs[0].model,
        make_store_factories(specs, shared=shared),
        clock,
        shards=len(specs),
        owner=make_shard_router(len(specs)),
        dense=[variable.name for spec in specs for variable in spec.dense],
        prepare=make_block_preprocessor(specs, make_model=make_model, buckets=buckets),
        awaits_catch_up=awaits_catch_up,
        paces_layers=layer_interval_s(specs, layer_sync_interval_s) is not None,
    )


def replication_selection(
    specs: Sequence[ShardSpec], buckets: BucketRange | None = None
) -> Selection:
    """Return the tables, optimizer state columns and ID ranges that a replica requests from the shards."""
    columns: dict[str, tuple[int, ...]] = {}
    for spec in specs:
        for table in spec.tables:
            if table.is_served and table.serves_evidence:
                columns[table.name] = (table.optimizer.evidence_column(table.state_width),)
            elif table.is_served:
                columns[table.name] = ()
    return Selection(tuple(sorted(columns.items())), buckets or ALL_BUCKETS)


def make_block_preprocessor(
    specs: Sequence[ShardSpec],
    *,
    make_model: Callable[[], Model] | None = None,
    buckets: BucketRange | None = None,
) -> Callable[[Block], Block]:
    """Return the function that preprocesses each model update before a replica applies it."""
    # Offset stages add a frozen base model's output to the logit. preload() loads that model.
    offsets = [] if make_model is None else Pipeline.from_model(make_model()).offsets
    table_specs = [table for spec in specs for table in spec.tables]
    uncertain = {table.name: table for table in table_specs if table.serves_evidence}
    unserved = {table.name for table in table_specs if not table.is_served}
    # State rows are padded to these widths, because a followed store may not have been migrated yet.
    widths = {table.name: table.width for table in table_specs if table.is_state_table}

    def preprocess_block(block: Block) -> Block:
        for stage in offsets:
            stage.preload({name: delta.weights for name, delta in block.dense.items()})
        tables = {name: rows for name, rows in block.tables.items() if name not in unserved}
        for name, rows in tables.items():
            if rows.weights.shape[1] < widths.get(name, 0):
                tables[name] = replace(rows, weights=pad_rows(rows.weights, widths[name]))
        if buckets is not None:
            tables = {name: rows_in_buckets(rows, *buckets) for name, rows in tables.items()}
            block = replace(block, counters={})  # they announce the rows of all buckets
        return replace(block, tables=add_evidence_tables(tables, uncertain))

    return preprocess_block
