"""Detect label leakage by a column's effect on the label, whatever its name.

A column's values are handled as codes (see sorted_codes): 0 is the missing value, and the others count from 1.
Arrays of counts are indexed by these codes.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.job.data_notes.note import Note, NoteKind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from trilith.base.arrays import F64, I64

# The shares of the label's variance from which a column is suspicious, and from which it is a copy with a
# few errors. Honest features, such as yesterday's price, explain much more of a numeric label.
_BINARY_SHARES = (0.8, 0.93)
_NUMERIC_SHARES = (0.9, 0.99)
# A column with more values, such as a user ID, is not taken for a recoded label.
MOST_VALUES = 50
# Evidence must be less likely than this to arise by chance.
_CHANCE = 1e-5
# An explained share is unreliable if fewer labels than this lie on either side of the mean.
_FEWEST_LABELS = 5
# Rare values fit any labels, so their means count only with this many rows per value.
_ROWS_PER_VALUE = 4
# The mean label of an ID in a list is shrunk as if the ID had this many more average rows.
_PRIOR_ROWS = 10
# The number of a vector's components that summarize_vectors() combines.
_COMBINED_COMPONENTS = 16
_TINY = 1e-30  # prevents a division by zero

# A leak may have a few exceptions in the other class: this share of the count that chance would give.
_EXCEPTION_SHARE = 0.01
# In an array of counts, these are the codes of all values that are not missing.
_PRESENT = slice(1, None)


class Leak(NamedTuple):
    """A column's effect on the label. It is not certain if an honest feature, such as in_stock, may have it."""

    reason: str
    is_certain: bool = False

    def to_note(self, column: str, *, advises_drop: bool) -> Note:
        """Return the warning. `advises_drop` adds the option of `trilith init` that leaves the column out."""
        text = f"{column} may leak the label: {self.reason}; if it is unknown at request time, leave it out"
        if advises_drop:
            text += f" with --drop {shlex.quote(column)}"
        return Note(NoteKind.POSSIBLE_LEAK, text, column)


def find_leak(values: F64, labels: F64, *, is_number: bool) -> Leak | None:
    """Return how a column gives away the labels, or None. `values` are numbers or codes of IDs; NaN is missing."""
    values = values[~np.isnan(labels)]
    labels = labels[~np.isnan(labels)]
    if not len(labels) or not np.ptp(labels):
        return None

    codes = sorted_codes(values)
    is_positive = labels > labels.min()
    # The label is binary if it has only one value above its minimum.
    is_binary = not np.ptp(labels[is_positive])
    one_sided = _one_sided_leak(
        positives=np.bincount(codes, is_positive), negatives=np.bincount(codes, ~is_positive)
    )
    if not is_binary:
        if one_sided is not None:
            one_sided = Leak(f"some of its values tell whether the label is {labels.min():g}")
        labels = normalized_ranks(labels)  # a few outliers may have nearly all of the variance

    share = explained_share(codes, labels, is_ordered=is_number)
    suspicious, copied = _BINARY_SHARES if is_binary else _NUMERIC_SHARES
    if one_sided is not None and one_sided.is_certain:
        return one_sided
    if share < suspicious:
        return one_sided

    # A copy of a binary label has two values. A category with more values must fit as well as a copied number.
    value_count = codes.max()
    if not is_number and value_count > 2:
        _, copied = _NUMERIC_SHARES
    may_be_copy = is_number or value_count <= MOST_VALUES
    if may_be_copy and share >= copied:
        return Leak("it determines the label", is_certain=True)
    return Leak(f"it explains {share:.0%} of the label's variance")


def rules_out_positives(values: F64, labels: F64) -> bool:
    """Return whether some values occur only with the lowest label. Honest features often do, so this alone is no leak."""
    is_known = ~np.isnan(labels)
    codes = sorted_codes(values[is_known])
    if not codes.any():
        return False

    is_positive = labels[is_known] > labels[is_known].min()
    positives = np.bincount(codes, is_positive)
    negatives = np.bincount(codes, ~is_positive)
    return _is_set_only_for(negatives, positives) or _has_pure_value(negatives, positives)


def find_summary_leak(summarize: Callable[[F64], Iterable[Any]], labels: F64) -> Leak | None:
    """Fit summaries of lists or vectors on a random half of the rows, and look for a leak in the other half.

    summarize: Gets the centered labels, with 0 for the tested rows. Returns arrays of one number per row.
    """
    is_tested = (np.random.default_rng(0).random(len(labels)) >= 0.5) | np.isnan(labels)
    fitted_mean = labels[~is_tested].sum() / max(int((~is_tested).sum()), 1)
    for summary in summarize(np.where(is_tested, 0, labels - fitted_mean)):
        leak = find_leak(summary[is_tested], labels[is_tested], is_number=True)
        if leak is not None:
            return leak
    return None


def summarize_lists(codes: I64, lengths: I64, weightings: list[F64], labels: F64) -> Iterator[Any]:
    """Yield arrays [rows] that may predict the labels.

    codes: [entries], the IDs of all lists, concatenated. Each weighting has the same shape.
    lengths, labels: [rows]. The labels are centered, and 0 if hidden.
    """
    # The first summary is a list's length. An empty list counts as missing.
    yield np.where(lengths, lengths, np.nan)

    # The second summary is the sum of the most positive and the most negative mean label among a list's IDs.
    rows = np.repeat(np.arange(len(lengths)), lengths)  # the row of each entry
    label_sums = np.bincount(codes, labels[rows])
    visible_counts = np.bincount(codes, labels[rows] != 0)
    effects = label_sums / (visible_counts + _PRIOR_ROWS)  # the shrunk mean label of each code
    highest, lowest = np.zeros((2, len(lengths)))
    np.maximum.at(highest, rows, effects[codes])
    np.minimum.at(lowest, rows, effects[codes])
    yield highest + lowest

    # A grouping gives each entry the number of a group: by its ID, or by its position from either end of its list.
    # If there are few IDs, such as flags, each combination of an ID and a position is a group.
    list_starts = lengths.cumsum() - lengths
    positions = np.arange(len(rows)) - list_starts[rows]
    has_few_ids = len(effects) <= MOST_VALUES
    id_offsets = codes * lengths.max() if has_few_ids else 0
    from_start = id_offsets + positions
    from_end = id_offsets + lengths[rows] - positions

    # The other summaries are a list's mean weight, and its weight in the group that best fits the labels.
    # A least-squares fit of the labels y by a group's weights w explains (Σ w y)² / Σ w² of their sum of squares.
    for weights in weightings:
        yield np.bincount(rows, weights, len(lengths)) / np.maximum(lengths, 1)
        for groups in (codes, from_start, from_end):
            products = np.bincount(groups, weights * labels[rows], minlength=1)
            squares = np.bincount(groups, weights**2, minlength=1) + _TINY
            best_group = np.argmax(products**2 / squares)
            yield np.bincount(rows, weights * (groups == best_group), len(lengths))


def summarize_vectors(vectors: F64, labels: F64) -> tuple[F64, F64]:
    """Return the component that is most correlated with the labels, and a linear combination of the best ones.

    vectors: [rows, components].
    labels: [rows]. They are centered, and 0 if hidden.
    """
    scaled = (vectors - vectors.mean(axis=0)) / (vectors.std(axis=0) + _TINY)
    best = scaled[:, np.argsort(-np.abs(labels @ scaled))[:_COMBINED_COMPONENTS]]
    is_fitted = labels != 0
    coefficients = np.linalg.lstsq(best[is_fitted], labels[is_fitted], rcond=None)[0]
    return best[:, 0], best @ coefficients


def explained_share(codes: I64, labels: F64, *, is_ordered: bool) -> float:
    """Return the share of the labels' variance that the codes explain, by the best of three simple models."""
    counts = np.bincount(codes)
    centered = labels - labels.mean()
    size = len(codes)
    groups = np.count_nonzero(counts)
    total_squares = float(np.square(centered).sum())
    if groups < 2 or min((centered > 0).sum(), (centered < 0).sum()) < _FEWEST_LABELS:
        return 0.0

    sums = np.bincount(codes, centered)
    shares = [0.0]
    if size >= _ROWS_PER_VALUE * groups and (groups <= MOST_VALUES or not is_ordered):
        # A mean for each value. This is the adjusted R².
        within_squares = total_squares - (sums**2 / np.maximum(counts, 1)).sum()
        shares.append(1 - within_squares / (size - groups) / (total_squares / (size - 1)))

    if is_ordered:
        # One threshold, tried after each code. If the centered labels of the k rows below it have the sum s, those
        # of the other n - k rows have the sum -s. The two means explain s² / k + s² / (n - k) = s² n / (k (n - k)).
        below = counts.cumsum()
        explained_squares = sums.cumsum() ** 2 * size / np.maximum(below * (size - below), 1)
        shares.append(explained_squares.max() / total_squares)

        # A line through the ranks of the values. Binary labels have only one value above their mean, and skip this.
        has_several_high_labels = np.ptp(labels[centered > 0]) > 0
        if has_several_high_labels:
            ranks = (below - counts / 2)[codes]
            shares.append(np.corrcoef(ranks, labels)[0, 1] ** 2)
    return float(max(shares))


def normalized_ranks(values: F64 | I64) -> F64:
    """Return each value's rank from 0 to 1. Ties share their mean rank, and NaN ranks lowest."""
    codes = sorted_codes(values)
    counts = np.bincount(codes)
    ranks: F64 = ((np.cumsum(counts) - counts / 2) / len(values))[codes]
    return ranks


def sorted_codes(values: F64 | I64) -> I64:
    """Number the distinct values from 1 in ascending order. NaN gets 0."""
    return np.where(np.isnan(values), 0, np.unique(values, return_inverse=True)[1] + 1)


def _one_sided_leak(positives: F64, negatives: F64) -> Leak | None:
    """Detect values that occur in only one class. The arguments count each value, the missing one first."""
    if len(positives) < 2:
        return None

    if _is_set_only_for(positives, negatives):
        has_default = not _are_pure(_PRESENT, positives, negatives, coverage=0)
        if has_default:
            return Leak("only positives differ from the negatives' usual value", is_certain=True)
        return Leak("it is set only for positives", is_certain=True)
    # A condition such as "out of stock" may rule out positives honestly, so this needs nearly all negatives.
    if _are_pure(_PRESENT, negatives, positives, coverage=0.9):
        return Leak("it is set only for negatives", is_certain=True)
    if _has_pure_value(positives, negatives):
        return Leak("one of its values implies a positive label")
    return None


def _is_set_only_for(counts: F64, other_counts: F64) -> bool:
    """Return whether only the class of `counts` has values, apart from a default such as 0 or "none"."""
    # The default is the other class's most frequent value. Adding 1 turns its index in the slice into a code.
    default = int(other_counts[_PRESENT].argmax()) + 1
    all_but_default = np.delete(np.arange(len(counts)), [0, default])
    return any(
        _are_pure(values, counts, other_counts, coverage=0.02)
        for values in (_PRESENT, all_but_default)
    )


def _has_pure_value(counts: F64, other_counts: F64) -> bool:
    """Return whether one value, which may be the missing one, occurs almost only in the class of `counts`."""
    # Among several values, one is often pure for honest reasons, so it must cover more of its class.
    purest = np.argmax(counts / (other_counts + 1), keepdims=True)
    return _are_pure(purest, counts, other_counts, coverage=0.2)


def _are_pure(values: slice | I64, counts: F64, other_counts: F64, *, coverage: float) -> bool:
    """Return whether some values cover at least a share of one class, and hardly occur in the other class.

    values: The codes of these values.
    coverage: The least share of the class of `counts` that must have them.
    """
    inside = counts[values].sum()
    outside = other_counts[values].sum()
    class_share = counts.sum() / (counts.sum() + other_counts.sum())

    covers_class = inside >= coverage * counts.sum()
    is_rare_outside = outside <= _EXCEPTION_SHARE * inside * (1 - class_share)
    # class_share**inside is the chance that this many random rows all belong to the class.
    return bool(covers_class and is_rare_outside and class_share**inside < _CHANCE)
