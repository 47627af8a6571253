"""Find similar items, and the reasons for recommendations, from the item embeddings in the catalog."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.recommend.serving.catalog import CatalogItems, ItemCatalog

    # Returns the original IDs of some items.
    Names = Callable[[U64], list[str]]

POPULAR = "popular"
# A smaller rise of a logit can come from the initial embedding of an unknown user.
_LEAST_LIFT = 0.1
_TINY = np.float32(1e-12)


def item_embeddings(catalog: ItemCatalog, fids: U64) -> F32:
    """Return the embeddings of items as float32[n, dim], with zeros for those that are not in the catalog."""
    places = catalog.indices_of(fids)
    items = catalog.items  # read second, so that it includes all of these places
    embeddings = np.zeros((len(fids), items.tiles.shape[1] - 1), np.float32)
    is_there = (places >= 0) & (places < len(items.fids))
    embeddings[is_there] = items.factors(places[is_there])[:, 1:]
    return embeddings


def sum_unit_vectors(embeddings: F32) -> F32:
    """Return the sum of some embeddings, each scaled to length 1. It is zero if all of them are."""
    total: F32 = _normalize_rows(embeddings).sum(axis=0)
    return total


def nearest_items(items: CatalogItems, direction: F32, k: int, allowed: Bool) -> I64:
    """Return the catalog indexes of the k allowed items with the highest cosine similarity, best first."""
    embeddings = items.tiles[:, 1:]  # [tiles, dim, items of a tile]
    lengths = np.sqrt(np.einsum("tdi,tdi->ti", embeddings, embeddings))
    places = np.flatnonzero(allowed)
    distances = -((direction @ embeddings) / np.maximum(lengths, _TINY)).reshape(-1)[places]
    best = np.argpartition(distances, k)[:k] if k < len(places) else np.arange(len(places))
    # Ties are ordered by ID, because catalog indexes differ between servers.
    return places[best[np.lexsort((items.fids[places[best]], distances[best]))]]


def similarity_reasons(catalog: ItemCatalog, shown: U64, given: U64, names: Names) -> list[str]:
    """Return "similar to X" for each shown item, where X is the nearest of the given items in the catalog."""
    embeddings = item_embeddings(catalog, given)
    cosines = _normalize_rows(item_embeddings(catalog, shown)) @ _normalize_rows(embeddings).T
    cosines[:, ~embeddings.any(axis=1)] = -np.inf
    return [f"similar to {name}" for name in names(given[cosines.argmax(axis=1)])]


def personalized_reasons(
    catalog: ItemCatalog, shown: U64, user_vector: F32, history: U64, names: Names
) -> list[str]:
    """Return the reason for each item that is shown to a user with the given history of items.

    An item is "popular" if the context barely raises its score. Otherwise the reason names the item of
    the history whose embedding has the largest positive dot product with its own, or is "for you".
    """
    embeddings = item_embeddings(catalog, shown)
    is_personal = embeddings @ user_vector > _LEAST_LIFT
    reasons = ["for you" if personal else POPULAR for personal in is_personal.tolist()]

    if len(history) and len(shown):
        products = embeddings @ item_embeddings(catalog, history).T
        related = np.flatnonzero(is_personal & (products.max(axis=1) > 0))
        causes = history[products.argmax(axis=1)[related]]
        for index, name in zip(related, names(causes), strict=True):
            if name:
                reasons[index] = f"after {name}"
        for index in np.flatnonzero(np.isin(shown, history)):
            reasons[index] = "seen before"
    return reasons


def _normalize_rows(embeddings: F32) -> F32:
    lengths = np.linalg.norm(embeddings, axis=1, keepdims=True)
    return np.asarray(embeddings / np.maximum(lengths, _TINY), np.float32)
