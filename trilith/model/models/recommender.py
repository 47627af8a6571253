"""The model kind `recommender`. Its sources and ranker are in model.recommender."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self

import numpy as np

from trilith.base.section import Name, Text, bounded, key, section
from trilith.model.batch import Gradients
from trilith.model.models.options import ModelOptions, kind_option
from trilith.ps.optimizers import Sgd

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.features import Feature, FeatureLayout
    from trilith.model.model import DenseShape, Model
    from trilith.model.recommender.tables import RecommenderState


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
        from trilith.model.recommender.retrieval import Retrieval

        self.options = options
        self.layout = layout
        self.make_scorer = make_scorer
        self.scorer = scorer = None if make_scorer is None else make_scorer()
        self.row_width = 1 if scorer is None else scorer.row_width
        self.leading_zeros = 1 if scorer is None else scorer.leading_zeros
        self.retrieval = Retrieval(options.state(layout), scored)

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        from trilith.model.recommender.clicks import CLICKS
        from trilith.model.recommender.ranker import RANKER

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


@section
class CandidatesSection:
    """The candidate sources of a feed that the job's model ranks. The keys are those of the model kind `recommender`."""

    user: Name = key("Categorical feature that identifies the user or the session.", "user")
    item: Name = key("Categorical feature that identifies the item.", "item")
    guest: Name | None = key(
        "Categorical feature with an anonymous ID, such as a cookie. Events without a user are logged under "
        "it, and move to the user with the first record that has both. If null, such events count for no one.",
        "anonymous_id",
        default=None,
    )
    repeats: bool = key(
        "Whether users come back to an item. If false, items that a user has had are not recommended.",
        True,
        default=False,
    )
    event: Text | None = key(
        "Column with the type of each event, for `weights`. If null, all events have the weight 1.",
        "action",
        default=None,
    )
    weights: dict[str, Annotated[float, bounded(ge=-1, le=100)]] | None = key(
        "Weight of each type of event. A type of weight 0 only updates the item's attributes. A negative "
        "weight, as for a dislike, hides the item from the user. Records of other types are quarantined. Leave it null if there is no `event`.",
        {"view": 1, "cart": 3, "purchase": 5, "dislike": -1},
        min_length=1,
        max_length=200,
        default=None,
    )
    neighbors: int = key(
        "Entries in each of an item's two co-occurrence lists. An entry takes 12 bytes.",
        32,
        ge=8,
        le=1_024,
        default=128,
    )
    history: int = key(
        "Number of latest distinct items to keep for each user. A model that was created with `repeats` also "
        "keeps twice as many frequent older items. An item takes 12 bytes.",
        20,
        ge=2,
        le=1_000,
        default=50,
    )
    count_reloads: bool = key(
        "Whether each repeated event of a user on an item adds to its popularity. If true, one user can make an "
        "item popular.",
        True,
        default=False,
    )
    catalog_only: bool = key(
        "Whether to recommend only items that a catalog update has listed. If false, an event also adds its "
        "item, even one with a mistyped ID.",
        True,
        default=False,
    )


@section
class RecommenderModel(CandidatesSection, ModelOptions):
    """Top-k recommendations from positive events alone, such as views or purchases. The job needs no label.

    Candidates come from co-occurrence, popularity, the user's own items and the items' attributes, and
    a small network ranks them. With a `label`, the job is a feed: it also trains on its impressions, ranks
    by the probability of a click, and explores (docs/guides/feeds.md).
    """

    is_linear = True
    has_layers = True
    has_heads = True

    # Whether the job starts from a catalog, so that an event of an unlisted item deserves a warning.
    has_catalog: bool = False
    # See RecommenderState.
    click_name: str = ""
    further_labels: tuple[Any, ...] = ()
    seed: int = 0
    kind: Literal["recommender"] = kind_option()

    def with_job_settings(self, folder: Path, seed: int) -> Self:
        del folder
        return replace(self, seed=seed)

    def identity_settings(self) -> dict[str, Any]:
        return {"kind": self.kind, "user": self.user, "item": self.item}

    def state(self, layout: FeatureLayout) -> RecommenderState:
        """Return the description of the model's state tables."""
        from trilith.model.features.attributes import attribute_owner_and_salt
        from trilith.model.recommender.tables import ItemAttribute, RecommenderState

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
            user_slot=slots[self.user],
            item_slot=slots[self.item],
            repeats=self.repeats,
            neighbors=self.neighbors,
            history=self.history,
            guest_slot=slots.get(self.guest or ""),
            attributes=tuple(attributes),
            hides=any(weight < 0 for weight in (self.weights or {}).values()),
            count_reloads=self.count_reloads,
            keeps_habits=layout.keeps_habits,
        )
        if layout.selection is None:
            return state

        # Only a feed has the remaining fields.
        contexts = [f for f in layout.contexts if f.name not in (self.user, self.item, self.guest)]
        # A context with one ID is given by its name. Lists, vectors and numbers need a description.
        singles = tuple(f.name for f in contexts if f.name in slots and not f.has_many)
        lists = tuple(
            describe(f, has_many=f.is_vector or f.has_many)
            for f in contexts
            if f.name not in singles
        )
        return replace(
            state,
            selection=layout.selection,
            contexts=singles,
            context_lists=lists,
            rates_vectors=layout.rates_vectors and bool(contexts),
            numbers=tuple(numbers),
            compresses_numbers=layout.compresses_numbers,
            click_name=self.click_name,
            further_labels=self.further_labels,
        )

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        del heads
        return RecommenderCore(layout, self)
