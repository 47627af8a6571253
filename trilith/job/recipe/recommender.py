"""Resolve the selection rules, item attributes and state tables of any job that recommends."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.tasks import task_of
from trilith.model.features import Cross, History

if TYPE_CHECKING:
    from trilith.job.model_recipe import ModelRecipe
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.tasks.retrieval import Retrieval
    from trilith.model.features import FeatureLayout, FeatureSpec
    from trilith.model.model import Model
    from trilith.model.selection import SelectionRules
    from trilith.ps.shard.spec import ShardSpec

# A feed pairs context with items itself, and keeps its own histories.
_NO_CONTEXT_KINDS = (Cross.kind, History.kind)


def selection_rules(job: LoadedJob) -> SelectionRules | None:
    """Return the job's selection rules with their user, or None if it has none. Raises JobFileError."""
    task = task_of(job)
    path = ("serve", "recommend", "selection")
    rules = task.selection
    if rules is None:
        return None

    users = [
        feature.name
        for feature in job.settings.features
        if feature.kind == "categorical"
        and feature.name != task.item
        and getattr(feature, "attribute_of", None) is None
        and getattr(feature, "in_requests", None) is None
    ]
    if rules.user is None and len(users) < 2:
        # The only candidate is the user. Without any, the rules have no user.
        return replace(rules, user=next(iter(users), None))

    if rules.user not in users:
        problem = f"found {rules.user}" if rules.user else "is missing"
        allowed = ", ".join(users) or "none"
        job.reject(
            (*path, "user"), f"{problem}; name the feature that identifies the user: {allowed}"
        )
    return rules


def with_item_attributes(features: FeatureSpec, recipe: ModelRecipe) -> FeatureLayout:
    """Return the layout of the features, with the attributes and selection rules of the recommended items."""
    all_attributes = (feature for feature in features.features if feature.attribute_of)
    attributes = tuple(
        feature for feature in all_attributes if feature.attribute_of == features.recommended
    )
    layout = replace(features.layout, keeps_habits=True) if recipe.keeps_habits else features.layout
    if not (attributes or features.selection):
        return layout

    contexts = tuple(
        feature
        for feature in features.input_features
        if feature not in attributes and feature.kind not in _NO_CONTEXT_KINDS
    )
    return replace(
        layout,
        attributes=attributes,
        selection=features.selection,
        contexts=contexts,
        rates_vectors=recipe.rates_vectors,
        compresses_numbers=recipe.compresses_numbers,
    )


def with_retrieval_tables(
    retrieval: Retrieval, shards: tuple[ShardSpec, ...], model: Model
) -> tuple[ShardSpec, ...]:
    """Add the state tables of retrieval to the shard specs."""
    embeddings = (table for table in shards[0].tables if not table.is_state_table)
    ttl_s = {policy.slot: policy.ttl_s for table in embeddings for policy in table.slots}
    tables = retrieval.state_tables(model, ttl_s)
    return tuple(replace(shard, tables=(*shard.tables, *tables)) for shard in shards)
