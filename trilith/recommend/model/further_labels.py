"""Describe and read a feed's further labels, which are all labels after the click."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.model.labeling.heads import drop_unmet_labels
from trilith.model.logged_columns import FINAL_LABEL

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32
    from trilith.model.features.rows import InputRows
    from trilith.model.labeling.labels import LabelSpec


class FurtherLabel(NamedTuple):
    """A label after the click.

    conditions: The indices of the labels that must be positive, among all labels. The click has the index 0.
    salt: A 48-bit hash of the label's definition, which identifies its state.
    """

    name: str
    spec: LabelSpec
    conditions: tuple[int, ...]
    salt: int


def read_further_labels(rows: InputRows, clicks: F32, labels: Sequence[FurtherLabel]) -> F32:
    """Return the labels that each record trains, as float32[n, labels] with NaN for the others.

    A missing label is unknown. The exception is a joiner's record of a label's final value: it trains only that
    label, and a missing value counts as 0.
    """
    # Column 0 has the click, so `conditions` index the columns of `values`. The loop edits `trained` through views.
    values = np.column_stack([clicks, *(_read_label(rows, label.spec) for label in labels)])
    trained = values[:, 1:].copy()
    is_impression = ~np.isnan(clicks)

    for label, column in zip(labels, trained.T, strict=True):
        if (column[~is_impression] > 0).any():
            rows.notes.add(
                f"label {label.name} is ignored in records that are no impressions; give them the first label too"
            )

        if rows.has_typed_column(FINAL_LABEL):
            # In a joiner's record of a final value, this column names the label's column. Otherwise, it is null.
            final = rows.column("label", FINAL_LABEL).cast(pa.string())
            is_final = np.asarray(pc.is_in(final, pa.array([label.spec.column])))
            column[is_final & np.isnan(column)] = 0
            is_final_of_other_label = ~is_final & np.asarray(final.is_valid())
            column[is_final_of_other_label] = np.nan

        applies = is_impression & (values[:, label.conditions] == 1).all(axis=1)
        column[~is_impression] = np.nan
        drop_unmet_labels(rows, label.name, column, ~applies)
        if label.spec.column not in rows.names and applies.any():
            rows.notes.add(
                f"some impressions have no column {label.spec.column}, so they do not train that label"
            )
    return trained


def _read_label(rows: InputRows, spec: LabelSpec) -> F32:
    """Return a label with NaN where it is missing, and reject the records in which it is invalid."""
    if not rows.has_typed_column(spec.column):
        return np.full(rows.size, np.nan, np.float32)

    isolated = rows.isolated_view()
    values = spec.extract(isolated)
    for row, rejection in isolated.rejections.items():
        if not rejection.is_missing:
            rows.rejections[row] = rejection
    values[list(isolated.rejections)] = np.nan
    return values
