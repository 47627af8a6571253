"""Decide whether a column of a log of events describes the item, and not the user or the event.

A column's profile has its distinct `values`, their `counts`, and the `words` of its name. For each record, it has
`present`, `codes` (the index in `values`, or -1 if missing) and `numbers` (None unless the column is numeric).

`visitors` has a code for each record's user or guest, or -1 if it has neither, in which case the record only updates
its item.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.job.data_notes.label_leakage import normalized_ranks
from trilith.tools.init.attributes import GROUPS, UNIQUE_SHARE, date_formats, infer_attribute
from trilith.tools.init.columns import ColumnProfile, effect_size
from trilith.tools.init.event_time import time_problem
from trilith.tools.init.event_weights import EVENT_WORDS, MOST_EVENT_TYPES
from trilith.tools.init.exclusions import ExcludedColumn, Exclusion

if TYPE_CHECKING:
    from trilith.base.arrays import I64
    from trilith.tools.init.event_time import TimeColumn

# The least consistency within an item (see _per_item_consistency) of an attribute. A date needs more,
# because the events of a short-lived item also share their date.
_CONSISTENT = 0.7
_CONSISTENT_DATE = 0.99
# Fewer pairs of records of one item cannot show whether a column is constant for each item.
_FEWEST_ITEM_PAIRS = 10
# Prices change over time, so the item need explain only this share of their variance.
_ITEM_PRICE_SHARE = 0.5


def exclude_unless_attribute(
    column: ColumnProfile, item: ColumnProfile, visitors: I64, times: TimeColumn | None
) -> ExcludedColumn | None:
    """Return why a column is not an attribute of the item, or None if it is one.

    times: The column's values as times, if they parse as times.
    """
    name = column.name
    scalars = _as_strings(column) if column.is_typed_list else column
    consistency, pairs = _per_item_consistency(scalars, item, visitors)
    problem = time_problem(column, times, is_complete=False)
    if times and (consistency < _CONSISTENT_DATE or len(date_formats(column)) > 1):
        reason = problem or "it is a time, but not the event time"
        return ExcludedColumn(name, Exclusion.TIME, reason)

    is_only_in_item_updates = (visitors[scalars.present] < 0).all()
    # If items hardly recur, only the name can tell.
    is_named_group = column.has_name_in(GROUPS) and pairs < _FEWEST_ITEM_PAIRS
    describes_item = (
        is_only_in_item_updates
        or is_named_group
        or _is_price(column, item)
        or consistency > _CONSISTENT
    )
    if not describes_item:
        if column.name_has_any_word(EVENT_WORDS) and len(column.values) <= MOST_EVENT_TYPES:
            reason = "its values have no usual weights; give --event and --weight to use it"
            return ExcludedColumn(name, Exclusion.EVENT_TYPE, reason)
        reason = "it does not describe the item"
        if problem:
            reason += f", and {problem}"
        return ExcludedColumn(name, Exclusion.NOT_OF_ITEM, reason)

    is_unique = len(column.values) > UNIQUE_SHARE * len(np.unique(item.codes[column.present]))
    if is_unique and infer_attribute(column, kind=None).entry["kind"] == "categorical":
        return ExcludedColumn(name, Exclusion.UNINFORMATIVE, "it only names the item")
    return None


def _as_strings(lists: ColumnProfile) -> ColumnProfile:
    """Profile each whole list as one string, so that lists can be compared by their codes."""
    strings = [str(values) if values else None for values in lists.column.to_pylist()]
    return ColumnProfile(lists.name, pa.array(strings, pa.string()))


def _is_price(column: ColumnProfile, item: ColumnProfile) -> bool:
    """Return whether a column holds the items' changing prices, as opposed to the totals of orders."""
    if "price" not in column.words or column.numbers is None:
        return False
    ranks = normalized_ranks(column.numbers[column.present])
    explained_by_item, _ = effect_size(item.codes[column.present], ranks)
    return explained_by_item > _ITEM_PRICE_SHARE


def _per_item_consistency(
    column: ColumnProfile, item: ColumnProfile, visitors: I64
) -> tuple[float, int]:
    """Return how often two visitors of an item have the same value (0 is chance, 1 is always), and the number of pairs."""
    rows = np.random.default_rng(0).permutation(np.flatnonzero(column.present & item.present))
    rows = rows[np.argsort(item.codes[rows], kind="stable")]

    # Each row is paired with the next one. The rows of an item are adjacent, in random order.
    is_same_item = np.diff(item.codes[rows]) == 0
    is_other_visitor = (np.diff(visitors[rows]) != 0) | (visitors[rows[1:]] < 0)
    is_same = (np.diff(column.codes[rows]) == 0)[is_same_item & is_other_visitor]

    # This is a kappa statistic: (agreement - chance) / (1 - chance).
    chance = float(((column.counts / column.counts.sum()) ** 2).sum())
    excess = float(is_same.mean()) - chance if len(is_same) else 0.0
    return excess / (1 - chance or 1), len(is_same)
