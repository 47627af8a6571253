"""Select the pairs of features whose labels a model counts, and the bucket boundaries of its numbers.

Progressive validation later scores the labels that the selection reads. So only gains far above chance affect
the result, and random labels select the same pairs as no labels.

A feature splits the sampled rows into *groups*, one for each ID or bucket, and a pair of features splits them by both.
The *gain* of a split is the drop in squared error from predicting each row by its group's mean (error_reduction).
"""

from __future__ import annotations

import math
from itertools import chain, combinations
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.types as pt

from trilith.job.recipe.intercept import INTERCEPT
from trilith.model.columns.arrow import to_simplest_type
from trilith.model.columns.formatted_numbers import remove_units
from trilith.model.columns.numbers import parse_numbers
from trilith.model.features.numeric import LARGEST_INPUT
from trilith.model.features.pair_counts import MOST_PAIRS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F64, I64

_KINDS = ("categorical", "numeric", "bucketised", "hour_of_day", "day_of_week")
# With fewer rows, the sample decides nothing, and the job gets "auto".
_FEWEST_ROWS = 50
# These two bound the time of the search, which measures every pair on every row.
_MOST_ROWS = 20_000
_MOST_FEATURES = 64
# A numeric feature is split into at most this many buckets.
_BUCKETS = 8
# The effects of single features are removed from the labels in this many rounds.
_BACKFIT_ROUNDS = 3
# A group's mean is shrunk as if the group had this many more rows with the residual 0.
_PRIOR_ROWS = 10
# A gain must exceed chance by this many standard deviations, plus a multiple of its largest term, because
# a sum of few squares has a long tail.
_DEVIATIONS = 4
_LARGEST_TERMS = 14

# A pair is not worth crossing if each feature alone lacks less than this share of the pair's entropy.
_REDUNDANT_ENTROPY_SHARE = 0.1


def select_feature_crosses(
    entries: Sequence[Mapping[str, Any]], column_of: Callable[[str], Any], labels: F64 | None
) -> str | dict[str, Any]:
    """Return the value of the job key `pairs` for these entries of `features`.

    column_of: Returns an Arrow column of the sample, or None. labels: A number or NaN for each sampled row.

    The result is "off", "auto", or a section with the chosen pairs (`of`), the `boundaries` of numbers, or both.
    """
    entries = [entry for entry in entries if entry["kind"] in _KINDS and entry["name"] != INTERCEPT]
    entries = [entry for entry in entries if entry.get("in_requests") is None]  # no positions
    all_fit = math.comb(len(entries), 2) <= MOST_PAIRS  # so there are no pairs to choose among
    has_numbers = any(entry["kind"] == "numeric" for entry in entries)
    if labels is None or len(labels) < _FEWEST_ROWS or (all_fit and not has_numbers):
        return "auto" if entries else "off"

    rows = np.random.default_rng(0).permutation(len(labels))[:_MOST_ROWS]
    groups, boundaries = _group_rows(entries, column_of, rows)
    if all_fit:
        return {"boundaries": boundaries} if boundaries else "auto"

    names = [entry["name"] for entry in entries]
    pairs = _best_feature_crosses(names, groups, rank_labels(labels[rows]))
    section: dict[str, Any] = {"of": [list(pair) for pair in pairs]}
    used_boundaries = {name: boundaries[name] for name in chain(*pairs) if name in boundaries}
    if used_boundaries:
        section["boundaries"] = used_boundaries
    return section


def _group_rows(
    entries: Sequence[Mapping[str, Any]], column_of: Callable[[str], Any], rows: I64
) -> tuple[dict[str, I64], dict[str, list[float]]]:
    """Return, by feature, the group (ID or bucket) of each of `rows`, and the boundaries of numeric features."""
    groups = {}
    boundaries = {}
    for entry in entries:
        name = entry["name"]
        column = column_of(entry.get("column") or entry["name"])
        if column is None or pt.is_nested(column.type):
            continue
        column = to_simplest_type(column.take(rows))
        if entry["kind"] == "categorical":
            groups[name] = column.dictionary_encode("encode").indices.to_numpy().astype(np.int64)
            continue

        if entry.get("number_format"):
            column = remove_units(column, entry["number_format"])
        numbers = parse_numbers(column).values
        edges = entry.get("boundaries") or _bucket_boundaries(numbers)
        groups[name] = np.searchsorted([*edges, np.inf], numbers, "right")  # NaN is last
        # A job file reads "${" as a variable, and its keys have no way to escape that.
        if entry["kind"] == "numeric" and edges and "${" not in name:
            boundaries[name] = edges
    return groups, boundaries


def rank_labels(labels: F64) -> F64:
    """Return numeric labels as their ranks, so that no outlier decides. Binary labels stay as they are."""
    ordered = np.sort(labels[np.isfinite(labels)])
    if np.isin(ordered, (0, 1)).all():
        return labels
    # The mean of both insertion points is the middle rank of tied labels.
    ranks = np.searchsorted(ordered, labels) + np.searchsorted(ordered, labels, "right")
    return np.where(np.isfinite(labels), ranks / (2 * len(ordered)), np.nan)


def _bucket_boundaries(numbers: F64) -> list[float]:
    """Return rounded quantiles. A very frequent value, such as 0, counts as the rows of one bucket."""
    values, counts = np.unique(numbers[np.abs(numbers) < LARGEST_INPUT], return_counts=True)
    starts = np.arange(len(values))
    if len(values) > _BUCKETS:
        # Cap each count at one bucket's share of the other rows. A value then goes to the bucket that contains the
        # middle of its rows, and `starts` has the index of each bucket's first value.
        sizes = np.minimum(counts, (counts.sum() - counts.max()) / (_BUCKETS - 1))
        buckets = (np.cumsum(sizes) - sizes / 2) * _BUCKETS // sizes.sum()
        starts = np.unique(buckets, return_index=True)[1]

    # An edge lies midway between a bucket's first value and the value before it. The lowest value precedes the edges.
    midpoints = (values[starts[1:] - 1] + values[starts[1:]]) / 2
    return _round_edges(np.append(values[:1], midpoints))


def _round_edges(edges: F64) -> list[float]:
    """Round ascending edges to few digits. The first element is only the lower end of the first bucket, and is dropped.

    An edge is rounded to a power of ten of at most a third of the gap to its nearer neighbor, so it moves by at most a
    sixth of a bucket.
    """
    rounded = []
    for index in range(1, len(edges)):
        gap = np.diff(edges[index - 1 : index + 2]).min()
        if gap > 1e-30:
            digits = math.ceil(-math.log10(gap / 3))
            edge = round(edges[index].item(), digits)
            rounded.append(int(edge) if edge.is_integer() else edge)
    return rounded


def _best_feature_crosses(
    names: list[str], groups: dict[str, I64], labels: F64
) -> list[tuple[str, str]]:
    """Return the pairs with the highest gains, followed by pairs of the most promising features."""
    mean_label = np.nansum(labels) / max(np.isfinite(labels).sum(), 1)
    residuals = np.nan_to_num(labels - mean_label)  # a missing label gets the residual 0
    gains = {name: error_reduction(codes, residuals) for name, codes in groups.items()}
    entropies = {name: _entropy(codes) for name, codes in groups.items()}
    ranked = sorted(groups, key=lambda name: (gains[name], entropies[name]), reverse=True)
    ranked = ranked[:_MOST_FEATURES]

    # Backfit an additive model, so that a pair gains only by its interaction.
    predictive = [name for name in ranked if gains[name]]
    for name in _BACKFIT_ROUNDS * predictive:
        residuals = _subtract_group_means(groups[name], residuals)
    chosen = _choose_by_gain(ranked, groups, residuals)

    def are_redundant(first: str, second: str) -> bool:
        """Return whether each feature alone has nearly all the information of the pair."""
        joint = _entropy(_cross_groups(groups, (first, second)))
        return all(
            abs(entropies[name] - joint) < _REDUNDANT_ENTROPY_SHARE * joint
            for name in (first, second)
        )

    # Fill the remaining places, because most sparse pairs show their gain only in more rows. Each feature in turn is
    # paired with all earlier ones, unless it nearly duplicates one of them.
    unsampled = [name for name in names if name not in groups]  # such as the hour
    paired: list[str] = []
    for name in unsampled + ranked:
        if len(chosen) >= MOST_PAIRS:
            break
        if not any(are_redundant(other, name) for other in paired if other in groups):
            chosen += [(other, name) for other in paired if (other, name) not in chosen]
            paired.append(name)
    return chosen[:MOST_PAIRS]


def _choose_by_gain(
    names: list[str], groups: dict[str, I64], residuals: F64
) -> list[tuple[str, str]]:
    """Greedily choose the pairs that reduce the residuals the most."""
    gains = {
        pair: error_reduction(_cross_groups(groups, pair), residuals)
        for pair in combinations(names, 2)
    }

    chosen: list[tuple[str, str]] = []
    # Each choice lowers the gains of similar pairs, so the best gain is measured again before it is trusted.
    while any(gains.values()) and len(chosen) < MOST_PAIRS:
        best = max(gains, key=gains.__getitem__)
        crossed = _cross_groups(groups, best)
        gains[best] = error_reduction(crossed, residuals)
        if gains[best] > 0 and gains[best] == max(gains.values()):
            chosen.append(best)
            residuals = _subtract_group_means(crossed, residuals)
            gains[best] = 0
    return chosen


def _cross_groups(groups: dict[str, I64], pair: tuple[str, str]) -> I64:
    """Number each row's combination of two groups, with numbers below the number of rows."""
    first = groups[pair[0]]
    second = groups[pair[1]]
    keys: I64 = first * (second.max() + 1) + second
    return keys if keys.max() < len(keys) else _renumber(keys)


def _renumber(keys: I64) -> I64:
    """Return the inverse indices of np.unique(). Sorting keys with their rows is much faster than its argsort."""
    row_bits = len(keys).bit_length()
    packed = np.sort((keys << row_bits) | np.arange(len(keys)))
    sorted_keys = packed >> row_bits
    rows = packed & ((1 << row_bits) - 1)

    numbers = np.zeros_like(keys)
    numbers[rows[1:]] = np.cumsum(sorted_keys[1:] != sorted_keys[:-1])
    return numbers


def error_reduction(groups: I64, residuals: F64) -> float:
    """Return the drop in squared error from leave-one-out group means, or 0 if chance may explain it.

    A row with the residual r, in a group of n rows with the sum S, gets the prediction p = w (S - r),
    where w = 1 / (n - 1 + _PRIOR_ROWS). The best multiple of p lowers the error by (Σ p r)² / Σ p².
    With Q = Σ r², a group adds w (S² - Q) to Σ p r, and w² ((n - 2) S² + Q) to Σ p².
    """
    squared = residuals**2
    counts = np.bincount(groups)
    sums = np.bincount(groups, residuals)
    squares = np.bincount(groups, squared)
    weights = 1 / (counts - 1 + _PRIOR_ROWS)
    covariance = weights @ (sums**2 - squares)
    if covariance <= 0:
        return 0.0

    # The variance of Σ p r if the residuals had random signs.
    variance = 2 * weights**2 @ (squares**2 - np.bincount(groups, squared**2))
    by_chance = _DEVIATIONS * abs(variance) ** 0.5 + _LARGEST_TERMS * (weights * squares).max()
    if covariance <= by_chance:
        return 0.0
    return float(covariance**2 / (weights**2 @ ((counts - 2) * sums**2 + squares)))


def _subtract_group_means(groups: I64, residuals: F64) -> F64:
    means = np.bincount(groups, residuals) / (np.bincount(groups) + _PRIOR_ROWS)
    return residuals - means[groups]


def _entropy(groups: I64) -> float:
    """Return the entropy of the values that occur more than twice. Constants and row IDs have none."""
    counts = np.bincount(groups)
    shares = counts[counts > 2] / len(groups)
    return float(-shares @ np.log(shares))
