"""Read the sample of records that the rules of this package examine, and define their shared limits."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.job.errors import JobFileError
from trilith.job.recipe.examples import (
    resolve_deduplication,
    resolve_event_time,
)
from trilith.job.schema.event_source import FilesSource
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.features.rows import InputRows

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64
    from trilith.job.model_recipe import RecipeInputs

# Infer nothing from a sample with fewer records, or with fewer pairs of consecutive items of one user.
FEWEST_RECORDS = 200
# A request that follows another this soon cannot yet know which of its items will be clicked.
LONGEST_GAP_US = 10_000_000
# A larger group is a day or a section of a sorted table.
LARGEST_SLATE = 256
# Without times, a column with fewer values is a category by which a table is grouped, and needs a full shuffle.
FEWEST_VALUES = 30


def first_records(
    inputs: RecipeInputs, columns: Sequence[str], *, is_unsorted: bool = False, chunks: int = 1
) -> pa.RecordBatch | None:
    """Return the first records of a job's files, or None if fewer than FEWEST_RECORDS can be read.

    Any other source also gives None, because reading a remote stream would delay every start.

    columns: The columns to read. They must include the timestamps, if the job has any.
    is_unsorted: Whether to read the records in file order, even if the job sets `source.order_by`.
    """
    source = inputs.job.settings.source
    if inputs.sample is None or not isinstance(source, FilesSource):
        return None

    unique = resolve_deduplication(inputs.job)
    names = [*dict.fromkeys([*columns, unique.column] if unique else columns)]
    is_unsorted |= not source.order_by
    try:
        records = inputs.sample.first_records(names, chunks, is_unsorted=is_unsorted)
    except JobFileError:
        return None  # a run reports this when it opens the source, after the job's other errors

    if records is not None and unique:
        # Training drops duplicate events. Here, an event and its duplicate would look like a slate with one label.
        time = resolve_event_time(inputs.job)
        places = np.arange(len(records))
        if isinstance(time, OffsetClock):
            times_us = time.event_times_us(places)
        else:
            times_us = time.extract(InputRows(records, places, inputs.job.settings.missing_strings))
        records = unique.without_duplicates(records, times_us)
    return records if records is not None and len(records) >= FEWEST_RECORDS else None


def typical_size(groups: I64) -> float:
    """Return the size of the median record's group, given each record's group number.

    For example, the records [0, 0, 0, 1] are in groups of the sizes [3, 3, 3, 1], so the result is 3.
    """
    return float(np.median(np.bincount(groups)[groups]))
