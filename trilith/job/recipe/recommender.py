"""Validate a job of the model kind `recommender` and the selection rules of any job, and add their state."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.schema.problems import did_you_mean
from trilith.model.features import Cross, History
from trilith.model.labeling.labels import LabelSpec
from trilith.model.models.recommender import RecommenderCore, RecommenderModel
from trilith.model.recommender.events import EventWeights
from trilith.model.recommender.exposure import Exposure
from trilith.model.recommender.impressions import ImpressionReader
from trilith.model.selection import SelectionRules

if TYPE_CHECKING:
    from trilith.job.model_recipe import ModelRecipe
    from trilith.job.schema.document import ErrorLocations
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureLayout, FeatureSpec
    from trilith.model.model import Model
    from trilith.ps.shard.spec import ShardSpec

# A feed pairs context with items itself, and keeps its own histories.
_NO_CONTEXT_KINDS = (Cross.kind, History.kind)


def check_recommender(job: LoadedJob, errors: ErrorLocations) -> None:
    """Raise JobFileError if the job's model is a recommender and does not fit the job's other keys."""
    settings, model = job.settings, job.settings.model
    if not isinstance(model, RecommenderModel):
        return
    if (model.event is None) != (model.weights is None):
        errors.reject(("model",), "event and weights belong together; set both, or neither")
    if model.weights is not None and max(model.weights.values()) <= 0:
        errors.reject(("model", "weights"), "no event would count; give a type a weight above 0")
    if settings.serve.recommend is not None and settings.serve.recommend.item != model.item:
        errors.reject(("serve", "recommend", "item"), f"it must equal model.item, {model.item}")
    for name, label in () if settings.join is None else settings.join.labels.items():
        is_own = settings.label is not None and settings.label.column == name
        if is_own and label.value not in ("occurred", "ignored"):
            problem = "a recommender predicts whether an action occurs; leave value out"
            errors.reject(("join", "labels", name, "value"), problem)
    _check_features(job, model, errors)


def is_labeled_recommender(job: LoadedJob) -> bool:
    """Return whether the job is a recommender with a label."""
    return isinstance(job.settings.model, RecommenderModel) and job.settings.label is not None


def has_selection_rules(job: LoadedJob) -> bool:
    section = job.settings.serve.recommend
    return is_labeled_recommender(job) or (section is not None and section.selection is not None)


def selection_rules(job: LoadedJob, errors: ErrorLocations) -> SelectionRules | None:
    """Return the job's selection rules with their user, or None if it has none. Raises JobFileError."""
    model, section = job.settings.model, job.settings.serve.recommend
    rules, path = (
        None if section is None else section.selection,
        ("serve", "recommend", "selection"),
    )
    if isinstance(model, RecommenderModel) and is_labeled_recommender(job):
        return replace(rules or SelectionRules(), user=model.user, repeats=model.repeats)
    if section is None or rules is None:
        return None
    users = [
        feature.name
        for feature in job.settings.features
        if feature.kind == "categorical"
        and feature.name != section.item
        and getattr(feature, "attribute_of", None) is None
        and getattr(feature, "in_requests", None) is None
    ]
    if rules.user is None and len(users) < 2:
        return replace(rules, user=next(iter(users), None))
    if rules.user not in users:
        found = f"found {rules.user}" if rules.user else "is missing"
        allowed = ", ".join(users) or "none"
        errors.reject(
            (*path, "user"), f"{found}; name the feature that identifies the user: {allowed}"
        )
    return rules


def impression_reader(features: FeatureSpec, model: Model) -> ImpressionReader | None:
    """Return the reader of what the selection rules and a feed's click model need, if the job has them."""
    if features.selection is None:
        return None
    clicks = model.retrieval.clicks if isinstance(model, RecommenderCore) else None
    return ImpressionReader(() if clicks is None else clicks.names)


def event_weights(job: LoadedJob, model: RecommenderModel) -> EventWeights:
    """Return what a recommender reads in place of a label."""
    columns = {
        feature.name: getattr(feature, "column", None) or feature.name
        for feature in job.settings.features
    }
    user, item = (columns.get(name, name) for name in (model.user, model.item))
    weights = tuple((model.weights or {}).items())
    guest = columns.get(model.guest or "")
    label = job.settings.label
    click = None if label is None else LabelSpec(label.column, label.positive_if)
    return EventWeights(
        item, user=user, guest=guest, event=model.event, weights=weights, click=click
    )


def feed_event_reader(job: LoadedJob) -> EventWeights | None:
    """Return the reader of a feed's events, or None if the job is no feed."""
    model = job.settings.model
    return (
        event_weights(job, model)
        if isinstance(model, RecommenderModel) and is_labeled_recommender(job)
        else None
    )


def with_item_attributes(features: FeatureSpec, recipe: ModelRecipe) -> FeatureLayout:
    """Return the layout of the features, with the attributes and selection rules of the recommended items."""
    own = (feature for feature in features.features if feature.attribute_of)
    attributes = tuple(feature for feature in own if feature.attribute_of == features.recommended)
    if not (attributes or features.selection):
        return features.layout
    contexts = tuple(
        feature
        for feature in features.input_features
        if feature not in attributes and feature.kind not in _NO_CONTEXT_KINDS
    )
    return replace(
        features.layout,
        attributes=attributes,
        selection=features.selection,
        contexts=contexts,
        rates_vectors=recipe.rates_vectors,
    )


def with_recommender_tables(
    shards: tuple[ShardSpec, ...], features: FeatureSpec, model: Model
) -> tuple[ShardSpec, ...]:
    """Add the state tables of a recommender and of the selection rules to the shard specs."""
    embeddings = (table for table in shards[0].tables if not table.is_state_table)
    ttl_s = {policy.slot: policy.ttl_s for table in embeddings for policy in table.slots}
    own, exposure = [], Exposure.from_spec(features)
    if isinstance(model, RecommenderCore):
        own, exposure = model.retrieval.state.table_specs(ttl_s), model.retrieval.exposure
    own += [] if exposure is None else exposure.table_specs(ttl_s)
    return tuple(replace(shard, tables=(*shard.tables, *own)) for shard in shards)


def _check_features(job: LoadedJob, model: RecommenderModel, errors: ErrorLocations) -> None:
    features = job.settings.features
    plain = [
        feature.name
        for feature in features
        if feature.kind == "categorical" and getattr(feature, "attribute_of", None) is None
    ]
    ids = {"user": model.user, "item": model.item} | ({"guest": model.guest} if model.guest else {})
    for key, name in ids.items():
        if name not in plain:
            errors.reject(
                ("model", key),
                f"found {name}, which is not a categorical feature{did_you_mean(name, plain)}; add "
                f"{{name: {name}, kind: categorical}} to features",
            )
    if model.user == model.item:
        errors.reject(("model", "item"), "user and item must be different features")
    if model.guest in (model.user, model.item):
        errors.reject(("model", "guest"), "guest must be a different feature than user and item")
    for place, feature in enumerate(features):
        is_id = feature.name in ids.values()
        owner = getattr(feature, "attribute_of", None)
        if not is_id and owner != model.item and not is_labeled_recommender(job):
            errors.reject(
                ("features", place),
                f"a recommender uses only {', '.join(ids.values())} and the item's attributes; set "
                f"attribute_of: {model.item}, add a label to use it as context, or leave {feature.name} out",
            )
        if owner not in (None, *plain):
            errors.reject(
                ("features", place, "attribute_of"),
                f"found {owner}; a feed stores the attributes of one of {', '.join(plain)}",
            )
        if feature.kind in _NO_CONTEXT_KINDS:
            errors.reject(
                ("features", place),
                f"a feed has no embeddings for a {feature.kind}; leave {feature.name} out",
            )
        if feature.name != model.item and getattr(feature, "admission", None) is not None:
            reason = "in a recommender, admission applies only to items"
            errors.reject(("features", place, "admission"), f"{reason}; use ttl to limit the state")
