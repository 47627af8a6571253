"""Compute the results of Recommend for training examples, from the shards' weights (docs/design/retrieval.md#metrics)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.assembly.assemble import select_rows
from trilith.model.batch import Batch, FidColumn
from trilith.model.features import Cross
from trilith.model.features.history import History
from trilith.model.fids import missing_fid, slot_prefix
from trilith.recommend.model.retrieval_logs import UserItemLog
from trilith.recommend.serving.embedded import shortlist_size
from trilith.recommend.serving.filters import availability_filters, filter_mask
from trilith.recommend.serving.keeper import recommendable_mask
from trilith.recommend.serving.towers import TowerFactoriser, build_factoriser
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.freshness import ModelVersion, ShardVersion
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.replica.weights import ModelWeights

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64
    from trilith.base.clock import Clock
    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.ps.shard.spec import ShardSpec
    from trilith.serving.config import RecommendSettings

# The most examples that the model computes at once.
_CHUNK = 2_048
# Scores that differ by less than this share of their range count as equal.
_ROUNDING = 1e-3


class _PulledWeights:
    """A source of weights that pulls from the shards. Call bind_client() before read()."""

    def bind_client(self, client: RoutingClient, event_ts_us: int) -> None:
        """Pull the dense variables for the following reads, whose version only carries this event time."""
        self._client = client
        self._dense = client.pull_dense()
        self._version = ModelVersion("", (ShardVersion(0, 0, 0, event_ts_us, 0),))

    def read(self, fids: Mapping[str, U64]) -> ModelWeights:
        return ModelWeights(self._client.pull(fids) if fids else {}, self._dense, {}, self._version)

    def when_ready(self, callback: Callable[[], None]) -> None:
        callback()


class TrainingRecommender:
    """Retrieves a shortlist and ranks it as Recommender does, but without a replica. Not thread-safe."""

    def __init__(
        self,
        spec: FeatureSpec,
        make_model: Callable[[], Model],
        shards: Sequence[ShardSpec],
        settings: RecommendSettings,
        clock: Clock,
        *,
        is_strict: bool = False,
    ) -> None:
        self._spec = spec
        self._weights = _PulledWeights()
        self.shortlist = shortlist_size(settings, spec)  # the items that the full model scores
        self._available = availability_filters(settings, spec)
        self._user_items = UserItemLog.from_spec(spec)

        replica = build_replica(shards, clock)  # stays empty
        self._predictor = Predictor(spec, make_model, replica, clock, weights=self._weights)
        self._factoriser = build_factoriser(self._predictor, is_strict=is_strict)
        self.has_towers = isinstance(self._factoriser, TowerFactoriser)
        # Whether the full model ranks the shortlist. It need not if its scores equal the dot products.
        self.reranks = True

        self.item = self._factoriser.item.name
        self._attributes = {
            feature.name for feature in spec.features if feature.attribute_of == self.item
        }
        self._crosses = [feature for feature in spec.features if isinstance(feature, Cross)]
        # The histories of the user, as opposed to those of the item or its attributes.
        self._histories = [
            feature.name
            for feature in spec.features
            if isinstance(feature, History) and feature.by not in {self.item, *self._attributes}
        ]
        # Features that have differed within a slate. They describe the item, so no request would have them.
        self._varying: set[str] = set()

    def recommend(
        self, client: RoutingClient, batch: Batch, slates: I64 | None, rows: I64, items: U64, k: int
    ) -> tuple[U64, list[U64], U64]:
        """Rank `items` for the contexts of the examples `rows`. `slates` is each example's slate number.

        Returns each request's top k (padded with 0), its excluded items, and the items that can be recommended.
        """
        self._weights.bind_client(client, int(batch.event_ts_us[0]))
        if slates is not None:
            self._varying |= self._varying_features(batch, slates)
        contexts = self._strip_item_and_labels(select_rows(batch, rows))
        excluded = [self._excluded_items(contexts, row) for row in range(len(rows))]

        top = np.zeros((len(rows), k), np.uint64)
        items = items[recommendable_mask(items, self._weights)]
        if not len(items):
            return top, excluded, items

        items, factors = self._retrieval_factors(items)
        # These slate offsets make each context a slate of its own.
        filled = self._fill_features(contexts, np.arange(len(rows) + 1))
        users = self._factoriser.user_vectors(filled)

        self.reranks = True
        # The first request decides whether the others need the full model. It is the one with the longest history,
        # because a part of a module's forward() may be inactive for a new user.
        order = sorted(range(len(rows)), key=lambda row: -len(excluded[row]))
        for row in order:
            seen = excluded[row]
            # Column 0 of `factors` is the item's bias. `best` holds indices into `items`.
            products = factors[:, 0] + factors[:, 1:] @ users[row]
            size = max(self.shortlist, 2 * k) if self.reranks else k
            best = _top_k_indices(products, size + len(seen))
            best = best[~np.isin(items[best], seen)]

            if self.reranks and len(best):
                scores = self._score_items(contexts, row, items[best])
                # Many modules only multiply their towers' vectors, which the first request shows.
                if self.has_towers and row == order[0]:
                    # A constant difference does not change the order, so only the range of the differences counts.
                    error = np.ptp(scores - products[best])
                    self.reranks = bool(error >= _ROUNDING * np.ptp(scores))
                best = best[_top_k_indices(scores, k)]
            top[row, : len(best)] = items[best[:k]]
        return top, excluded, items

    def _excluded_items(self, contexts: Batch, row: int) -> U64:
        """Return the items that the user of one request has had."""
        history_names = (
            feature.name for feature in self._spec.fid_features if feature.target == self.item
        )
        items = [contexts.columns[name].take(np.array([row])).fids for name in history_names]
        if self._user_items is not None:
            items.append(self._user_items.user_items(contexts, row, self._predictor.pull))
        return np.unique(np.concatenate([np.empty(0, np.uint64), *items]))

    def _retrieval_factors(self, items: U64) -> tuple[U64, F32]:
        """Return the items that pass the filter for availability, and their retrieval factors."""
        factors = []
        masks = []
        for start in range(0, len(items), _CHUNK):
            chunk = self._factoriser.item_factors(items[start : start + _CHUNK])
            every = np.ones(len(chunk.factors), np.bool_)
            is_available = filter_mask(self._available, chunk.attributes, every)
            masks.append(is_available)
            factors.append(chunk.factors[is_available])
        return items[np.concatenate(masks)], np.concatenate(factors)

    def _score_items(self, contexts: Batch, row: int, items: U64) -> F32:
        """Return the full model's score of each item in one context."""
        batch = select_rows(contexts, np.full(len(items), row))
        batch = replace(
            batch, columns=self._add_crosses({**batch.columns, self.item: FidColumn(items)})
        )
        logits = self._predictor.logits(self._fill_features(batch, None)).reshape(len(items), -1)
        if self._spec.value is not None:
            return self._spec.value.expected(self._factoriser.loss.predictions(logits))

        logits = logits[:, 0]
        shares = self._factoriser.shares
        return (
            logits if shares is None else logits + shares.logit_offsets(items, self._predictor.pull)
        )

    def _fill_features(self, batch: Batch, slates: I64 | None) -> Batch:
        """Fill in attributes and statistics. Histories stay, because the shards lack the batch's own events."""
        enriched = self._predictor.enrich_batch(batch, slates)
        histories = {name: batch.columns[name] for name in self._histories}
        return replace(enriched, columns={**enriched.columns, **histories})

    def _strip_item_and_labels(self, batch: Batch) -> Batch:
        """Return the examples as requests: without labels, and without anything that describes their items."""
        spec = self._spec
        columns = dict(batch.columns)
        dense = batch.dense.copy()
        unknown = {self.item, *self._attributes, *self._varying}
        for field in spec.layout.fields:
            if field.name in unknown and columns[field.name].offsets is not None:
                columns[field.name] = FidColumn.empty(batch.size, weighted=field.weighted)
            elif field.name in unknown:
                missing = missing_fid(slot_prefix(field.name, field.slot))
                columns[field.name] = FidColumn(np.full(batch.size, missing))

        for name in unknown.intersection(spec.layout.dense_slices):
            span = spec.layout.dense_slices[name]
            # NaN makes the enrichers fill in the item's stored value.
            dense[:, span] = np.nan if name in self._attributes else spec.neutral_inputs[span]
        return Batch(batch.size, self._add_crosses(columns), dense, batch.event_ts_us)

    def _add_crosses(self, columns: dict[str, FidColumn]) -> dict[str, FidColumn]:
        return columns | {cross.name: cross.cross_fids(columns) for cross in self._crosses}

    def _varying_features(self, batch: Batch, slates: I64) -> set[str]:
        """Return the features whose values differ between adjacent examples of a slate."""
        # The examples whose successor is in the same slate. Lists are compared by the sums of their IDs.
        rows = np.flatnonzero(slates[1:] == slates[:-1])
        values: dict[str, U64 | F32] = {
            name: _sum_fids_per_example(column)
            for name, column in batch.columns.items()
            if name not in self._histories
        }
        values |= {
            name: batch.dense[:, span] for name, span in self._spec.layout.dense_slices.items()
        }
        return {name for name, column in values.items() if (column[rows] != column[rows + 1]).any()}


def _sum_fids_per_example(column: FidColumn) -> U64:
    """Return the sum of each example's feature IDs, modulo 2^64."""
    if column.offsets is None:
        return column.fids
    prefix_sums = np.append(np.uint64(0), np.cumsum(column.fids))
    return np.diff(prefix_sums[column.offsets])


def _top_k_indices(scores: F32, k: int) -> I64:
    """Return the indices of up to k of the highest scores, best first."""
    best = np.argpartition(-scores, k)[:k] if k < len(scores) else np.arange(len(scores))
    return best[np.argsort(-scores[best], kind="stable")]
