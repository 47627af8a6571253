"""Read the predictions that were served from the examples of a closed loop."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.columns.arrow import dictionary_encode, to_simplest_type
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import as_strings
from trilith.ps.stream import parse_stage_partition

if TYPE_CHECKING:
    import pyarrow as pa

    from trilith.base.arrays import F32
    from trilith.ps.stream import Spans


@dataclass(frozen=True, slots=True)
class ServedScores:
    """The columns in which an impression logs its first label's prediction and the model that made it.

    model: The name of this job's model. Scores of other models are ignored.
    of_numbers: Whether the first label is a number. Otherwise, a score must be a probability.
    assumed: Columns with the value that all served predictions assume, such as position 0. A score does not
        predict an impression that has another value.
    """

    score_column: str
    model_column: str
    model: str
    of_numbers: bool = False
    assumed: tuple[tuple[str, float], ...] = ()

    @property
    def columns(self) -> tuple[str, str]:
        return self.score_column, self.model_column

    def extract(self, columns: pa.RecordBatch, labels: F32, spans: Spans) -> F32:
        """Return this model's logged predictions, shaped like `labels`, with NaN if there is none."""
        served = np.full(labels.shape, np.nan, np.float32)
        # A source that reads history before live data prefixes each partition's name with its stage.
        name_parts = parse_stage_partition(spans[0].partition) if spans else None
        stage = "live" if name_parts is None else name_parts[0]
        # Historical data does not come from the joiner, so its columns may mean anything.
        if stage == "live" and self.score_column in columns.schema.names:
            first_label = served if served.ndim == 1 else served[:, 0]
            first_label[:] = self._parse_scores(columns)
        return served

    def _parse_scores(self, columns: pa.RecordBatch) -> F32:
        """Return the logged scores (float32[n]), with NaN for those that are invalid or not this model's."""
        with np.errstate(over="ignore"):
            numbers = parse_numbers(to_simplest_type(columns.column(self.score_column)))
            scores = numbers.values.astype(np.float32)
        is_valid = np.isfinite(scores) if self.of_numbers else (scores >= 0) & (scores <= 1)

        # Row i was scored by the model names[codes[i]]. The name is empty if none was logged.
        names = np.array([""], object)
        codes = np.zeros(len(scores), np.int64)
        if self.model_column in columns.schema.names:
            model_names = as_strings(to_simplest_type(columns.column(self.model_column)))[0]
            distinct, codes = dictionary_encode(model_names.fill_null(""))
            names = distinct.to_numpy(zero_copy_only=False)

        is_this_model = (names == self.model)[codes]
        is_unnamed = (names == "")[codes]
        # A client may log no model name. If its scores are on another scale, they are not this model's.
        is_valid_or_absent = is_valid | np.isnan(scores)
        if is_valid_or_absent[is_unnamed].all():
            is_this_model |= is_unnamed

        for name, value in self.assumed:
            if name in columns.schema.names:
                logged = parse_numbers(to_simplest_type(columns.column(name))).values
                is_this_model &= logged == value
        return np.where(is_this_model & is_valid, scores, np.float32(np.nan))
