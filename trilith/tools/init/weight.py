"""Choose the column of example weights, and recognize the counts of an aggregated log.

A row of an aggregated log stands for several examples. Its label is either binary, or a rate, whose product with the
count is an integer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.labeling.sample_weights import are_rates, is_aggregated
from trilith.tools.init.columns import word_set

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.tools.init.columns import ColumnProfile
    from trilith.tools.init.label import Label

_COUNTS = word_set(
    "count counts cnt n freq frequency impressions impression imps views rows records obs observations "
    "examples samples events trials occurrences"
)
_AFFIXES = word_set("num number of total row record sample event view star")


def has_count_name(column: ColumnProfile) -> bool:
    """Return whether a column's name is one for the number of examples in a row, such as count or n_obs."""
    return column.name_has_any_word(_COUNTS) and {*column.words} <= _COUNTS | _AFFIXES


def has_count_values(column: ColumnProfile) -> bool:
    """Return whether a column holds more than two different integers, none of them negative."""
    numbers = np.zeros(0) if column.numbers is None else column.numbers[~np.isnan(column.numbers)]
    return len(np.unique(numbers)) > 2 and bool(numbers.min() >= 0) and not (numbers % 1).any()


def counts_examples(column: ColumnProfile, label: Label, others: Iterable[ColumnProfile]) -> bool:
    """Return whether the rows show that a column of integers counts them. `others` are the features."""
    if label.target is None or column.numbers is None:
        return False
    used = (column.numbers > 0) & ~np.isnan(label.target)
    labels = label.target[used]
    weights = column.numbers[used]
    if len(np.unique(labels)) < 2:
        return False

    if not label.is_binary:
        # Rates give integers if multiplied by their counts. Labels with few decimals may do so by chance, but then
        # also with wrong counts.
        return are_rates(labels, weights) and not are_rates(labels, weights + 1)

    # Number the distinct combinations of feature values. Renumbering after each column prevents an overflow.
    cells = np.zeros(len(labels), np.int64)
    for other in others:
        codes = other.codes[used] + 1  # a missing value has the code -1, which becomes 0
        keys = cells * (len(other.values) + 1) + codes
        cells = np.unique(keys, return_inverse=True)[1]
    return is_aggregated(cells, labels, weights)
