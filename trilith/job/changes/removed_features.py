"""Plan how a built-in model takes over the mean effect of its removed features.

A feature with few values also acts as a bias, and dropping it shifts every prediction. Replacing it with its mean row
loses only the information that the feature carried.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

import numpy as np

from trilith.job.changes.excerpt import read_stored_ids
from trilith.model.model import FactorizedModel
from trilith.ps.optimizers.ftrl import FtrlProximal
from trilith.ps.store.changes.centering import Centering, RowShift

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout, FidField
    from trilith.model.pipeline import Pipeline
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.shard.weights import FrozenWeights
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest


def plan_centering(
    location: Location,
    manifest: Manifest,
    stored: Pipeline,
    weights: FrozenWeights,
    batch: Batch,
    layout: FeatureLayout,
    shards: Sequence[ShardSpec],
) -> Centering | None:
    """Return the conversion of a checkpoint, or None if it has no such features or cannot take over their effect.

    stored, weights, batch: The checkpoint's model, its weights, and recent examples in its layout.
    layout, shards: Those of the changed job.
    Raises StoreError.
    """
    core = stored.core
    removed = _removed_fields(stored.spec.layout, layout)
    has_one_width = not stored.spec.layout.table_dims
    if not (removed and has_one_width and isinstance(core, FactorizedModel)):
        return None

    sampled = _well_sampled_fields(location, manifest, removed, batch)
    if not sampled:
        return None

    means = {field.name: _mean_row(field, weights, batch) for field in sampled}
    rows = _row_shifts(manifest.description, stored.spec.layout, means)
    dense = core.absorb_rows(means, weights.pull({}).dense)

    centering = Centering(tuple(means), rows, dense)
    return None if _is_undone_by_optimizer(centering, shards) else centering


def _removed_fields(stored: FeatureLayout, layout: FeatureLayout) -> list[FidField]:
    """Return the removed fields that have one ID per example, and share their rows with no other field."""
    kept = {(field.table, field.slot) for field in layout.fields}
    places = [(field.table, field.slot) for field in stored.fields]
    return [
        field
        for field, place in zip(stored.fields, places, strict=True)
        if field.pooling is None and place not in kept and places.count(place) == 1
    ]


def _well_sampled_fields(
    location: Location, manifest: Manifest, fields: Sequence[FidField], batch: Batch
) -> list[FidField]:
    """Return the fields of whose stored IDs the examples have more than half.

    Another field may only seem constant, as the hour does in the latest examples. Its mean row would then be that of
    its current value, and a comparison on the same examples would not show that all other values get worse.
    """
    # The examples cannot have more than half of this many IDs, so further IDs do not affect the result.
    most = 2 * batch.size
    stored_ids = read_stored_ids(location, manifest, fields, most)

    sampled = []
    for field in fields:
        is_in_examples = np.isin(stored_ids[field.name], batch.columns[field.name].fids)
        if 2 * np.count_nonzero(is_in_examples) > len(is_in_examples):
            sampled.append(field)
    return sampled


def _mean_row(field: FidField, weights: FrozenWeights, batch: Batch) -> F32:
    fids, counts = np.unique(batch.columns[field.name].fids, return_counts=True)
    rows = weights.pull({field.table: fids}).rows[field.table]
    mean: F32 = np.average(rows, axis=0, weights=counts).astype(np.float32)
    return mean


def _row_shifts(
    description: ModelDescription, layout: FeatureLayout, means: Mapping[str, F32]
) -> dict[str, dict[int, RowShift]]:
    """Return the shifts with which a factorization machine predicts the same, given the removed fields' mean rows."""
    total = np.sum([*means.values()], axis=0)
    shifts: dict[str, dict[int, RowShift]] = defaultdict(dict)
    no_mean = np.zeros_like(total)

    # A feature that was removed earlier keeps its rows, which must fit the others if it is added back.
    tables = {name for name, table in description.tables.items() if table.width == len(total)}
    for feature in description.features or ():
        if not feature.in_use and feature.table in tables and feature.slot is not None:
            shifts[feature.table][feature.slot] = RowShift(no_mean, partner=total[1:])

    for field in layout.fields:
        mean = means.get(field.name, no_mean)
        shifts[field.table][field.slot] = RowShift(mean, partner=(total - mean)[1:])
    return dict(shifts)


def _is_undone_by_optimizer(centering: Centering, shards: Sequence[ShardSpec]) -> bool:
    """Return whether a shifted weight is trained with FTRL, whose next step would recompute it from its state."""
    tables = [table for table in shards[0].tables if table.name in centering.rows]
    variables = [
        variable for shard in shards for variable in shard.dense if variable.name in centering.dense
    ]
    optimizers = [table.optimizer for table in tables]
    optimizers += [variable.optimizer for variable in variables]
    return any(isinstance(optimizer, FtrlProximal) for optimizer in optimizers)
