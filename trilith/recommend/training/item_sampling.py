"""Prepare each batch for a retrieval loss (docs/design/retrieval.md#retrieval-losses).

With a stride of N, about one example in N is trained on. A batch may have *drawn negatives*, which follow their
positive example and differ from it in the item. They are not trained on as examples. Their items and those of the
positives form the *sampled items*, against which the loss ranks each example's own item.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.stream.hashing import hash_uniform
from trilith.model.assembly.assemble import select_rows
from trilith.model.batch import Batch, Lookup, SampledItems
from trilith.model.features.lookup import LookupBuilder
from trilith.recommend.model.retrieval_logs import SamplingShares
from trilith.worker.learning.step import id_string_updates, require_labels
from trilith.worker.outcomes import Outcome
from trilith.worker.stream.negatives import row_position_hashes

if TYPE_CHECKING:
    from trilith.base.arrays import I64, Bool
    from trilith.model.features import FeatureSpec
    from trilith.model.features.enricher import Pull
    from trilith.worker.learning.learners import Ready
    from trilith.worker.stream.preparation import PreparedBatch


class ItemSamplingStep:
    """The last step of a batch. It applies model.stride, and turns drawn negatives from examples into sampled items."""

    def __init__(self, features: FeatureSpec, stride: int, pull: Pull) -> None:
        self._shares = SamplingShares.of_positives(features)
        self._lookups = LookupBuilder(features.tables)
        self._has_drawn_negatives = features.drawn is not None
        self._stride = stride
        self._pull = pull

    def __call__(self, ready: Ready) -> Ready:
        """Return the batch with only the examples to train on, their lookups, and the sampled items."""
        whole = ready.prepared.batch
        item = self._shares.item
        if not whole.size:
            return ready

        is_positive = require_labels(whole).reshape(whole.size, -1)[:, 0] > 0
        # `rows` and `trained` index `whole`. `sampled`, below, indexes `batch`, which consists of `rows`.
        rows, is_example = self._choose_rows(ready.prepared, is_positive)
        trained = rows[is_example[rows]]
        if len(trained) < whole.size:
            ready = _select_examples(ready, trained)
        if not len(trained):
            return ready._replace(lookups={})

        # The examples and the sampled items share one set of lookups, so that one pull serves both.
        batch, _ = _take(whole, {}, rows)
        lookups = self._lookups.build(batch)
        # With drawn negatives, all rows give sampled items. Otherwise only the positives do.
        sampled = np.flatnonzero(is_positive[rows] | self._has_drawn_negatives)
        # A module never gets fewer than two rows (see ModuleSpec.outputs), so np.resize() pads a shorter array.
        sampled = np.resize(sampled, max(len(sampled), 2))

        positives = whole.columns[item.name].fids[is_positive]
        shares = self._shares.estimate(lookups[item.table].fids, self._pull, positives)
        item_batch, item_lookups = _take(batch, lookups, sampled)
        items = SampledItems(item.name, item_batch, item_lookups, np.log(shares, dtype=np.float32))
        _, example_lookups = _take(batch, lookups, np.flatnonzero(is_example[rows]))
        return ready._replace(lookups=example_lookups, items=items)

    def _choose_rows(self, prepared: PreparedBatch, is_positive: Bool) -> tuple[I64, Bool]:
        """Return the rows that the stride selects, and a mask of all rows that are not drawn negatives."""
        # Choose each record with the probability 1 / stride. The salt 1 makes this choice independent of negatives.keep.
        is_chosen = hash_uniform(row_position_hashes(prepared.records), 1) * self._stride < 1
        rows = np.arange(len(is_positive))
        is_replayed = rows >= len(
            is_chosen
        )  # replayed examples have no records, and are always kept
        is_example = is_positive | is_replayed | (not self._has_drawn_negatives)

        # A drawn negative is kept together with its owner, which is the last example before it.
        owners = np.maximum.accumulate(rows * is_example)
        is_kept = np.append(is_chosen, np.ones(np.count_nonzero(is_replayed), np.bool_))
        return rows[is_kept[owners]], is_example


def _take(batch: Batch, lookups: dict[str, Lookup], rows: I64) -> tuple[Batch, dict[str, Lookup]]:
    """Return some rows of a batch, and their indices into its lookups."""
    if np.array_equal(rows, np.arange(batch.size)):
        return batch, lookups
    selected = {table: lookup.take(batch, rows) for table, lookup in lookups.items()}
    return select_rows(batch, rows), selected


def _select_examples(ready: Ready, rows: I64) -> Ready:
    """Return a batch that trains only on `rows`, but still stores the names of all its items."""
    prepared = ready.prepared
    sample = ready.sample
    # If the enrichment has stored names, they already include these.
    ready = ready.with_updates({**id_string_updates(prepared.batch), **ready.state.updates})

    # The replayed examples come last, and select_examples() keeps them by itself.
    rows = rows[: len(rows) - prepared.replayed]
    counts = None if prepared.counts is None else prepared.counts[rows]
    prepared = replace(prepared, batch=replace(prepared.batch, names=None), counts=counts)
    if not len(rows):
        sample = None
    elif sample is not None:
        # The sample's rows only choose the time window of the metrics. So move each to the next row that is kept, or
        # else to the last one.
        sample = sample._replace(rows=np.searchsorted(rows[:-1], sample.rows))
    prepared = prepared.select_examples(rows, Outcome.SAMPLED_OUT)
    return ready._replace(prepared=prepared, sample=sample)
