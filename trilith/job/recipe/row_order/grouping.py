"""Detect a log whose records are grouped by a column, as a whole or within ties (runs of records with equal times)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.job.recipe.examples import (
    resolve_timestamps,
)
from trilith.job.recipe.row_order.sample import (
    FEWEST_VALUES,
    LARGEST_SLATE,
    LONGEST_GAP_US,
    first_records,
    typical_size,
)
from trilith.job.tasks import task_of
from trilith.model.features import Categorical
from trilith.model.features.rows import InputRows
from trilith.model.features.slates import slate_keys

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64, U64
    from trilith.job.model_recipe import RecipeInputs
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec

# If this share of the first chunk has one time, a longer sample shows whether the time is constant or only coarse.
_ONE_TIME_SHARE = 0.9
# The size of that sample is about this many arrays, each of which is one column of one chunk.
_LONG_SAMPLE_ARRAYS = 512
# Times before 1973 may be the numbers of days, so the gaps between them mean nothing.
_EARLIEST_REAL_TIME_US = 1e14
# A grouped column changes hardly more often than a sorted one would.
_MOST_CHANGES_OVER_SORTED = 1.1
# A column that changes at a larger share of the records hardly recurs, and would look sorted in any order.
_MOST_CHANGING_SHARE = 0.75


class Grouping(NamedTuple):
    """Whether records are grouped within large ties, and across the whole log. ModelRecipe stores both."""

    has_grouped_ties: bool
    is_grouped: bool


def find_grouping(inputs: RecipeInputs, features: FeatureSpec) -> Grouping:
    """Return the grouping of a new model's first records, or the one that a trained model has stored."""
    if inputs.stored and not inputs.is_new:
        return Grouping(inputs.stored.has_grouped_ties, inputs.stored.is_grouped)

    task = task_of(inputs.job)
    time = resolve_timestamps(inputs.job)
    slate = inputs.job.settings.slate_column
    slate_columns = [slate] if slate else []
    label_columns = task.target().label_columns[:1]
    names = _candidate_columns(inputs.job, features, label_columns)
    records = _sample_with_ties(inputs, [*names, *slate_columns])
    if not records:
        return Grouping(has_grouped_ties=False, is_grouped=False)

    zeros = np.zeros(len(records), np.int64)
    times_us = time.extract(InputRows(records, zeros, features.missing)) if time else zeros
    ties = np.cumsum(np.diff(times_us, prepend=times_us[0]) != 0)  # each record's tie, from 0
    has_large_ties = not _is_busy(times_us, ties) and typical_size(ties) > LARGEST_SLATE
    if time and not task.events and _has_one_time(records[time.column]):
        # The sample may lie within one group, so assume that the records are grouped.
        return Grouping(has_grouped_ties=has_large_ties, is_grouped=not has_large_ties)

    # Only the first record of each slate counts, because a slate is a group in any log.
    slates = slate_keys(records, slate_columns, features.missing)
    first_rows = np.sort(np.unique(slates, return_index=True)[1])
    time_column = time.column if time else None

    has_grouped_ties = False
    is_grouped = False
    for name in set(names) - {time_column}:
        ids = slate_keys(records, [name], features.missing)[first_rows]
        # Skip an ID with few values, such as the hour, because even a log in time order may be grouped by it.
        if name in label_columns or len(np.unique(ids)) >= FEWEST_VALUES:
            has_grouped_ties |= has_large_ties and _is_grouped(ids, ties[first_rows])
            # Zeros make the whole sample one tie.
            is_grouped |= _is_grouped(ids, zeros[first_rows])
    return Grouping(has_grouped_ties, is_grouped)


def _candidate_columns(
    job: LoadedJob, features: FeatureSpec, label_columns: Sequence[str]
) -> list[str]:
    """Return the raw columns by which a log may be grouped."""
    events = task_of(job).events
    if events:
        names = [events.user, events.column]
    else:
        names = [
            feature.columns[0] for feature in features.features if type(feature) is Categorical
        ]
        names += label_columns
    return [name for name in names if name not in (job.settings.computed or ())]


def _is_busy(times_us: I64, ties: I64) -> bool:
    """Return whether the ties are only seconds apart, so that traffic explains their size."""
    if times_us[0] <= _EARLIEST_REAL_TIME_US:
        return False
    span_us = times_us[-1] - times_us[0]
    gap_count = ties[-1]  # ties are numbered from 0
    # The mean gap between ties must be below LONGEST_GAP_US.
    return bool(0 < span_us < gap_count * LONGEST_GAP_US)


def _sample_with_ties(inputs: RecipeInputs, columns: Sequence[str]) -> pa.RecordBatch | None:
    """Return the first records with their times, or None if times rarely recur. An untimed recommender has one tie."""
    time = resolve_timestamps(inputs.job)
    if time is None:
        return first_records(inputs, columns) if task_of(inputs.job).events else None

    # Sorting reads a whole file, so first check on unsorted records that times recur at all.
    head = first_records(inputs, [time.column], is_unsorted=True)
    has_mostly_distinct_times = head and 2 * len(head[time.column].unique()) >= len(head)
    if has_mostly_distinct_times:
        return None

    records = first_records(inputs, [*columns, time.column])
    if records and not _has_one_time(records[time.column]):
        return records

    arrays_per_chunk = len(columns) + 1  # the time is a column too
    chunks = 1 + _LONG_SAMPLE_ARRAYS // arrays_per_chunk
    return first_records(inputs, [*columns, time.column], chunks=chunks)


def _has_one_time(times: pa.Array[Any]) -> bool:
    """Return whether nearly all records have the same time."""
    counts = times.value_counts().field("counts").to_numpy()
    return bool(counts.max() > _ONE_TIME_SHARE * len(times))


def _is_grouped(ids: U64, ties: I64) -> bool:
    """Return whether values recur within a tie, but hardly ever after another value.

    Sorting each tie by ID gives the fewest possible changes between neighbors, so grouped IDs change about that often.
    For example, b b a a changes once, as a a b b does, but a b a b changes three times.
    """
    is_tied = np.diff(ties) == 0
    changes = np.count_nonzero(np.diff(ids)[is_tied])
    changes_if_sorted = np.count_nonzero(np.diff(ids[np.lexsort((ids, ties))])[is_tied])

    is_nearly_sorted = changes < _MOST_CHANGES_OVER_SORTED * changes_if_sorted
    recurs = changes < _MOST_CHANGING_SHARE * is_tied.sum()
    return bool(is_nearly_sorted and recurs)
