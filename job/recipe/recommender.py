"""Validate a job of the model kind `recommender`, and add its state tables."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.schema.document import ErrorLocations
from trilith.job.schema.problems import did_you_mean
from trilith.model.models.recommender import RecommenderModel, Recommending
from trilith.model.recommender.events import EventWeights

if TYPE_CHECKING:
    from trilith.job.schema.document import KeyPath
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureLayout, FeatureSpec
    from trilith.model.model import Model
    from trilith.ps.shard_spec import ShardSpec

_POSITIVE = "a recommender trains on positive events alone"
_OWN_STATE = "a recommender keeps its own counts and histories"
_NO_EMBEDDINGS = "a recommender has no embeddings or layers to configure"
_ONCE = "a recommender counts each event once"
# The keys that a recommender's job must not set, with the reasons.
_UNSUPPORTED: dict[KeyPath, str] = {
    (
        "label",
    ): f"{_POSITIVE}; to weight or ignore types of events, use model.event and model.weights",
    **dict.fromkeys([("labels",), ("negatives",), ("explode",), ("calibration",)], _POSITIVE),
    ("weight",): "a recommender weights events with model.event and model.weights",
    ("join",): f"{_POSITIVE}, so append them to the stream that `source` reads",
    ("serve", "impressions"): f"{_POSITIVE}, so it needs no log of what was shown",
    ("statistics",): _OWN_STATE,
    **dict.fromkeys([("base",), ("dense", "optimizer"), ("serve", "uncertainty")], _NO_EMBEDDINGS),
    **{("tables", "default", key): _NO_EMBEDDINGS for key in ("optimizer", "initializer")},
    ("train", "initial_bias"): _NO_EMBEDDINGS,
    ("train", "replay"): _ONCE,
    ("train", "max_drift"): "workers that drift apart would read counts from an event's future",
    ("train", "metrics", "impression"): "a recommender's metrics cover all items, not a slate",
    ("train", "metrics", "group_by"): "a recommender's metrics cannot be grouped",
}


def check_recommender(job: LoadedJob, errors: ErrorLocations, *, has_clock: bool) -> None:
    """Raise JobFileError if the job's model is a recommender and does not fit the job's other keys."""
    settings, model = job.settings, job.settings.model
    if not isinstance(model, RecommenderModel):
        return
    for path, reason in _UNSUPPORTED.items():
        if (found := job.document.at(path)) is not None and found is not False:
            errors.reject(path, f"{reason}; leave {path[-1]} out")
    for name, section in (("train", settings.train), ("stages", settings.stages)):
        if section is not None and section.passes > 1:
            errors.reject((name, "passes"), f"{_ONCE}; leave passes out")
    if settings.serve.parts > 1:
        errors.reject(("serve", "parts"), "a recommender needs all its state in each server")
    if not has_clock:
        errors.reject(
            ("event_time",),
            "is missing; a recommender needs the time of each event: add event_time: {column: ...}, or "
            "{records_per_s: 1} if the records only have an order",
        )
    if (model.event is None) != (model.weights is None):
        errors.reject(("model",), "event and weights belong together; set both, or neither")
    if model.weights is not None and max(model.weights.values()) <= 0:
        errors.reject(("model", "weights"), "no event would count; give a type a weight above 0")
    if settings.serve.recommend is not None and settings.serve.recommend.item != model.item:
        errors.reject(("serve", "recommend", "item"), f"it must equal model.item, {model.item}")
    _check_features(job, model, errors)


def reject_recommender(job: LoadedJob, command: str, instead: str) -> None:
    """Raise JobFileError if the job's model is a recommender, which `command` does not support."""
    if isinstance(job.settings.model, RecommenderModel):
        ErrorLocations(job.document).reject(
            ("model", "kind"),
            f"{command} needs a model that predicts a label, but this is a recommender; {instead}",
        )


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
        for key in ("table", "slot", "learning_rate", "in_requests"):
            if key in one.model_fields_set:
                errors.reject(("features", place, key), f"{_NO_EMBEDDINGS}; leave {key} out")
