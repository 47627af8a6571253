"""Add the items that a request brings, and those of its guest ID, to the stored histories of its user.

A History feature lists the `last` most recent IDs of the feature `of`, for each ID of the feature `by`. A query's
`histories` are by feature name and latest first. Its `session` is oldest first, and applies to the user's histories
of the recommended item.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.features.candidates import has_one_example
from trilith.model.features.entries import is_missing
from trilith.model.features.history import Histories, History
from trilith.model.fids import slot_prefix, text_identities
from trilith.serving.exploration.uncertainty import has_identical_rows

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import U64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureSpec
    from trilith.model.features.enricher import Pull
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.query import Query


def user_history_features(spec: FeatureSpec) -> list[History]:
    """Return the histories of the recommended item that belong to the user. The first one's `by` is the user."""
    item = spec.recommended
    # A history by the item or one of its attributes belongs to the item.
    item_features = {item, *(f.name for f in spec.features if f.attribute_of == item)}
    histories = (feature for feature in spec.features if isinstance(feature, History))
    return [f for f in histories if f.of == item and f.by not in item_features]


def guest_user_fids(spec: FeatureSpec, guest: str) -> U64:
    """Return a guest's feature ID as a user (uint64[1]). The features must include a user's history."""
    [user] = (
        feature
        for feature in spec.fid_features
        if feature.name == user_history_features(spec)[0].by
    )
    return _hash_to_fids(spec, slot_prefix(user.name, user.slot), [guest])


def query_history_items(spec: FeatureSpec, history: History, query: Query | Context) -> U64:
    """Return the feature IDs of the items that a query brings for a history, latest first."""
    fids = [np.empty(0, np.uint64)]
    prefix = slot_prefix(history.name, history.slot)
    if query.session and history in user_history_features(spec):
        fids.append(_hash_to_fids(spec, prefix, query.session[::-1]))
    if history.name in query.histories:
        fids.append(_hash_to_fids(spec, prefix, query.histories[history.name]))
    items = np.concatenate(fids)
    return items[~is_missing(items)]


def add_query_histories(
    spec: FeatureSpec, batch: Batch, query: Query | Context, pull: Pull
) -> Batch:
    """Return a query's completed batch with the items that the query adds to its histories."""
    if not (query.histories or query.session or query.guest):
        return batch

    user_histories = user_history_features(spec) if query.guest else []
    columns = dict(batch.columns)
    for enricher in spec.enrichers:
        if not isinstance(enricher, Histories):
            continue
        for feature in enricher.features:
            if user_histories and feature.by == user_histories[0].by:
                # Merge the first example's user with the guest, and give that history to every example.
                user_and_guest = np.append(
                    columns[feature.by].fids[:1], guest_user_fids(spec, query.guest)
                )
                merged = enricher.merged_history(feature, user_and_guest, pull)
                columns[feature.name] = merged.take(np.zeros(batch.size, np.int64))

            items = query_history_items(spec, feature, query)[: feature.last]
            if len(items):
                columns[feature.name] = _prepend_items(items, columns[feature.name], feature.last)
    return replace(batch, columns=columns)


def collapse_identical(column: FidColumn, size: int) -> FidColumn:
    """Return only the first of a column's `size` examples if all have the same IDs and weights, or else the column."""
    is_shared = has_identical_rows(column.fids.view(np.int64), column.offsets, size)
    if is_shared and column.weights is not None:
        first_weights = column.weights[: len(column.fids) // size]
        is_shared = bool((column.weights.reshape(size, -1) == first_weights).all())
    return column.slice(slice(0, 1)) if is_shared else column


def _prepend_items(items: U64, stored: FidColumn, max_items: int) -> FidColumn:
    """Put items before each example's stored items. A stored item that is among them moves to the front."""
    examples = np.arange(len(stored.lengths))
    if len(examples) > 1:
        shared = collapse_identical(stored, len(examples))
        if has_one_example(shared):
            return _prepend_items(items, shared, max_items).repeat(len(examples))

    # List all new entries before all stored ones, and then sort them stably by their example (`owners`). With the
    # items [a] and the stored lists [b, a] and [c], the entries a, a, b, c have the owners 0, 1, 0, 1, which gives
    # [a, b] and [a, c]. take() then cuts each list to `max_items`.
    is_kept = ~np.isin(stored.fids, items)
    owners = np.append(
        np.repeat(examples, len(items)), np.repeat(examples, stored.lengths)[is_kept]
    )
    fids = np.append(np.tile(items, len(examples)), stored.fids[is_kept])
    offsets = np.append(0, np.cumsum(np.bincount(owners)))
    return FidColumn(fids[np.argsort(owners, kind="stable")], offsets).take(examples, max_items)


def _hash_to_fids(spec: FeatureSpec, prefix: np.uint64, texts: Sequence[str]) -> U64:
    return text_identities(texts, spec.missing).view(np.uint64) | prefix
