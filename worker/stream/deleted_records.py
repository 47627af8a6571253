"""Skip the records of deleted IDs, without moving batch boundaries."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.stream.events import close_stream
from trilith.model.deleted_ids import deleted_record_mask
from trilith.worker.stream.preparation import explode_records

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from trilith.base.arrays import U64
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.worker.stream.micro_batch import MicroBatch


def drop_deleted_records(
    stream: Iterable[MicroBatch], examples: ExampleSpec, ids: Mapping[str, U64]
) -> Iterator[MicroBatch]:
    """Yield the batches without the records that have one of these IDs, which are given by column."""
    features = examples.features
    is_computed = any(column.name in ids for column in features.computed)
    try:
        for records in stream:
            if not len(records.places):
                yield records
                continue
            rows = explode_records(records, examples.explode) if examples.explode else records
            columns = (
                features.with_computed_columns(rows.columns)[0] if is_computed else rows.columns
            )
            deleted = rows.places[deleted_record_mask(columns, ids)]
            yield records.skip_rows(np.isin(records.places, deleted))
    finally:
        close_stream(stream)
