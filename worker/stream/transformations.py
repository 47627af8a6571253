"""The ordered list of transformations that turn one pass's records into training batches."""

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.ingest.joiner.delayed import SHOWN_AT, delay_column
from trilith.ingest.sources.ordering.passes import skipped_ranges_in_pass
from trilith.ingest.stream.closing import map_stream
from trilith.ingest.stream.events import replace_bad_times
from trilith.model.columns.computed import nondeterminism_warning, nondeterministic_columns
from trilith.ps.stream import EVENT_TIME

if TYPE_CHECKING:
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.assembly.catalog_updates import UpdateRule
    from trilith.model.features import FeatureSpec
    from trilith.ps.store.manifest import Skips
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.preparation import PreparedBatch
    from trilith.worker.stream.reader import StreamRequest

logger = logging.getLogger(__name__)

Transformation = Callable[[Iterator[Any]], Iterator[Any]]


def transform_pass(
    stream: Iterator[Any],
    number: int,
    request: StreamRequest,
    examples: ExampleSpec,
    prepare: Transformation,
    repeat_by_count: Transformation | None,
    replay: Transformation | None,
) -> Iterator[PreparedBatch]:
    """Turn the micro-batches of pass `number` into training batches. In the list, None marks an unused transformation.

    The first pass has the number 0. All examples of a later pass are marked as already trained on.
    """
    features = examples.features
    transformations: list[Transformation | None] = [
        partial(drop_unwanted, number=number, request=request, examples=examples),
        prepare,  # worker.stream.preparation turns each MicroBatch into a PreparedBatch
        partial(check_determinism, features=features) if features.computed else None,
        repeat_by_count,
        replay,
        partial(map_stream, lambda batch: batch.mark_already_trained(0)) if number else None,
    ]
    for transform in filter(None, transformations):
        stream = transform(stream)
    return stream


def drop_unwanted(
    stream: Iterator[MicroBatch], number: int, request: StreamRequest, examples: ExampleSpec
) -> Iterator[MicroBatch]:
    """Drop the skipped ranges of pass `number`, and the records of deleted IDs."""
    if skips := skipped_ranges_in_pass(request.skips, number):
        stream = drop_skipped_records(stream, skips, examples.unskipped_rule)
    if ids := request.deletions.ids:
        from trilith.worker.stream.deleted_records import drop_deleted_records

        stream = map_stream(partial(drop_deleted_records, examples=examples, ids=ids), stream)
    return stream


def drop_skipped_records(
    stream: Iterable[MicroBatch], skips: Skips, updates: UpdateRule | None = None
) -> Iterator[MicroBatch]:
    """Yield the batches without the records in `skips`, which are ranges [begin, end) of offsets or event times.

    Batch boundaries do not move. A batch that loses all its records is still yielded, so that the offsets advance.

    updates: The rule that recognizes catalog updates, which are kept even inside a skipped range.
    """
    return map_stream(lambda batch: _drop_ranges(batch, skips, updates) if skips else batch, stream)


def _drop_ranges(records: MicroBatch, skips: Skips, updates: UpdateRule | None) -> MicroBatch:
    # This mask has one entry per record, including the invalid ones, which have no row.
    dropped = np.zeros(records.end - records.begin, np.bool_)
    for number, (partition, begin) in enumerate(
        zip(records.partitions, records.offsets, strict=True)
    ):
        if partition in skips:
            of_partition = np.flatnonzero(records.origins_at(np.arange(len(dropped))) == number)
            # The record at the offset `begin + i` is of_partition[i].
            for skip_begin, skip_end in skips[partition]:
                dropped[of_partition[max(skip_begin - begin, 0) : max(skip_end - begin, 0)]] = True

    for begin_us, end_us in skips.get(EVENT_TIME, ()):
        # A delayed label's event time is its arrival time. Use the time at which its record was shown, to skip both.
        is_delayed = SHOWN_AT in records.columns.schema.names
        if is_delayed:
            times = delay_column(records.columns, SHOWN_AT)
        else:
            times = replace_bad_times(records.event_ts_us)
        is_in_range = (begin_us <= times) & (times < end_us)
        dropped[records.places[is_in_range] - records.begin] = True
    if not dropped.any():
        return records

    if updates is not None:
        dropped[records.places[updates.matches(records.columns)] - records.begin] = False
    kept = records.skip_rows(dropped[records.places - records.begin])
    # An invalid record in a skipped range counts as skipped, and is not reported.
    invalid = [bad for bad in records.invalid_records if not dropped[bad.place - records.begin]]
    skipped = kept.skipped + len(records.invalid_records) - len(invalid)
    return replace(kept, invalid_records=invalid, skipped=skipped)


def check_determinism(
    stream: Iterator[PreparedBatch], features: FeatureSpec
) -> Iterator[PreparedBatch]:
    """Yield the batches unchanged, and occasionally check that user-defined functions are deterministic."""
    reported: set[str] = set()
    for number, prepared in enumerate(stream, start=1):
        is_power_of_two = number.bit_count() == 1
        if is_power_of_two:
            columns = prepared.records.columns
            for name in nondeterministic_columns(features.computed, columns, features.missing):
                if name not in reported:
                    reported.add(name)
                    logger.warning("%s", nondeterminism_warning(name))
        yield prepared
