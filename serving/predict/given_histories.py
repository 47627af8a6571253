"""Add the items that a request brings, and those of its guest ID, to the stored histories of its user."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.model.batch import FidColumn
from trilith.model.columns.arrow import lists_of
from trilith.model.columns.values import identifiers
from trilith.model.features.entries import is_missing
from trilith.model.features.history import Histories, History
from trilith.model.fids import column_fids, slot_prefix

if TYPE_CHECKING:
    from trilith.base.arrays import U64
    from trilith.model.batch import Batch
    from trilith.model.columns.arrow import Column
    from trilith.model.features import FeatureSpec
    from trilith.model.features.enricher import Pull
    from trilith.serving.predict.query import Query


def user_histories(spec: FeatureSpec) -> list[History]:
    """Return the histories of the recommended item that belong to the user. The first one's `by` is the user."""
    item = spec.recommended
    of_item = {item, *(one.name for one in spec.features if one.attribute_of == item)}
    histories = (one for one in spec.features if isinstance(one, History))
    return [one for one in histories if one.of == item and one.by not in of_item]


def guest_fids(spec: FeatureSpec, guest: str) -> U64:
    """Return a guest's feature ID as a user (uint64[1]). The features must include a user's history."""
    [user] = (one for one in spec.with_fids if one.name == user_histories(spec)[0].by)
    return _fids(spec, slot_prefix(user.name, user.slot), pa.array([guest]))


def given_items(spec: FeatureSpec, history: History, query: Query) -> U64:
    """Return the feature IDs of the items that a query brings for a history, latest first."""
    fids = [np.empty(0, np.uint64)]
    prefix = slot_prefix(history.name, history.slot)
    if query.session and history in user_histories(spec):
        fids.append(_fids(spec, prefix, pa.array(query.session[::-1], pa.string())))
    if history.name in query.histories:
        fids.append(_fids(spec, prefix, lists_of(query.histories[history.name]).values))
    found = np.concatenate(fids)
    return found[~is_missing(found)]


def with_given_histories(spec: FeatureSpec, batch: Batch, query: Query, pull: Pull) -> Batch:
    """Return a query's completed batch with the items that the query adds to its histories."""
    columns = dict(batch.columns)
    for histories in (one for one in spec.enrichers if isinstance(one, Histories)):
        for one in histories.features:
            if query.guest and any(one.by == own.by for own in user_histories(spec)[:1]):
                guest = guest_fids(spec, query.guest)
                merged = histories.merged(one, np.append(columns[one.by].fids[:1], guest), pull)
                columns[one.name] = merged.take(np.zeros(batch.size, np.int64))
            if len(given := given_items(spec, one, query)):
                columns[one.name] = _in_front(given[: one.last], columns[one.name], one.last)
    return replace(batch, columns=columns)


def _in_front(given: U64, stored: FidColumn, most: int) -> FidColumn:
    """Put items before each example's stored items. An item that is in both counts only as given."""
    each = np.arange(len(stored.lengths))
    is_kept = ~np.isin(stored.fids, given)
    owners = np.append(np.repeat(each, len(given)), np.repeat(each, stored.lengths)[is_kept])
    fids = np.append(np.tile(given, len(each)), stored.fids[is_kept])
    offsets = np.append(0, np.cumsum(np.bincount(owners)))
    return FidColumn(fids[np.argsort(owners, kind="stable")], offsets).take(each, most)


def _fids(spec: FeatureSpec, prefix: np.uint64, values: Column) -> U64:
    return column_fids(prefix, identifiers(values)[0], spec.missing)
