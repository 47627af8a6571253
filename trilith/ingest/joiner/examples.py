"""Construction of training examples from impressions and their labels.

Arrays of shape [n, k] have a row for each impression and a column for each of JoinSpec.labels. If JoinSpec.tallied is
set, the output also has count-only records, which update statistics and are not trained on. The COUNTER column tells
the records apart: NOT marks an example, SHOWN counts an impression, ACTED counts an action, and LABELED carries a
deferred label, which is a label that the example did not wait for.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array, concat_batches
from trilith.ingest.joiner.spec import CORRECTS, MOST_WEIGHT, SCORE, TIME, WEIGHT
from trilith.ingest.stream.joiner_marks import (
    ACTED,
    ACTION_DELAY,
    COUNTER,
    FINAL_LABEL,
    LABELED,
    NOT,
    SHOWN,
)
from trilith.model.columns.numbers import parse_numbers

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.ingest.joiner.entries import ChosenActions
    from trilith.ingest.joiner.spec import JoinSpec
    from trilith.model.columns.arrow import Column


def build_examples(
    impressions: pa.RecordBatch,
    spec: JoinSpec,
    chosen: ChosenActions,
    reported: Bool,
    *,
    corrects: bool,
) -> pa.RecordBatch:
    """Add label columns to impressions. Labels are null where `reported`, bool[n, k], is False.

    A label that keeps "occurred" is 1 or 0. Any other has its action's value, and without an action, 0 or null.
    corrects: Whether these examples correct earlier examples of the same impressions.
    """
    rows = impressions
    columns: dict[str, Column] = dict(zip(rows.schema.names, rows.columns, strict=True))
    for number, label in enumerate(spec.labels):
        occurred = chosen.is_found[:, number]
        is_reported = reported[:, number]
        if label.keep == "occurred":
            columns[label.name] = _nullify_unreported(occurred.astype(np.int8), is_reported)
        elif label.defaults_to_zero:
            values = np.where(occurred, chosen.values[:, number], 0)
            columns[label.name] = _nullify_unreported(values, is_reported)
        else:
            columns[label.name] = _nullify_unreported(
                chosen.values[:, number], is_reported & occurred
            )
        if label.delay:
            delays_us = chosen.delays_us[:, number]
            columns[f"{label.name}_delay_us"] = _nullify_unreported(
                delays_us, is_reported & occurred
            )

    if spec.emits_corrections:
        columns[CORRECTS] = arrow_array(np.full(rows.num_rows, corrects))
        if SCORE in columns:
            columns[WEIGHT] = _example_weights(columns, corrects=corrects)
    if spec.tallied is not None:
        columns[COUNTER] = pa.repeat(NOT, rows.num_rows)
    return pa.RecordBatch.from_arrays(list(columns.values()), names=list(columns))


def build_count_only_records(
    impressions: pa.RecordBatch, spec: JoinSpec, chosen: ChosenActions, at_us: I64, *, shown: bool
) -> DueExamples:
    """Build records that only update statistics, for impressions if `shown` or else for actions."""
    names = [name for name in impressions.schema.names if name in (spec.tallied or ())]
    reported = undeferred_mask(spec, impressions.num_rows)
    # Without an action, a value stays null here even if an example would default it to 0.
    reported &= chosen.is_found | [not label.defaults_to_zero for label in spec.labels]
    rows = build_examples(impressions.select(names), spec, chosen, reported, corrects=False)

    columns: dict[str, Column] = dict(zip(rows.schema.names, rows.columns, strict=True))
    columns[TIME] = arrow_array(at_us)
    columns[COUNTER] = pa.repeat(SHOWN if shown else ACTED, rows.num_rows)
    if not shown:
        # Each record has one action. The other labels have the delay -1, so the maximum is that action's delay.
        columns[ACTION_DELAY] = arrow_array(chosen.delays_us.max(axis=1))
    return DueExamples(
        pa.RecordBatch.from_arrays(list(columns.values()), names=list(columns)), at_us
    )


def undeferred_mask(spec: JoinSpec, size: int) -> Bool:
    """Return a mask of the labels that examples have, as bool[size, k]."""
    return np.tile([not label.is_deferred for label in spec.labels], (size, 1))


def as_label_records(examples: pa.RecordBatch, label: str) -> pa.RecordBatch:
    """Mark examples as the records of a deferred label. Their other labels only serve as its conditions."""
    columns: dict[str, Column] = dict(zip(examples.schema.names, examples.columns, strict=True))
    columns[COUNTER] = pa.repeat(LABELED, examples.num_rows)
    columns[FINAL_LABEL] = pa.repeat(label, examples.num_rows)
    return pa.RecordBatch.from_arrays(list(columns.values()), names=list(columns))


class DueExamples(NamedTuple):
    """Training examples, with the event time at which each should be written (int64[n])."""

    rows: pa.RecordBatch
    at_us: I64


def merge_by_due_time(parts: Sequence[DueExamples]) -> pa.RecordBatch | None:
    """Merge non-empty batches of examples, sorted by the time each is due. Return None if there are none."""
    if not parts:
        return None

    # Examples are usually due before all count-only records, and sorting them apart spares their wide columns a
    # copy. So group the batches whose times overlap, and sort each group by itself.
    firsts_us = [int(part.at_us.min()) for part in parts]
    groups: list[list[int]] = []
    last_us = 0  # the latest time in the current group
    for index in sorted(range(len(parts)), key=firsts_us.__getitem__):
        if not groups or firsts_us[index] > last_us:
            groups.append([])
            last_us = firsts_us[index]
        groups[-1].append(index)
        last_us = max(last_us, int(parts[index].at_us.max()))

    # Within a group, restore the order of `parts`, which breaks ties between equal times.
    return concat_batches(
        [_concat_and_sort([parts[index] for index in sorted(group)]) for group in groups]
    )


def _concat_and_sort(parts: Sequence[DueExamples]) -> pa.RecordBatch:
    rows = concat_batches([part.rows for part in parts])
    at_us = np.concatenate([part.at_us for part in parts])
    if (at_us[1:] >= at_us[:-1]).all():
        return rows
    return rows.take(arrow_array(np.argsort(at_us, kind="stable")))


def _example_weights(columns: Mapping[str, Column], *, corrects: bool) -> Column:
    """Return the example weights (see JoinSpec), including any weight that the impressions have."""
    impression_weights = columns.get(WEIGHT)
    weights = (
        np.ones(len(columns[SCORE]))
        if impression_weights is None
        else parse_numbers(impression_weights).values
    )
    if corrects:
        # A correction weighs 1 / (1 - score). Clipping the score caps that factor at MOST_WEIGHT.
        scores = np.clip(
            np.nan_to_num(parse_numbers(columns[SCORE]).values), 0.0, 1 - 1 / MOST_WEIGHT
        )
        weights = weights / (1.0 - scores)
    return arrow_array(weights.astype(np.float32))


def _nullify_unreported(values: Any, reported: Bool) -> Column:
    if reported.all():
        return arrow_array(values)
    masked: Any = pa.array(values, mask=~reported)
    column: Column = masked
    return column
