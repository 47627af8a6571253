"""Warn about features that read or give away the label, and about delays that depend on it."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.units import format_duration
from trilith.ingest.sources.memory import MemorySource
from trilith.job.data_notes import label_leakage as leakage
from trilith.job.data_notes.note import Note, NoteKind
from trilith.job.recipe.delay import resolve_delay
from trilith.job.tasks import task_of
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.errors import FeatureError
from trilith.model.features import Categorical, MultiValued, Numeric, ValueFeature
from trilith.model.features.entries import is_missing
from trilith.model.features.rows import InputRows
from trilith.model.features.vector import Vector
from trilith.model.labeling.event_weights import EventWeights

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    import pyarrow as pa

    from trilith.base.arrays import F64
    from trilith.job.data_notes.preview import DataPreview
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.columns.numbers import NumericColumn
    from trilith.model.features import Feature

# Fewer examples are inconclusive. Lists have a lower limit, because `trilith init` has no other test for them.
_LEAST_VALUES = 500
_LEAST_LISTS = 60
# The comparison of delays needs this many positives, and as many negatives.
_LEAST_OF_CLASS = 10
# A difference between delays that spans fewer records than this hardly moves the weights.
_HARMLESS_RECORDS = 100
_MINUTE_US = 6e7


def check_label_leaks(preview: DataPreview) -> Iterator[Note]:
    """Yield a warning for each feature that reads a label, directly or through a computed column."""
    spec = preview.examples
    roles = _label_columns(spec)
    computed = {column.name: tuple(column.of) for column in spec.features.computed}
    for feature in spec.features.features:
        for column in feature.columns:
            for raw in computed.get(column, (column,)):
                # The label may also be a member of this column, as in outcome.clicked.
                labels = [name for name in roles if name == raw or name.startswith(f"{raw}.")]
                if labels:
                    origin = f"{column}, computed from {raw}" if column in computed else raw
                    text = (
                        f"feature {feature.name} reads {origin}, {roles[labels[0]]}, which is unknown at "
                        "request time: leave it out"
                    )
                    yield Note(NoteKind.READS_LABEL, text, column)


def find_leaking_columns(
    spec: ExampleSpec, examples: pa.RecordBatch
) -> Iterator[tuple[str, leakage.Leak]]:
    """Yield each column whose values give away a label, and how they do."""
    rows = InputRows(examples, np.zeros(examples.num_rows, np.int64), spec.features.missing)
    rows.encodings = spec.encodings
    if rows.size < _LEAST_LISTS or isinstance(spec.label, EventWeights):
        return
    labels = spec.label.extract(rows).astype(np.float64).reshape(rows.size, -1)  # [rows, heads]
    labels[list(rows.rejections)] = np.nan

    # Each column is reported at most once. check_label_leaks() reports the label's own columns.
    unreported = {*rows.names} - {*_label_columns(spec)}
    for feature in spec.features.features:
        if not feature.has_many and rows.size < _LEAST_VALUES:
            continue

        # Check the feature's first column and, for a list with weights, the column of its weights.
        weight_columns = []
        if isinstance(feature, MultiValued) and feature.weights is not None:
            weight_columns.append(feature.weights)
        for column in (*feature.columns[:1], *weight_columns):
            if column not in unreported:
                continue
            for head_labels in labels.T:
                leak = _find_feature_leak(spec, feature, column, rows, head_labels)
                if leak is not None:
                    unreported -= {column, *weight_columns}
                    yield column, leak
                    break


def _find_feature_leak(
    spec: ExampleSpec, feature: Feature, column: str, rows: InputRows, labels: F64
) -> leakage.Leak | None:
    if isinstance(feature, Vector):
        vectors = np.nan_to_num(feature.extract(rows)).astype(np.float64)
        return leakage.find_summary_leak(partial(leakage.summarize_vectors, vectors), labels)
    if feature.reads == "number":
        return leakage.find_leak(read_numbers(feature, column, rows).values, labels, is_number=True)
    if not isinstance(feature, ValueFeature):
        return None

    ids = feature.extract(rows, {})
    # The low 32 bits of a feature ID serve as its code, because a float holds them exactly.
    values = np.where(is_missing(ids.fids), np.nan, ids.fids.astype(np.uint32))
    if not isinstance(feature, MultiValued):
        return leakage.find_leak(values, labels, is_number=False)

    # Each weighting is one way to weight the entries of the lists: all equally, by the feature's own weights,
    # or by whether the entry is the example's item, because a history may already include the click.
    weightings = [np.ones(len(values))]
    if column == feature.weights:
        weightings.append(np.asarray(ids.weights, np.float64))
    item = next((other for other in spec.features.features if other.name == feature.target), None)
    if isinstance(item, Categorical) and item.column in rows:
        is_own_item = ids.fids == item.extract(rows, {}).fids.repeat(ids.lengths)
        weightings.append(1.0 * is_own_item)

    codes = leakage.sorted_codes(values)
    summarize = partial(leakage.summarize_lists, codes, ids.lengths, weightings)
    return leakage.find_summary_leak(summarize, labels)


def read_numbers(feature: Feature, column: str, rows: InputRows) -> NumericColumn:
    """Return a column as a feature of numbers reads it, which includes units and dates."""
    if isinstance(feature, Numeric):
        return feature.numbers(rows)
    return rows.numeric_column(feature.name, column)


def check_feed_label(preview: DataPreview) -> Iterator[Note]:
    """Yield a warning if a feed's events lack the label's column, because that may have another name."""
    label = task_of(preview.job).outside_events
    settings = preview.job.settings
    if label is None:  # the job is not a feed
        return
    if settings.join or settings.stages or isinstance(preview.source, MemorySource):
        return

    name = label.label_columns[0]
    has_events = False
    for head in preview.heads:
        columns, _ = preview.examples.features.with_computed_columns(head.columns)
        rows = InputRows(columns, np.empty(0, np.int64), preview.examples.features.missing)
        if rows.has_typed_column(name):
            return
        with suppress(FeatureError):  # training reports it
            has_events |= bool(label.has_user(rows).any())

    if has_events:
        yield Note(
            NoteKind.MISSING_LABEL,
            f"the first records have no column {name}, so they count as positive events; if they are "
            "impressions, set label.column to the column of their clicks",
            name,
        )


def check_label_delays(preview: DataPreview) -> Iterator[Note]:
    """Yield a warning if one class's labels arrive much later, so that a replay ends with only that class."""
    delay = resolve_delay(preview.job)
    time = preview.examples.event_time
    if not (delay and delay.known_at):
        return
    if not isinstance(time, EventTimeSpec) or preview.examples.explode:
        return
    columns = _first_columns(preview)
    if columns is None:
        return

    computed, _ = preview.examples.features.with_computed_columns(columns)
    rows = InputRows(computed, np.empty(0, np.int64))
    rows.encodings = preview.examples.encodings
    times_us = time.extract(rows)
    labels = preview.examples.label.extract(rows)
    arrivals_us, rejections = delay.arrival_times(columns, times_us)

    rejected_rows = {*rejections, *rows.rejections}
    valid = np.delete(np.arange(rows.size), list(rejected_rows))
    waits_us = (arrivals_us - times_us)[valid]
    is_positive = labels.reshape(rows.size, -1)[valid, 0] > 0
    if not _LEAST_OF_CLASS <= is_positive.sum() <= len(valid) - _LEAST_OF_CLASS:
        return

    short_us, long_us = sorted(
        [np.median(waits_us[is_positive]), np.median(waits_us[~is_positive])]
    )
    harmless_us = _HARMLESS_RECORDS * np.ptp(times_us[valid]) / len(valid)
    # Warn if one class waits over twice as long, and the difference spans more than _HARMLESS_RECORDS records.
    if long_us - short_us > max(short_us, harmless_us):
        longest_minutes = -(-waits_us.max() // _MINUTE_US)  # rounded up
        yield Note(
            NoteKind.UNEVEN_DELAYS,
            "one class waits much longer for its labels, so training ends with that class alone "
            f"and biases the model; also set label.delay: {format_duration(longest_minutes * 60)}",
        )


def _first_columns(preview: DataPreview) -> pa.RecordBatch | None:
    """Return the first chunk of records, also of data in memory, which has no preview."""
    if preview.chunks:
        return preview.chunks[0]
    if isinstance(preview.source, MemorySource):
        return next((chunk.columns for chunk in preview.source.read("", 0)), None)
    return None


def _label_columns(spec: ExampleSpec) -> Mapping[str, str]:
    """Return the columns that hold a label or its source, each with a description of its role.

    With `explode`, a record lists several items, such as {shown: [a, b]}, and becomes one example per item.
    The label of each example then has one of these sources in the record:

    - The column `positive_in` has the clicked items, such as {clicked: [b]}.
    - The column `positive_at` has their positions, such as {clicked_at: [1]}.
    - With `label_after`, the list of items also has the labels, such as {shown: [a-0, b-1]}.
    - Another exploded list has one label per item, such as {clicks: [0, 1]}.
    """
    roles = dict.fromkeys(spec.label.label_columns, "the label")
    explode = spec.explode
    if explode is not None:
        # `lists` maps columns of the examples to columns of the record. Its first entry is the list of items.
        items = next(iter(explode.lists.values()))
        sources = [explode.positive_in, explode.positive_at]
        if explode.label_after:
            sources.append(items)
        sources += [explode.lists.get(name) for name in spec.label.columns]
        for name in sources:
            # An exploded list of the same name hides the column, so examples see only the item's value.
            if name and name not in explode.lists:
                roles.setdefault(name, "the source of the label")
    return roles
