"""Respond to Recommend requests in the calling thread, in the same way as a server."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import SpecError
from trilith.model.fids import IDENTITY_BITS
from trilith.ps.state.names import filter_name_tables
from trilith.recommend.serving.recommender import Recommender
from trilith.serving.config import RecommendSettings
from trilith.serving.predict.given_histories import user_history_features
from trilith.serving.predict.query import build_query_rules
from trilith.serving.recommend_hook import parse_context_query
from trilith.serving.recommend_messages import build_recommendation, decode_items, values_to_strings

if TYPE_CHECKING:
    from trilith.api.inline.served_inputs import ServedInputs
    from trilith.base.arrays import U64
    from trilith.engine.engine import Engine
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.config import ServeSection
    from trilith.serving.recommend_messages import Item, Recommendation
    from trilith.serving.requests import FeatureValue


class InlineRecommender:
    """Recommends items with an engine's current model. Not thread-safe.

    served: For a feed, stores the model inputs of each recommended item, so that feedback can be trained on later.
    """

    def __init__(self, engine: Engine, serve: ServeSection, served: ServedInputs | None) -> None:
        """Create the recommender. Raises SpecError if the model does not recommend."""
        self._spec = engine.predictor.spec
        if self._spec.recommended is None:
            raise SpecError(
                "this model has no item feature to recommend; use Model('recommender', user=..., "
                "item=...), or train it with serve={'recommend': {'item': FEATURE}}"
            )

        settings = serve.recommend or RecommendSettings(self._spec.recommended)
        recommender = Recommender(
            engine.predictor, settings, engine.clock, serve.max_candidates, serve.random_share
        )
        self._engine = engine
        self._recommender = recommender
        self._served = served
        recommender.retriever.before_scan = self._refresh_catalog
        recommender.items.original_values = engine.ids.strings
        self._rules = build_query_rules(self._spec, serve.max_candidates, serve.max_ids)

        # The number of trained records when the catalog was last loaded, and when its items were last counted.
        self._loaded_at: int | None = None
        self._counted_at: int | None = None
        self._listed_count = 0

    def user_column(self) -> str:
        """Return the column that identifies the user. Raises SpecError if that is ambiguous.

        The user is the first of these that exists: the task's user, the user of the selection rules, the owner of
        the first user history, and the only categorical feature that is neither the item nor an attribute.
        """
        spec = self._spec
        column_of = {
            feature.name: feature.columns[0]
            for feature in spec.features
            if feature.kind == "categorical" and feature.attribute_of is None
        }
        del column_of[str(spec.recommended)]

        history_owners = [
            history.by for history in user_history_features(spec) if history.by in column_of
        ]
        task_user = self._engine.spec.task.user
        if task_user is not None:
            users = [task_user]
        elif spec.selection is not None and spec.selection.user is not None:
            users = [spec.selection.user]
        else:
            users = history_owners[:1] or list(column_of)

        if len(users) != 1:
            example = column_of[users[0]] if users else "FEATURE"
            raise SpecError(
                f"it is not clear which feature identifies the user; pass a mapping such as {{{example!r}: 7}}"
            )
        return column_of[users[0]]

    def recommend(self, request: pb.RecommendRequest) -> Recommendation:
        """Return the response to a request. Raises BadRequestError."""
        engine = self._engine
        recommender = self._recommender
        context = parse_context_query(request, self._rules, engine.clock.now_us())
        recommender.retriever.before_request()
        best = recommender.recommend(request, context)

        if self._served is not None:
            inputs = best.logged.get(self._served.column)
            if inputs is not None:
                self._served.add(best.prediction.request_id, best.items, inputs)

        prediction = replace(best.prediction, staleness_s=0.0, known=None)
        # `among` is the number of items that could be recommended. If the task does not count them, the search has.
        counted = engine.spec.retrieval.count_items(engine.shards, self._count_listed_items)
        among = best.among if counted is None else counted
        return build_recommendation(prediction, best.items, among, best.reasons, best.next_page)

    def get_items(self, items: FeatureValue) -> list[Item]:
        names = values_to_strings("items", items)
        return decode_items(self._recommender.items.describe(names) if names else ())

    def _count_listed_items(self) -> int:
        trained = self._engine.shards[0].trained.records
        if trained != self._counted_at:
            self._listed_count = len(self._fids_with_original_id())
            self._counted_at = trained
        return self._listed_count

    def _refresh_catalog(self) -> None:
        """Bring the catalog up to date if the model has read records since the last time."""
        trained = self._engine.shards[0].trained.records
        if trained != self._loaded_at:
            self._recommender.keeper.load(self._fids_with_original_id())
            self._loaded_at = trained

    def _fids_with_original_id(self) -> U64:
        """Return the feature IDs of all items whose original ID is stored."""
        [slot] = (
            feature.slot
            for feature in self._spec.fid_features
            if feature.name == self._spec.recommended
        )
        shards = self._engine.shards
        [name_table, *_] = filter_name_tables(table.name for table in shards[0].spec.tables)
        fids = np.concatenate([shard.table(name_table).export().fids for shard in shards])
        # The high bits of a feature ID are the slot of its feature.
        items: U64 = np.sort(fids[fids >> np.uint64(IDENTITY_BITS) == slot])
        return items
