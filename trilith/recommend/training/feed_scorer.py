"""Train a feed's scorer on the impressions of a batch (docs/design/models.md#scorer).

`seen` (CountedExamples) holds a batch's records that read or update state, which may differ from its training examples.
`seen.training_rows[i]` is the row in `seen` of training example i, or -1 if it has none. The scorer's batch consists of
the training batch's impressions (`rows`), followed by the late labels in `seen` (`late_rows`).
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.assembly.assemble import concat_batches, select_rows
from trilith.model.batch import Inputs
from trilith.model.features.lookup import LookupBuilder
from trilith.model.features.rows import InputRows
from trilith.model.pipeline import Pipeline
from trilith.model.record_kinds import Effect, Kind
from trilith.worker.learning.step import Compensation, PredictedBatch, compute_checked_step

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Batch, Impressions
    from trilith.model.features.enricher import Enricher
    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.recommend.model.clicks import ClickModel
    from trilith.worker.learning.step import TrainingStep
    from trilith.worker.stream.preparation import PreparedBatch

logger = logging.getLogger(__name__)


class ScorerTraining:
    """Trains a feed's scorer, a supervised model whose logits are inputs of the feed's click model. Not thread-safe."""

    def __init__(
        self,
        scorer: Model,
        clicks: ClickModel,
        client: RoutingClient,
        enrichers: Sequence[Enricher],
    ) -> None:
        self._model = model = Pipeline.from_model(scorer)
        self._client = client
        self._enrichers = enrichers
        self._lookups = LookupBuilder(model.spec.layout.tables)
        self._compensation = Compensation(model.spec.layout.feature_count)
        # The columns of Impressions.inputs that hold the scorer's logits.
        self._logits = clicks.scorer_inputs
        self._failures = 0

    def train(self, step: TrainingStep, prepared: PreparedBatch) -> TrainingStep:
        """Return `step` with the scorer's gradients added.

        If an impression has no logged logits, the scorer's current logits are written into `prepared`.
        """
        rows = np.flatnonzero(prepared.batch.has_effect(Effect.IS_IMPRESSION))
        late_rows, late = self._late_labels(prepared)
        batch = concat_batches([select_rows(prepared.batch, rows), *late])
        if not batch.size:
            return step

        lookups = self._lookups.build(batch)
        fids = {table: lookup.fids for table, lookup in lookups.items()}
        pulled = self._client.begin_pull(fids, dense=self._client.training_pull).result()
        shown = _impressions(batch)

        # Fill in the logits that the server did not log, with those of the current weights.
        logits = shown.inputs[:, self._logits]
        if np.isnan(logits).any():
            request = replace(batch, labels=None, impressions=None)
            current = self._model.forward(
                Inputs(request, lookups, pulled.rows, pulled.dense)
            ).reshape(logits.shape)
            np.copyto(logits, current, where=np.isnan(logits) & np.isfinite(current))
            self._write_logits(prepared, rows, late_rows, logits)

        # The first label is the click. A scorer with several heads has the other labels after it.
        labels = shown.clicks.copy()
        if self._model.loss.heads:
            # A record that delivers a final label must not train the click again, as its impression already did.
            labels[len(rows) :] = np.nan
            labels = np.column_stack([labels, shown.labels])
        slates = prepared.slates
        if slates is not None:  # add a one-item slate for each late label
            # Negative numbers cannot collide with those of the real slates.
            slates = np.append(slates[rows], -1 - np.arange(len(late_rows)))
        batch = replace(batch, labels=labels)

        inputs = Inputs(
            batch, lookups, pulled.rows, pulled.dense, slates=slates, row_kinds=pulled.row_kinds
        )
        trained = self._gradients(inputs)
        step = replace(step, rows=trained.rows, dense=trained.dense)
        has_trained_on_all = trained.dropped is None and trained.spoilers is None
        if has_trained_on_all:
            slate_numbers = np.arange(batch.size) if slates is None else slates
            predicted = PredictedBatch(batch, trained.probabilities, slate_numbers)
            step = replace(step, scorer_batch=predicted)
        return self._compensation.apply_to(step, prepared, pulled)

    def _late_labels(self, prepared: PreparedBatch) -> tuple[I64, list[Batch]]:
        """Find the records that deliver a label after its impression, such as a purchase (Kind.FINAL_LABEL).

        Returns their row indices in `prepared.seen`, and a list that holds one batch of these records. Both are empty
        if there is no such record.
        """
        seen = prepared.seen
        raw = prepared.raw
        if seen is None:
            return np.empty(0, np.int64), []
        rows = np.flatnonzero(seen.batch.is_kind(Kind.FINAL_LABEL))
        if not len(rows):
            return rows, []

        batch = select_rows(seen.batch, rows)
        if raw is not None:  # use logged histories, as the current ones would leak the user's click
            records = raw.select_rows(np.searchsorted(raw.places, seen.places[rows]))
            for enricher in self._enrichers:
                batch = enricher.with_served_values(
                    batch, InputRows(records.columns, batch.event_ts_us)
                )
        return rows, [batch]

    def _write_logits(
        self, prepared: PreparedBatch, rows: I64, late_rows: I64, logits: F32
    ) -> None:
        """Write the scorer's logits into `prepared`, where the click model reads them as inputs.

        logits: The logits for `rows` of the training batch, followed by the logits for `late_rows` of `prepared.seen`.
        """
        _impressions(prepared.batch).inputs[rows, self._logits] = logits[: len(rows)]

        seen = prepared.seen
        if seen is not None:
            seen_rows = np.append(seen.training_rows[rows], late_rows)
            is_seen = seen_rows >= 0
            _impressions(seen.batch).inputs[seen_rows[is_seen], self._logits] = logits[is_seen]

    def _gradients(self, inputs: Inputs) -> TrainingStep:
        """Compute the scorer's gradients, leaving out the examples that make them NaN or infinite.

        A shard would otherwise reject the whole push, which also carries the feed's counts of views and clicks.
        """
        step = compute_checked_step(self._model, inputs)
        if step.dropped is not None or step.spoilers is not None:
            self._failures += 1
            if self._failures.bit_count() == 1:  # at each power of two
                logger.warning(
                    "the model's output or gradients were not finite in %d batches, so it skipped some impressions, "
                    "which the feed still counts; check the numeric features and the learning rates",
                    self._failures,
                )
        return step


def _impressions(batch: Batch) -> Impressions:
    assert batch.impressions is not None  # noqa: S101  # the job is a feed
    return batch.impressions
