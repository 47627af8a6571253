"""Infer the role of each ID feature in a slate: item, shared context, or user.

In SlateRoles, `items` vary within a slate, `shared` are constant in it, and `who` is the shared feature that
identifies the user.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.job.model_recipe import SlateRoles
from trilith.job.recipe.examples import has_event_time
from trilith.job.schema.slates import SlatesSection
from trilith.model.columns.values import to_identifiers
from trilith.model.features import describe_features
from trilith.model.features.slates import slate_keys
from trilith.model.fids import MISSING_IDENTITY, column_fids
from trilith.ps.features import Features, renamed_features

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.job.data_sample import DataSample
    from trilith.job.model_recipe import RecipeInputs, Slates
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec, FidFeature

# A feature describes items if more than this share of adjacent IDs within slates differ.
_MOST_SHARED_CHANGES = 0.05


def slate_item_feature(
    job: LoadedJob, features: FeatureSpec, slate_column: str | None, sample: DataSample | None
) -> str | None:
    """Return the name of the item ID feature of a job with slates, or None if it cannot be determined."""
    has_slates = slate_column is not None or job.settings.explode is not None
    if not (has_slates and has_event_time(job)):
        return None

    id_features = [
        feature
        for feature in features.fid_features
        if feature.columns and (feature.pooling is None or not feature.has_many)
    ]
    roles = _observed_roles(job, features, id_features, slate_column, sample)
    return None if roles is None else next(iter(roles.items), None)


def decide_slate_roles(
    inputs: RecipeInputs,
    features: FeatureSpec,
    id_features: dict[str, FidFeature],
    slates: Slates | None,
) -> SlateRoles:
    """Return which ID features describe items, context and the user. By default, all are item features."""
    section = inputs.job.settings.slates
    if isinstance(section, SlatesSection) and section.items and not inputs.is_loaded:
        return _roles_from_items(tuple(dict.fromkeys(section.items)), id_features.values())

    if inputs.stored is not None and inputs.stored.statistics.value is not None:
        roles = inputs.stored.statistics.value.roles
        roles = _with_current_names(roles, inputs.stored_features or (), features)
        items = tuple(name for name in roles.items if name in id_features)
        shared = tuple(name for name in roles.shared if name in id_features)
        return SlateRoles(items, shared, roles.who if roles.who in id_features else None)

    observed = None
    if slates is not None:
        observed = _observed_roles(
            inputs.job, features, list(id_features.values()), slates.column, inputs.sample
        )
    return observed or SlateRoles(tuple(id_features))


def _with_current_names(roles: SlateRoles, stored: Features, features: FeatureSpec) -> SlateRoles:
    """Return a checkpoint's roles under the job's names, so that a renamed feature keeps its role."""
    renamed = renamed_features(stored, describe_features(features))
    new_names = {old: new for new, old in renamed.items()}
    return SlateRoles(
        items=tuple(new_names.get(name, name) for name in roles.items),
        shared=tuple(new_names.get(name, name) for name in roles.shared),
        who=None if roles.who is None else new_names.get(roles.who, roles.who),
    )


def _observed_roles(
    job: LoadedJob,
    features: FeatureSpec,
    id_features: Sequence[FidFeature],
    slate_column: str | None,
    sample: DataSample | None,
) -> SlateRoles | None:
    """Infer which features vary within a slate, from `explode` or the first records. Return None if unknown.

    The varying feature with the most distinct IDs is taken as the item ID, and is listed first. The shared feature with
    the most distinct IDs is taken as the user. With `explode`, the first feature of each role is taken instead.
    """
    explode = job.settings.explode
    if explode is not None:
        exploded = {*explode.lists}
        items = [
            feature.name
            for feature in id_features
            if not exploded.isdisjoint(_feature_columns(feature, features))
        ]
        shared = [feature.name for feature in id_features if feature.name not in items]
        return SlateRoles(tuple(items), tuple(shared), next(iter(shared), None))

    with_columns = [feature for feature in id_features if feature.columns]
    assert slate_column is not None  # noqa: S101  # slates come from lists or from a column
    feature_columns = [name for feature in with_columns for name in feature.columns]
    columns = tuple(dict.fromkeys([*feature_columns, slate_column]))
    records = None if sample is None else sample.first_records(columns)
    if records is None or records.num_rows < 2:
        return _configured_roles(job, id_features)

    # The records of a slate need not be adjacent.
    keys = slate_keys(records, [slate_column], features.missing)
    order = np.argsort(keys, kind="stable")
    sorted_keys = keys[order]
    is_same_slate = sorted_keys[1:] == sorted_keys[:-1]
    adjacent_pairs = np.count_nonzero(is_same_slate)

    # These map each feature to its number of distinct IDs.
    item_id_counts: dict[str, int] = {}
    shared_id_counts: dict[str, int] = {}
    for feature in with_columns:
        values = to_identifiers(records.column(feature.columns[0]))[0]
        ids = column_fids(np.uint64(0), values, features.missing)[order]
        distinct = len(np.unique(ids[ids != MISSING_IDENTITY]))
        changes = np.count_nonzero(is_same_slate & (ids[1:] != ids[:-1]))
        if changes > _MOST_SHARED_CHANGES * adjacent_pairs:
            item_id_counts[feature.name] = distinct
        else:
            shared_id_counts[feature.name] = distinct

    # Slates with one candidate do not show which features vary.
    if not item_id_counts and (configured := _configured_roles(job, id_features)):
        return configured

    user = max(shared_id_counts, key=shared_id_counts.__getitem__, default=None)
    items = sorted(item_id_counts, key=lambda name: -item_id_counts[name])
    return SlateRoles(tuple(items), tuple(shared_id_counts), user)


def _configured_roles(job: LoadedJob, id_features: Sequence[FidFeature]) -> SlateRoles | None:
    """Identify the item features from serve.impressions.item, if the stream does not show them yet."""
    impressions = job.settings.serve.impressions
    item = None if impressions is None else impressions.item
    items = tuple(feature.name for feature in id_features if item in feature.columns)
    return _roles_from_items(items, id_features) if items else None


def _roles_from_items(items: tuple[str, ...], id_features: Iterable[FidFeature]) -> SlateRoles:
    """Return roles in which all other features that read a column are shared, and the first of them is the user."""
    shared = tuple(
        feature.name for feature in id_features if feature.columns and feature.name not in items
    )
    return SlateRoles(items, shared, next(iter(shared), None))


def _feature_columns(feature: FidFeature, features: FeatureSpec) -> set[str]:
    """Return the columns that a feature reads itself or through its members, such as the parts of a cross."""
    members = (member for member in features.fid_features if member.name in feature.member_names)
    return {*feature.columns, *(name for member in members for name in member.columns)}
