"""Detect a log without times in which each user's items are sorted, so that their order is no sequence."""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING

import numpy as np

from trilith.job.model_recipe import Decision
from trilith.job.recipe.examples import (
    resolve_timestamps,
)
from trilith.job.recipe.row_order.sample import FEWEST_RECORDS, first_records
from trilith.job.schema.event_source import FilesSource
from trilith.job.tasks import task_of
from trilith.model.columns.numbers import parse_numbers
from trilith.model.features.slates import slate_keys

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F64, I64, U64
    from trilith.job.model_recipe import RecipeInputs
    from trilith.model.features import FeatureSpec

# Items are sorted by a key if this share of its changes has one direction. Some rows may have been appended.
_SORTED_SHARE = 0.9
# A key that rarely changes is judged as if it had changed this often, so that a few changes prove nothing.
_FEWEST_CHANGES = FEWEST_RECORDS / 4
# Readers of news never go back either, but their events interleave. In a sorted log, at least this share of the
# records repeats the user or the item of the previous record.
_GROUPED_SHARE = 0.5


def decide_ignores_order(inputs: RecipeInputs, features: FeatureSpec) -> Decision[bool]:
    """Return whether a recommender shuffles its records, because they have no times and their items are sorted."""
    events = task_of(inputs.job).events
    source = inputs.job.settings.source
    if events is None or not isinstance(source, FilesSource):
        return Decision(False)

    is_timed = resolve_timestamps(inputs.job) is not None
    if is_timed or source.order_by or source.follow or source.shuffle is not None:
        return Decision(False)
    if inputs.stored and not inputs.is_new:
        return inputs.stored.ignores_order

    records = first_records(inputs, [events.user, events.column])
    if records is None:
        return Decision(False)

    users = slate_keys(records, [events.user], features.missing)
    items = slate_keys(records, [events.column], features.missing)
    is_sorted = are_items_sorted(users, items, [parse_numbers(records[events.column]).values])
    reason = "each user's items are sorted, so their order is no sequence"
    return Decision(is_sorted, reason if is_sorted else "", "source.shuffle")


def are_items_sorted(users: U64 | I64, items: U64 | I64, keys: Sequence[F64]) -> bool:
    """Return whether each user's items are sorted by popularity, by one of `keys`, or in any common order.

    Each array has one element per record.
    """
    # `codes` numbers each record's item from 0, and `counts` has the number of records of each item.
    _, codes, counts = np.unique(items, return_inverse=True, return_counts=True)

    # A step leads from the record `before` to the same user's next record, `after`, which has another item.
    order = np.argsort(users, kind="stable")
    is_step = (np.diff(users[order]) == 0) & (np.diff(codes[order]) != 0)
    before = order[:-1][is_step]
    after = order[1:][is_step]
    if len(before) < FEWEST_RECORDS:
        return False

    popularity = counts[codes]
    for key in (popularity, *keys):
        rises = np.sum(key[after] > key[before])
        falls = np.sum(key[after] < key[before])
        if max(rises, falls) > _SORTED_SHARE * max(rises + falls, _FEWEST_CHANGES):
            return True

    repeats_previous = (np.diff(users) == 0) | (np.diff(codes) == 0)
    if np.mean(repeats_previous) < _GROUPED_SHARE:
        return False

    # Steps that follow any one order of the items, such as that of their titles, never form a cycle.
    if _has_cycle(codes[before], codes[after]):
        return False
    return len(before) > len(counts)  # fewer steps rarely form a cycle in any order


def _has_cycle(origins: I64, targets: I64) -> bool:
    """Return whether the graph with an edge from each origin to its target has a cycle."""
    graph = TopologicalSorter[int]()
    for origin, target in zip(origins.tolist(), targets.tolist(), strict=True):
        graph.add(target, origin)
    try:
        graph.prepare()
    except CycleError:
        return True
    return False
