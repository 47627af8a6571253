"""Assemble the records that update state without being examples: catalog updates, and a joiner's views and actions."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.arrow import arrow_array
from trilith.ingest.joiner.spec import TIME
from trilith.ingest.stream.joiner_marks import ACTION_DELAY
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.columns.numbers import parse_numbers
from trilith.model.features.id_names import extract_id_strings
from trilith.model.fids import IDENTITY_BITS
from trilith.model.labeling.heads import HeadLabels
from trilith.model.record_kinds import Kind
from trilith.worker.stream.counted import CountedExamples

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    import pyarrow as pa

    from trilith.base.arrays import I64, U8, U64
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.batch import IdTexts
    from trilith.worker.stream.micro_batch import MicroBatch


class CatalogUpdates(NamedTuple):
    """A batch's catalog updates, and the items that they make recommendable.

    items: By embedding table, the feature IDs of the items, and of their attributes whose ID strings are stored.
    names: The original strings of these IDs.
    notes: Warnings about the attributes' values.
    """

    counted: CountedExamples
    items: Mapping[str, U64]
    names: IdTexts | None
    notes: Collection[str]

    def insert_into(self, seen: CountedExamples) -> CountedExamples:
        """Insert each update among the counted records, before the first slate that begins after it."""
        size = seen.batch.size
        places = self.counted.places
        # A slate's number is the stream position of its first record. The running maximum makes the numbers searchable.
        positions = np.searchsorted(np.maximum.accumulate(seen.groups), places, side="right")
        # followed_by() appends the updates as the rows from `size` on, and `order` moves them to their positions.
        order = np.insert(np.arange(size), positions, size + np.arange(len(places)))
        return seen.followed_by(self.counted).select(order)


def assemble_catalog_updates(
    records: MicroBatch, event_ts_us: I64, examples: ExampleSpec
) -> tuple[CatalogUpdates | None, MicroBatch]:
    """Return the valid updates, if there are any, and `records` with the invalid ones rejected."""
    assembled = examples.assemble_updates(records.columns, event_ts_us)
    records = records.reject_bad_rows(assembled.bad_rows)
    if not assembled.batch.size:
        return None, records

    # In a job that recommends, collect the IDs and names of the items and of their attributes.
    features = examples.features
    items = {}
    names = None
    if item := features.recommended:
        named = [
            feature for feature in examples.named if item in (feature.name, feature.attribute_of)
        ]
        columns, _ = features.with_computed_columns(records.columns)
        names = extract_id_strings(named, columns, features.missing)
        for table in {feature.table for feature in named}:
            slots = [feature.slot for feature in named if feature.table == table]
            items[table] = names.fids[np.isin(names.fids >> np.uint64(IDENTITY_BITS), slots)]

    places = records.places
    # Each update is its own slate.
    counted = CountedExamples(
        assembled.batch, groups=places, places=places, numbers=assembled.numbers
    )
    return CatalogUpdates(counted, items, names, assembled.notes), records


def assemble_count_only_records(
    records: MicroBatch, kinds: U8, examples: ExampleSpec
) -> tuple[CountedExamples, MicroBatch]:
    """Assemble a joiner's views, actions and final labels, which update state but are not training examples.

    Returns the valid ones, and a copy of `records` in which the invalid final labels are rejected. An invalid view or
    action is dropped without a report, because its example has the same fault and is reported.
    """
    columns, shown_us, counted_us = _at_impression_time(records, examples)
    if isinstance(examples.label, HeadLabels):
        examples = replace(examples, label=examples.label.without_conditions())
    assembled = examples.assemble(columns, shown_us, kinds=kinds)
    usable = np.delete(np.arange(len(kinds)), [bad.row for bad in assembled.bad_rows])
    batch = replace(assembled.batch, event_ts_us=counted_us[usable])
    counted = CountedExamples(batch, records.slate_starts[usable], records.places[usable])

    # A feed trains on its further labels, such as purchases, only from FINAL_LABEL records, so hide those labels in
    # views and actions. Other models cannot use FINAL_LABEL records, and drop them.
    is_final = batch.is_kind(Kind.FINAL_LABEL)
    if batch.impressions is None:
        is_useless = is_final
    else:
        batch.impressions.labels[~is_final] = np.nan
        is_useless = is_final & np.isnan(batch.impressions.labels).all(axis=1)
    if is_final.any():
        counted = counted.select(np.flatnonzero(~is_useless)).with_outcomes_hidden(blank=0.0)

    bad_labels = [bad for bad in assembled.bad_rows if kinds[bad.row] == Kind.FINAL_LABEL]
    return counted, records.reject_bad_rows(bad_labels)


def _at_impression_time(
    records: MicroBatch, examples: ExampleSpec
) -> tuple[pa.RecordBatch, I64, I64]:
    """Move the timestamps of a joiner's actions back to the times of their impressions.

    Features such as the hour of the day must describe the impression, but statistics count an action at its own time.
    Returns the changed columns, each record's impression time, and the time at which to count each record.
    """
    columns = records.columns
    times_us = records.event_ts_us
    if ACTION_DELAY not in columns.schema.names or isinstance(examples.event_time, OffsetClock):
        return columns, times_us, times_us

    delays_us = np.nan_to_num(parse_numbers(columns[ACTION_DELAY]).values).astype(np.int64)
    if examples.event_time.column != TIME:  # that column already has the impression's time
        return columns, times_us, times_us + delays_us

    # The job's event time is the joiner's column, which has the action's time.
    shown_us = times_us - delays_us
    index = columns.schema.get_field_index(TIME)
    return columns.set_column(index, TIME, arrow_array(shown_us)), shown_us, times_us
