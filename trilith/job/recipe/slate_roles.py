"""Infer the role of each ID feature in a slate: item, shared context, or user."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.job.model_recipe import SlateRoles
from trilith.job.recipe.examples import has_event_time
from trilith.job.schema.slates import SlatesSection
from trilith.model.columns.values import to_identifiers
from trilith.model.features.slates import slate_keys
from trilith.model.fids import MISSING_IDENTITY, column_fids

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.job.data_sample import DataSample
    from trilith.job.model_recipe import RecipeInputs, Slates
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec, FidFeature

# A feature describes items if more than this share of adjacent IDs within slates differ.
_DIFFER = 0.05


def slate_item_feature(
    job: LoadedJob, features: FeatureSpec, page: str | None, sample: DataSample | None
) -> str | None:
    """Return the name of the item ID feature of a job with slates, or None if it cannot be determined."""
    if (page is None and job.settings.explode is None) or not has_event_time(job):
        return None
    known = [
        feature
        for feature in features.fid_features
        if feature.columns and (feature.pooling is None or not feature.has_many)
    ]
    roles = _observed_roles(job, features, known, page, sample)
    return None if roles is None else next(iter(roles.items), None)


def decide_slate_roles(
    given: RecipeInputs, features: FeatureSpec, known: dict[str, FidFeature], slates: Slates | None
) -> SlateRoles:
    """Return which ID features describe items, context and the user. By default, all are item features."""
    section = given.job.settings.slates
    if isinstance(section, SlatesSection) and section.items and not given.is_loaded:
        return _roles_from_items(tuple(dict.fromkeys(section.items)), known.values())
    if given.stored is not None and given.stored.statistics.value is not None:
        roles = given.stored.statistics.value.roles
        items = tuple(name for name in roles.items if name in known)
        shared = tuple(name for name in roles.shared if name in known)
        return SlateRoles(items, shared, roles.who if roles.who in known else None)
    found = slates and _observed_roles(
        given.job, features, [*known.values()], slates.column, given.sample
    )
    return found or SlateRoles(tuple(known))


def _observed_roles(
    job: LoadedJob,
    features: FeatureSpec,
    known: Sequence[FidFeature],
    page: str | None,
    sample: DataSample | None,
) -> SlateRoles | None:
    """Infer which features vary within a slate, from `explode` or the first records. Return None if unknown.

    The varying feature with the most distinct IDs is taken as the item ID, and is listed first.
    """
    explode = job.settings.explode
    if explode is not None:
        made = {*explode.lists}
        items = [
            feature.name
            for feature in known
            if not made.isdisjoint(_feature_columns(feature, features))
        ]
        shared = [feature.name for feature in known if feature.name not in items]
        return SlateRoles(tuple(items), tuple(shared), next(iter(shared), None))
    wanted = [feature for feature in known if feature.columns]
    assert page is not None  # noqa: S101  # slates come from lists or from a column
    columns = tuple(
        dict.fromkeys([*(name for feature in wanted for name in feature.columns), page])
    )
    records = None if sample is None else sample.first_records(columns)
    if records is None or records.num_rows < 2:
        return _configured_roles(job, known)
    # The records of a slate need not be adjacent.
    keys = slate_keys(records, [page], features.missing)
    order = np.argsort(keys, kind="stable")
    groups = keys[order]
    is_same = groups[1:] == groups[:-1]
    same = int(np.count_nonzero(is_same))
    shown, shared_ids = dict[str, int](), dict[str, int]()
    for feature in wanted:
        ids = column_fids(
            np.uint64(0), to_identifiers(records.column(feature.columns[0]))[0], features.missing
        )[order]
        differ = np.count_nonzero(is_same & (ids[1:] != ids[:-1])) > _DIFFER * same
        (shown if differ else shared_ids)[feature.name] = len(
            np.unique(ids[ids != MISSING_IDENTITY])
        )
    # Slates with one candidate do not show which features vary.
    if not shown and (configured := _configured_roles(job, known)):
        return configured
    who = max(shared_ids, key=shared_ids.__getitem__, default=None)
    items = sorted(shown, key=lambda name: -shown[name])
    return SlateRoles(tuple(items), tuple(shared_ids), who)


def _configured_roles(job: LoadedJob, known: Sequence[FidFeature]) -> SlateRoles | None:
    """Identify the item features from serve.impressions.item, if the stream does not show them yet."""
    impressions = job.settings.serve.impressions
    item = None if impressions is None else impressions.item
    items = tuple(feature.name for feature in known if item in feature.columns)
    return _roles_from_items(items, known) if items else None


def _roles_from_items(items: tuple[str, ...], known: Iterable[FidFeature]) -> SlateRoles:
    shared = tuple(
        feature.name for feature in known if feature.columns and feature.name not in items
    )
    return SlateRoles(items, shared, next(iter(shared), None))


def _feature_columns(feature: FidFeature, features: FeatureSpec) -> set[str]:
    members = (member for member in features.fid_features if member.name in feature.member_names)
    return {*feature.columns, *(name for member in members for name in member.columns)}
