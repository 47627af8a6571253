"""Train a feed's models of the labels that come after a click, such as a purchase (docs/design/retrieval.md#value).

`seen` (CountedExamples) holds a batch's records that read or update state, which may differ from its training examples.
`seen.training_rows[i]` is the row in `seen` of training example i, or -1 if it has none. `users` and `items` have one
ID per row of `seen`. Impressions.labels is [record, label], with NaN for a label that the record does not deliver.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.assembly.assemble import select_rows
from trilith.model.features.entries import fids_to_values
from trilith.model.labeling.sample_weights import scale_sample_weights
from trilith.model.loss import LOGISTIC
from trilith.model.record_kinds import Kind
from trilith.recommend.model.clicks import CLICKS
from trilith.recommend.model.exposure import position_bias_weights
from trilith.recommend.model.label_model import Pairs
from trilith.recommend.model.label_sums import LABEL_SUMS
from trilith.recommend.model.tables import PROMISING
from trilith.recommend.model.updates import concat_updates
from trilith.recommend.training.feed import extract_exposures

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, U64
    from trilith.model.batch import Impressions
    from trilith.model.features.enricher import Pull
    from trilith.ps.messages import StateUpdate
    from trilith.recommend.model.retrieval import Retrieval
    from trilith.worker.stream.counted import CountedExamples


def label_step(
    retrieval: Retrieval,
    seen: CountedExamples,
    users: U64,
    items: U64,
    predicted: F32,
    dense: Mapping[str, F32],
    pull: Pull,
) -> tuple[dict[str, F32], dict[str, StateUpdate], CountedExamples]:
    """Train on the labels other than the click.

    Returns the updates of dense variables, the updates of state tables, and the records of `seen` that the caller
    should count as views and events. The table PROMISING is updated even if no record has a label.

    predicted: The click model's prediction for each training example, or NaN if it made none.
    """
    model = retrieval.labels
    impressions = seen.batch.impressions
    assert model is not None  # noqa: S101  # the caller has a feed with several labels
    assert impressions is not None  # noqa: S101
    assert retrieval.exposure is not None  # noqa: S101
    assert retrieval.clicks is not None  # noqa: S101

    labels = impressions.labels
    has_label = ~np.isnan(labels).all(axis=1)
    rows = np.flatnonzero(has_label & ~seen.batch.is_kind(Kind.READ))
    counted = retrieval.exposure.count_impressions(extract_exposures(seen, users, items), pull)
    if not len(rows):
        return {}, {PROMISING: model.list_update(counted.items, counted.outcomes, None, pull)}, seen

    # The click's probability is an input of the other labels. Prefer the predictions that training has just made.
    clicks = _click_probabilities(retrieval, impressions, dense, counted.outcomes.overall_ctr)
    seen_rows = seen.training_rows
    is_predicted = (seen_rows >= 0) & ~np.isnan(predicted)
    clicks[seen_rows[is_predicted]] = predicted[is_predicted]

    batch = select_rows(seen.batch, rows)
    groups = model.affinities.example_groups(batch, items[rows], np.arange(len(rows)))
    numbers = model.affinities.stored_numbers(fids_to_values(items[rows]), pull)
    logits = impressions.inputs[rows][:, retrieval.clicks.scorer_inputs]
    pairs = Pairs(users[rows], groups, numbers, clicks[rows], logits)

    scaled = scale_sample_weights(replace(batch, labels=impressions.clicks[rows]), LOGISTIC, dense)
    dense_updates, table_updates = model.train(pairs, labels[rows], pull, scaled.batch.weights)
    updates = concat_updates(*table_updates)
    updates[PROMISING] = model.list_update(
        counted.items, counted.outcomes, updates[LABEL_SUMS], pull
    )

    # Remove the records that only deliver a final label. They can be days old, so they are not new events or logins.
    return dense_updates, updates, seen.without_kind(Kind.FINAL_LABEL)


def _click_probabilities(
    retrieval: Retrieval, impressions: Impressions, dense: Mapping[str, F32], overall_ctr: float
) -> F32:
    """Predict each impression's click. If its inputs were not logged, use `overall_ctr` adjusted for its position."""
    clicks = retrieval.clicks
    assert clicks is not None  # noqa: S101  # the caller has a feed
    inputs = impressions.inputs
    positions = impressions.positions
    lacks_inputs = np.isnan(inputs[:, : clicks.scorer_inputs.start]).all(axis=1)
    return np.where(
        lacks_inputs,
        overall_ctr * position_bias_weights(positions),
        clicks.probabilities(dense[CLICKS], clicks.with_positions(inputs, positions)),
    )
