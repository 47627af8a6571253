"""Check whether the records of a slate can be trained on together."""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING

import numpy as np

from trilith.job.tasks import task_of
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.features.slates import is_in_slate, slate_keys
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pyarrow as pa

    from trilith.job.data_notes.preview import DataPreview
    from trilith.job.tasks.task import Task
    from trilith.model.assembly.assemble import ExampleSpec

# A column with fewer distinct values may be a device or country, which adjacent records share by chance.
_LEAST_IDS = 30
# In slates of two, at most half of the records repeat the one before.
_REPEATED = 0.4


def check_undeclared_slates(poll: DataPreview) -> Iterator[str]:
    return slate_warnings(task_of(poll.job), poll.examples, poll.first_chunks())


def slate_warnings(
    task: Task, examples: ExampleSpec, chunks: Iterator[pa.RecordBatch]
) -> Iterator[str]:
    """Warn if consecutive records look like one slate but the job names no slate column, which leaks labels."""
    features = examples.features
    if task.presets.slates is not None:
        return  # the job cannot choose them
    is_declared = examples.explode is not None or features.slate_columns
    if (
        is_declared
        or not features.is_stateful
        or not isinstance(examples.event_time, EventTimeSpec)
    ):
        return
    records, time = next(chunks, None), examples.event_time.column
    if records is None:
        return
    times = slate_keys(records, [time], features.missing)
    for name in (
        feature.columns[0]
        for feature in features.fid_features
        if feature.columns and not feature.has_many
    ):
        ids = slate_keys(records, [name], features.missing)
        repeats = np.count_nonzero((times[1:] == times[:-1]) & (ids[1:] == ids[:-1]))
        if repeats >= _REPEATED * len(ids) and len(np.unique(ids[is_in_slate(ids)])) >= _LEAST_IDS:
            yield (
                f"{repeats:,} of the first {len(ids):,} records have the same {time} and {name} as the record before. If they "
                "were shown together, set train.metrics.impression to the column that identifies their slate: otherwise "
                "each sees the labels of the others, and metrics are too good"
            )
            return


def check_shared_slate_ids(poll: DataPreview) -> Iterator[str]:
    """Warn if the same slate ID occurs in several partitions of the stream."""
    column = poll.job.settings.slate_column
    if column is None:
        return
    keys = {
        head.span.partition: poll.examples.features.slate_keys(head.columns) for head in poll.heads
    }
    for first, other in combinations(keys, 2):
        if is_in_slate(np.intersect1d(keys[first], keys[other])).any():
            yield (
                f"{display_name(first)} and {display_name(other)} share values of {column}. If those are different slates, give them "
                "different IDs. If they are one slate, use one worker or keep each slate in one partition: otherwise a label "
                "is trained on before the rest of its slate is predicted, and metrics are too good"
            )
            return
