"""The model of a recommender or feed, which its keys and features define."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import Gradients
from trilith.model.features.attributes import attribute_owner_and_salt
from trilith.ps.optimizers import Sgd
from trilith.recommend.model.clicks import CLICKS
from trilith.recommend.model.ranker import RANKER
from trilith.recommend.model.retrieval import Retrieval
from trilith.recommend.model.tables import ItemAttribute, RecommenderState

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.features import Feature, FeatureLayout
    from trilith.model.model import DenseShape, Model
    from trilith.model.models.recommender import RecommenderModel


class RecommenderCore:
    """A recommender's sources and ranker. The embedding table only counts the events of each user and item.

    That gives users and items the admission, expiry, capacity and stored names of any other model.
    With `make_scorer`, the tables instead hold the embeddings of the `scorer`, whose logits of the labels `scored`
    are inputs of a feed.
    """

    def __init__(
        self,
        layout: FeatureLayout,
        options: RecommenderModel,
        make_scorer: Callable[[], Model] | None = None,
        scored: Sequence[str] = (),
    ) -> None:
        self.options = options
        self.layout = layout
        self.make_scorer = make_scorer
        self.scorer = scorer = None if make_scorer is None else make_scorer()
        self.row_width = 1 if scorer is None else scorer.row_width
        self.leading_zeros = 1 if scorer is None else scorer.leading_zeros
        self.retrieval = Retrieval(describe_state(options, layout), scored)

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        shapes = {RANKER: self.retrieval.ranker.dense_shape(self.options.seed)}
        clicks = self.retrieval.clicks
        if self.scorer is not None:
            # The pushes for this variable are changes, whatever optimizer the scorer has.
            shapes[RANKER] = replace(shapes[RANKER], optimizer=Sgd(learning_rate=1.0))
            shapes |= self.scorer.dense_shapes()
        if self.retrieval.labels is not None:
            shapes |= self.retrieval.labels.dense_shapes()
        return shapes if clicks is None else shapes | {CLICKS: clicks.dense_shape()}

    def forward(self, inputs: Inputs) -> F32:
        """Return logits of 0. The sources and the ranker score only the candidates that they retrieve."""
        return np.zeros(inputs.batch.size, np.float32)

    def backward(self, dlogits: F32) -> Gradients:
        del dlogits
        return Gradients({}, {})


def describe_state(options: RecommenderModel, layout: FeatureLayout) -> RecommenderState:
    """Return the description of a recommender's state tables."""
    slots = {field.name: field.slot for field in layout.fields}
    spans = {name: (span.start, span.stop) for name, span in layout.dense_slices.items()}

    def describe(feature: Feature, *, has_many: bool) -> ItemAttribute:
        _, salt = attribute_owner_and_salt(feature)
        return ItemAttribute(feature.name, int(salt), has_many, spans.get(feature.name))

    # The items' categorical and vector features are `attributes`, and their other features are `numbers`.
    attributes = []
    numbers = []
    for feature in layout.attributes:
        attribute = describe(feature, has_many=feature.has_many)
        if feature.name in slots or feature.is_vector:
            attributes.append(attribute)
        else:
            numbers.append(attribute)

    state = RecommenderState(
        user_slot=slots[options.user],
        item_slot=slots[options.item],
        repeats=options.repeats,
        neighbors=options.neighbors,
        history=options.history,
        guest_slot=slots.get(options.guest or ""),
        attributes=tuple(attributes),
        hides=any(weight < 0 for weight in (options.weights or {}).values()),
        count_reloads=options.count_reloads,
        keeps_habits=layout.keeps_habits,
    )
    if layout.selection is None:
        return state

    # Only a feed has the remaining fields.
    contexts = [
        f for f in layout.contexts if f.name not in (options.user, options.item, options.guest)
    ]
    # A context with one ID is given by its name. Lists, vectors and numbers need a description.
    singles = tuple(f.name for f in contexts if f.name in slots and not f.has_many)
    lists = tuple(
        describe(f, has_many=f.is_vector or f.has_many) for f in contexts if f.name not in singles
    )
    return replace(
        state,
        selection=layout.selection,
        contexts=singles,
        context_lists=lists,
        rates_vectors=layout.rates_vectors and bool(contexts),
        numbers=tuple(numbers),
        compresses_numbers=layout.compresses_numbers,
        click_name=options.click_name,
        further_labels=options.further_labels,
    )
