"""Convert stored rows to the Arrow columns that exports and changes share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ps.state.label_counts import PAIRS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import U64
    from trilith.ps.block.block import TableDelta
    from trilith.ps.store.manifest import Manifest

# Reserved slots of the statistics table. A test checks them against model.features.statistics.
_SHARED_SLOTS = {65_533: "(all)", 65_534: "(pair)", 65_535: "(after)"}
# A feature ID holds its slot, which numbers the feature, above this many bits that identify the value.
_IDENTITY_BITS = 48
_IDENTITY_MASK = (1 << _IDENTITY_BITS) - 1


def row_schema(width: int) -> pa.Schema:
    """Return the columns of a table whose rows have `width` weights."""
    columns = {
        "fid": pa.uint64(),
        "slot": pa.uint16(),
        "feature": pa.dictionary(pa.int32(), pa.string()),
        "id": pa.int64(),
        "name": pa.string(),
        "last_seen": pa.timestamp("s", "UTC"),
        "weights": pa.list_(pa.float32(), width),
    }
    return pa.schema(columns)


def change_schema(width: int) -> pa.Schema:
    """Return the columns of row_schema(), and the column that marks a removal."""
    return row_schema(width).append(pa.field("removed", pa.bool_()))


def rows_to_batch(
    manifest: Manifest, table: str, rows: TableDelta, names: Sequence[str | None]
) -> pa.RecordBatch:
    """Convert rows to the columns of row_schema(). `names` has the original string of each."""
    width = manifest.description.tables[table].width
    weights: Any = pa.array(np.ascontiguousarray(rows.weights).reshape(-1))
    seconds: Any = pa.array(rows.last_seen_s.astype(np.int64))
    arrays = [
        *id_columns(manifest, table, rows.fids, names).values(),
        seconds.cast(pa.timestamp("s", "UTC")),
        pa.FixedSizeListArray.from_arrays(weights, width),
    ]
    return pa.RecordBatch.from_arrays(arrays, schema=row_schema(width))


def updates_to_batch(
    manifest: Manifest, table: str, rows: TableDelta, names: Sequence[str | None]
) -> pa.RecordBatch:
    """Convert new and changed rows to the columns of change_schema()."""
    is_removed = pa.array(np.zeros(rows.fids.size, np.bool_))
    return rows_to_batch(manifest, table, rows, names).append_column("removed", is_removed)


def removals_to_batch(
    manifest: Manifest, table: str, fids: U64, names: Sequence[str | None]
) -> pa.RecordBatch:
    """Convert removed IDs to the columns of change_schema()."""
    schema: Any = change_schema(manifest.description.tables[table].width)
    arrays = [
        *id_columns(manifest, table, fids, names).values(),
        pa.nulls(fids.size, schema.field("last_seen").type),
        pa.nulls(fids.size, schema.field("weights").type),
        pa.array(np.ones(fids.size, np.bool_)),
    ]
    return pa.RecordBatch.from_arrays(arrays, schema=schema)


def id_columns(
    manifest: Manifest, table: str | None, fids: U64, names: Sequence[str | None]
) -> dict[str, Any]:
    """Return the columns from `fid` to `name`. `table` is None for a table that has the slots of all features."""
    # A slot is named after the feature that owns its rows. The table of pair counts has the slots of all features.
    features = manifest.description.features or ()
    owners = (feature for feature in features if not feature.borrows_rows)
    feature_names = {
        owner.slot: owner.name for owner in owners if table in (owner.table, PAIRS, None)
    }
    feature_names.update(_SHARED_SLOTS.items())
    # In that table, each pair of ID features also has a slot.
    other_name = "(pair)" if table == PAIRS else None

    slots = (fids >> np.uint64(_IDENTITY_BITS)).astype(np.uint16)
    distinct_slots, codes = np.unique(slots, return_inverse=True)
    names_by_slot: Any = pa.array(
        [feature_names.get(slot, other_name) for slot in distinct_slots.tolist()], pa.string()
    )
    return {
        "fid": pa.array(fids),
        "slot": pa.array(slots),
        "feature": names_by_slot.dictionary_encode().take(codes),
        "id": pa.array((fids & np.uint64(_IDENTITY_MASK)).astype(np.int64)),
        "name": pa.array(names, pa.string()),
    }
