"""Check whether the records of a slate can be trained on together."""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING

import numpy as np

from trilith.cluster.job.event_source import FilesSource
from trilith.model.event_time import EventTimeSpec
from trilith.model.slates import is_in_slate, slate_keys
from trilith.ps.stream import title_of
from trilith.worker.errors import SourceError
from trilith.worker.stream.events import close_stream

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pyarrow as pa

    from trilith.cluster.job.data_notes.glance import Glance

# Fewer distinct values may be those of a device or a country, which neighbours share by chance.
_LEAST_IDS = 30


def check_undeclared(glance: Glance) -> Iterator[str]:
    """Report records that look like slates, if statistics or histories would see the labels of their neighbours."""
    examples, features = glance.examples, glance.examples.features
    is_declared = examples.explode is not None or features.slate_columns
    if is_declared or not features.is_live or not isinstance(examples.event_time, EventTimeSpec):
        return
    records, time = _first_chunk(glance), examples.event_time.column
    if records is None:
        return
    times = slate_keys(records, [time], features.missing)
    for name in (one.columns[0] for one in features.with_fids if one.columns and not one.has_many):
        ids = slate_keys(records, [name], features.missing)
        repeats = np.count_nonzero((times[1:] == times[:-1]) & (ids[1:] == ids[:-1]))
        if 2 * repeats >= len(ids) and len(np.unique(ids[is_in_slate(ids)])) >= _LEAST_IDS:
            yield (
                f"{repeats:,} of the first {len(ids):,} records have the same {time} and {name} as the record before. If they "
                "were shown together, set train.metrics.impression to the column that identifies their slate: otherwise "
                "each sees the labels of the others, and metrics are too good"
            )
            return


def _first_chunk(glance: Glance) -> pa.RecordBatch | None:
    """Return more records than a preview has."""
    section = glance.job.settings.source
    # Sorting would read the whole file, and a live source may block.
    is_plain = isinstance(section, FilesSource) and not (section.order_by or section.follow)
    if not is_plain or glance.source is None or not glance.heads:
        return None
    chunks = glance.source.read(glance.heads[0].span.partition, 0)
    try:
        return next((chunk.columns for chunk in chunks), None)
    except SourceError:  # Training meets the error again and reports it.
        return None
    finally:
        close_stream(chunks)


def check_shared_ids(glance: Glance) -> Iterator[str]:
    """Report slate IDs that several partitions share."""
    column = glance.job.settings.train.metrics.impression_column
    if column is None:
        return
    keys = {
        head.span.partition: glance.examples.features.slate_keys(head.columns)
        for head in glance.heads
    }
    for one, other in combinations(keys, 2):
        if is_in_slate(np.intersect1d(keys[one], keys[other])).any():
            yield (
                f"{title_of(one)} and {title_of(other)} share values of {column}. If those are different slates, give them "
                "different IDs. If they are one slate, use one worker or keep each slate in one partition: otherwise a label "
                "is trained on before the rest of its slate is predicted, and metrics are too good"
            )
            return
