"""Skip the records of deleted IDs, without moving batch boundaries."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.deleted_ids import deleted_record_mask
from trilith.worker.outcomes import Outcome
from trilith.worker.stream.preparation import explode_records

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import U64
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.worker.stream.micro_batch import MicroBatch


def drop_deleted_records(
    records: MicroBatch, examples: ExampleSpec, ids: Mapping[str, U64]
) -> MicroBatch:
    """Return the batch without the records that have one of these IDs, which are given by column."""
    if not len(records.places):
        return records
    rows = explode_records(records, examples.explode) if examples.explode else records
    columns = rows.columns
    if any(column.name in ids for column in examples.features.computed):
        columns, _ = examples.features.with_computed_columns(columns)
    deleted = rows.places[deleted_record_mask(columns, ids)]
    kept = records.skip_rows(np.isin(records.places, deleted))
    return kept.with_outcome(Outcome.DELETED, deleted)
