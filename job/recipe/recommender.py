"""Validate a job of the model kind `recommender`, and add its state tables."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.schema.problems import did_you_mean
from trilith.model.models.recommender import RecommenderModel, Recommending
from trilith.model.recommender.events import EventWeights

if TYPE_CHECKING:
    from trilith.job.schema.document import ErrorLocations
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureLayout, FeatureSpec
    from trilith.model.model import Model
    from trilith.ps.shard_spec import ShardSpec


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
    _check_features(job, model, errors)


def event_weights(job: LoadedJob, model: RecommenderModel) -> EventWeights:
    """Return what a recommender reads in place of a label."""
    columns = {one.name: getattr(one, "column", None) or one.name for one in job.settings.features}
    user, item = (columns.get(name, name) for name in (model.user, model.item))
    weights = tuple((model.weights or {}).items())
    guest = columns.get(model.guest or "")
    return EventWeights(item, user=user, guest=guest, event=model.event, weights=weights)


def with_item_attributes(features: FeatureSpec) -> FeatureLayout:
    """Return the layout of the features, with the attributes of the recommended items."""
    own = (one for one in features.features if one.attribute_of)
    attributes = tuple(one for one in own if one.attribute_of == features.recommended)
    return replace(features.layout, attributes=attributes) if attributes else features.layout


def with_recommender_tables(shards: tuple[ShardSpec, ...], model: Model) -> tuple[ShardSpec, ...]:
    """Add the state tables of a recommender to the shard specs. Other models need none."""
    if not isinstance(model, Recommending):
        return shards
    [counts] = (table for table in shards[0].tables if not table.is_state)
    own = model.retrieval.state.tables({one.slot: one.ttl_s for one in counts.slots})
    return tuple(replace(shard, tables=(*shard.tables, *own)) for shard in shards)


def _check_features(job: LoadedJob, model: RecommenderModel, errors: ErrorLocations) -> None:
    features = job.settings.features
    plain = [
        one.name
        for one in features
        if one.kind == "categorical" and getattr(one, "attribute_of", None) is None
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
    for place, one in enumerate(features):
        is_id = one.name in ids.values()
        if not is_id and getattr(one, "attribute_of", None) != model.item:
            errors.reject(
                ("features", place),
                f"a recommender uses only {', '.join(ids.values())} and the item's attributes; set "
                f"attribute_of: {model.item}, or leave {one.name} out",
            )
        if one.name != model.item and getattr(one, "admission", None) is not None:
            reason = "in a recommender, admission applies only to items"
            errors.reject(("features", place, "admission"), f"{reason}; use ttl to limit the state")
