"""Skip ranges, which are the ranges [begin, end) of offsets or event times that a job must not train on.

Dropping these records does not move batch boundaries.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.joiner.delayed import SHOWN_AT, delay_column
from trilith.ingest.stream.closing import map_stream
from trilith.ingest.stream.events import replace_bad_times
from trilith.ps.stream import EVENT_TIME

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from trilith.model.assembly.catalog_updates import UpdateRule
    from trilith.ps.store.manifest import Skips
    from trilith.worker.stream.micro_batch import MicroBatch


def drop_skipped_records(
    stream: Iterable[MicroBatch], skips: Skips, updates: UpdateRule | None = None
) -> Iterator[MicroBatch]:
    """Yield the batches without the records in the ranges `skips`.

    A batch that loses all its records is still yielded, so that the stream offsets advance past it.

    updates: The rule that recognizes catalog updates, which are kept even inside a skipped range.
    """
    return map_stream(lambda batch: _drop_ranges(batch, skips, updates) if skips else batch, stream)


def _drop_ranges(records: MicroBatch, skips: Skips, updates: UpdateRule | None) -> MicroBatch:
    dropped = np.zeros(records.end - records.begin, np.bool_)
    for number, (partition, begin) in enumerate(
        zip(records.partitions, records.offsets, strict=True)
    ):
        if partition in skips:
            own = np.flatnonzero(records.origins_at(np.arange(len(dropped))) == number)
            for first, last in skips[partition]:
                dropped[own[max(first - begin, 0) : max(last - begin, 0)]] = True
    for first, last in skips.get(EVENT_TIME, ()):
        # A delayed label's event time is its arrival time. Use the time at which its record was shown, to skip both.
        is_delayed = SHOWN_AT in records.columns.schema.names
        times = (
            delay_column(records.columns, SHOWN_AT)
            if is_delayed
            else replace_bad_times(records.event_ts_us)
        )
        dropped[records.places[(first <= times) & (times < last)] - records.begin] = True
    if not dropped.any():
        return records
    if updates is not None:
        dropped[records.places[updates.matches(records.columns)] - records.begin] = False
    kept = records.skip_rows(dropped[records.places - records.begin])
    invalid = [bad for bad in records.invalid_records if not dropped[bad.place - records.begin]]
    skipped = kept.skipped + len(records.invalid_records) - len(invalid)
    return replace(kept, invalid_records=invalid, skipped=skipped)
