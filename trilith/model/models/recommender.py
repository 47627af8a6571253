"""The keys of the model kind `recommender`. The model itself is in recommend.model."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self

from trilith.base.hooks import Hook
from trilith.base.section import Name, Text, bounded, key, section
from trilith.model.models.options import ModelOptions, kind_option

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model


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

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        del heads
        model: Model = Hook.MODEL.load()(layout, self)
        return model
