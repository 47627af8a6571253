"""Validate a job's `bandit` section, and expand it into a model and its crosses and heads.

A cross combines a context feature with the item or one of its attributes. A head is a second feature for the item or
an attribute, whose rows are in the table HEADS. trilith.model.bandit.features.Role describes the roles of features.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from trilith.job.schema.compatibility import require_compatible
from trilith.job.schema.features import FidFeatureSection
from trilith.job.schema.parameters import TableSection
from trilith.job.schema.problems import did_you_mean
from trilith.model.bandit.features import HEADS, Head
from trilith.model.features import Cross
from trilith.model.features.feature import Pooling
from trilith.model.loss import FakeNegativeWeighted

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.job.schema.document import Document
    from trilith.job.schema.features import FeatureSection
    from trilith.job.schema.settings import JobSettings
    from trilith.model.bandit.features import Role
    from trilith.model.bandit.options import BanditSection


class _Added(FidFeatureSection):
    """A feature that the bandit adds: a cross of two features, or the head of one feature."""

    is_added = True

    kind: str
    of: tuple[str, ...]
    pooling: Pooling = "sum"

    def to_feature(self, slot: int = 0, *, is_unscaled: bool = False) -> Cross:
        del is_unscaled
        feature_type = Head if self.kind == Head.kind else Cross
        return feature_type(self.name, self.of, slot, self.pooling, self.table)


def with_bandit(settings: JobSettings, bandit: BanditSection, document: Document) -> JobSettings:
    """Return the settings with the bandit as their model, and with its features. Raises JobFileError."""
    require_compatible(document, "bandit")
    _check_features(settings.features, bandit, document)

    roles = _assign_roles(settings.features, bandit)
    added = list(_generate_features(settings.features, roles))
    roles |= {feature.name: "head" if feature.table == HEADS else "cross" for feature in added}
    model = replace(
        bandit,
        roles=roles,
        columns=settings.feature_columns,
        has_fake_negatives=getattr(settings.label, "loss", None) == FakeNegativeWeighted.name,
    )

    # Unless the job sets `top`, servers log only the best candidate.
    logged = settings.serve.impressions
    changes: dict[str, Any] = {
        "model": model,
        "features": (*settings.features, *added),
        "tables": {HEADS: TableSection(), **settings.tables} if added else settings.tables,
        # A bandit's weights include their uncertainty, so replicas need no separate estimate.
        "serve": replace(
            settings.serve,
            uncertainty=False,
            impressions=logged and replace(logged, top=logged.top or 1),
        ),
        "cluster": replace(settings.cluster, staleness=0),
    }
    return settings.model_copy(update=changes)


def _assign_roles(features: Sequence[FeatureSection], bandit: BanditSection) -> dict[str, Role]:
    """Return the role of each feature that the job file lists, by name."""
    stored_attributes = (
        feature.name
        for feature in features
        if getattr(feature, "attribute_of", None) == bandit.item
    )
    item_names = {bandit.item, *bandit.attributes, *stored_attributes}

    def classify_feature(feature: Any) -> Role:
        if feature.kind == Cross.kind:
            # An offset shifts all candidates alike, as does a cross that involves nothing of the item.
            return "offset" if item_names.isdisjoint(feature.of) else "cross"
        if feature.name in item_names:
            return "item" if feature.name == bandit.item else "attribute"
        if getattr(feature, "in_requests", None) is not None:
            return "offset"
        return "history" if feature.kind == "history" else "context"

    return {feature.name: classify_feature(feature) for feature in features}


def _generate_features(
    features: Sequence[FeatureSection], roles: Mapping[str, Role]
) -> Iterator[_Added]:
    """Yield a head for the item and for each categorical attribute, and their crosses with the context."""
    if not {"context", "history"} & {*roles.values()}:
        return

    id_features = [feature for feature in features if isinstance(feature, FidFeatureSection)]
    listed_crosses = [{*getattr(feature, "of", ())} for feature in id_features]
    item_features = [
        feature for feature in id_features if roles[feature.name] in ("item", "attribute")
    ]
    context_features = [feature for feature in id_features if roles[feature.name] == "context"]

    for item in item_features:
        yield _combined_feature(f"{item.name} head", Head.kind, HEADS, item)
        for context in context_features:
            # Two multi-valued features are not crossed. They interact only through the heads.
            are_lists = item.kind == context.kind == "multi_valued"
            if not are_lists and {item.name, context.name} not in listed_crosses:
                yield _combined_feature(
                    f"{context.name} x {item.name}", Cross.kind, item.table, context, item
                )


def _combined_feature(name: str, kind: str, table: str, *members: FidFeatureSection) -> _Added:
    """Return a feature with the shortest TTL of its members, and the first of their admission rules.

    The feature has the pooling of the last member that sets one.
    """
    pooling: dict[str, Any] = {}
    for member in members:
        if "pooling" in member.model_fields_set:
            pooling = {"pooling": dict(member)["pooling"]}

    return _Added.model_construct(
        name=name,
        kind=kind,
        table=table,
        of=tuple(member.name for member in members),
        **pooling,
        ttl=min((member.ttl for member in members if member.ttl is not None), default=None),
        admission=next(
            (member.admission for member in members if member.admission is not None), None
        ),
    )


def _check_features(
    features: Sequence[FeatureSection], bandit: BanditSection, document: Document
) -> None:
    # Requests carry the features whose kind has the key `in_requests`, and that leave it unset.
    sent = [feature for feature in features if getattr(feature, "in_requests", "") is None]
    allowed = [feature.name for feature in sent if feature.kind == "categorical"]
    if bandit.item not in allowed:
        document.reject(
            ("bandit", "item"),
            f"found {bandit.item}, which is not a categorical feature that requests "
            f"carry{did_you_mean(bandit.item, allowed)}; allowed: {', '.join(allowed) or 'none'}",
        )

    allowed = [feature.name for feature in sent if feature.name != bandit.item]
    for index, name in enumerate(bandit.attributes):
        if name not in allowed:
            document.reject(
                ("bandit", "attributes", index),
                f"found {name}, which is not another feature that requests "
                f"carry{did_you_mean(name, allowed)}; allowed: {', '.join(allowed) or 'none'}",
            )
