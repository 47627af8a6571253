"""Detect label leakage by a column's effect on the label, whatever its name."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from trilith.base.arrays import F64, I64

# The shares of the label's variance from which a column is suspicious, and from which it is a copy with a
# few errors. Honest features, such as yesterday's price, explain much more of a numeric label.
_BINARY_SHARES, _NUMERIC_SHARES = (0.8, 0.93), (0.9, 0.99)
# A column with more values, such as a user ID, is not taken for a recoded label.
MOST_VALUES = 50
# Evidence must be less likely than this to arise by chance.
_CHANCE = 1e-5


class Leak(NamedTuple):
    """A column's effect on the label. It is not certain if an honest feature, such as in_stock, may have it."""

    reason: str
    is_certain: bool = False

    def warning(self, column: str) -> str:
        return f"{column} may leak the label: {self.reason}; if it is unknown at request time, leave it out"


def find_leak(values: F64, labels: F64, *, is_number: bool) -> Leak | None:
    """Return how a column gives away the labels, or None. `values` are numbers or codes of IDs; NaN is missing."""
    values = values[~np.isnan(labels)]
    labels = labels[~np.isnan(labels)]
    if not len(labels) or not np.ptp(labels):
        return None
    codes = sorted_codes(values)
    is_positive = labels > labels.min()
    is_binary = not np.ptp(labels[is_positive])
    leak = _one_sided_leak(np.bincount(codes, is_positive), np.bincount(codes, ~is_positive))
    if not is_binary:
        leak = leak and Leak(f"some of its values tell whether the label is {labels.min():g}")
        labels = normalized_ranks(labels)  # a few outliers may have nearly all of the variance
    share = explained_share(codes, labels, is_ordered=is_number)
    suspicious, copied = _BINARY_SHARES if is_binary else _NUMERIC_SHARES
    if share < suspicious or (leak is not None and leak.is_certain):
        return leak
    if share >= copied and (is_number or codes.max() <= MOST_VALUES):
        return Leak("it determines the label", is_certain=True)
    return Leak(f"it explains {share:.0%} of the label's variance")


def find_summary_leak(summarize: Callable[[F64], Iterable[Any]], labels: F64) -> Leak | None:
    """Test summaries of lists on half of the rows. `summarize` gets the others' centered labels, and 0 for these."""
    is_tested = (np.random.default_rng(0).random(len(labels)) >= 0.5) | np.isnan(labels)
    mean = labels[~is_tested].sum() / max((~is_tested).sum(), 1)
    summaries = summarize(np.where(is_tested, 0, labels - mean))
    leaks = (find_leak(own[is_tested], labels[is_tested], is_number=True) for own in summaries)
    return next(filter(None, leaks), None)


def summarize_lists(codes: I64, lengths: I64, weightings: list[F64], labels: F64) -> Iterator[Any]:
    """Yield numbers for each list that may predict the labels. `codes` and each weighting cover all entries."""
    yield np.where(lengths, lengths, np.nan)
    rows = np.repeat(np.arange(len(lengths)), lengths)
    effects = np.bincount(codes, labels[rows]) / (np.bincount(codes, labels[rows] != 0) + 10)
    highest, lowest = np.zeros((2, len(lengths)))
    np.maximum.at(highest, rows, effects[codes])
    np.minimum.at(lowest, rows, effects[codes])
    yield highest + lowest
    # Group entries by ID, or by position from either end. Among few IDs, such as flags, both count.
    positions = np.arange(len(rows)) - (lengths.cumsum() - lengths)[rows]
    flags = codes * lengths.max() if len(effects) <= MOST_VALUES else 0
    for weights in weightings:
        yield np.bincount(rows, weights, len(lengths)) / np.maximum(lengths, 1)
        for groups in (codes, flags + positions, flags + lengths[rows] - positions):
            squares = np.bincount(groups, weights**2, 1) + 1e-30
            best = np.argmax(np.bincount(groups, weights * labels[rows], 1) ** 2 / squares)
            yield np.bincount(rows, weights * (groups == best), len(lengths))


def summarize_vectors(vectors: F64, labels: F64) -> tuple[F64, F64]:
    """Return the component that is most correlated with the labels, and a linear combination of the best ones."""
    scaled = (vectors - vectors.mean(axis=0)) / (vectors.std(axis=0) + 1e-30)
    best = scaled[:, np.argsort(-np.abs(labels @ scaled))[:16]]
    is_fitted = labels != 0
    return best[:, 0], best @ np.linalg.lstsq(best[is_fitted], labels[is_fitted], rcond=None)[0]


def explained_share(codes: I64, labels: F64, *, is_ordered: bool) -> float:
    """Return the share of the labels' variance that the codes explain, by their means or by their order."""
    counts = np.bincount(codes)
    centered = labels - labels.mean()
    size = len(codes)
    groups = np.count_nonzero(counts)
    total = float(np.square(centered).sum())
    # The share is unreliable if only a few labels differ from the others.
    if groups < 2 or min((centered > 0).sum(), (centered < 0).sum()) < 5:
        return 0.0
    sums = np.bincount(codes, centered)
    shares = [0.0]
    # Rare values fit any labels, so the values must recur, and the share is adjusted for their number.
    if size >= 4 * groups and (groups <= MOST_VALUES or not is_ordered):
        within = total - (sums**2 / np.maximum(counts, 1)).sum()
        shares.append(1 - within / (size - groups) / (total / (size - 1)))
    if is_ordered:
        below = counts.cumsum()
        splits = sums.cumsum() ** 2 * size / np.maximum(below * (size - below), 1)
        shares.append(splits.max() / total)
        if np.ptp(labels[centered > 0]):
            shares.append(np.corrcoef((below - counts / 2)[codes], labels)[0, 1] ** 2)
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


def _one_sided_leak(positives: I64, negatives: I64) -> Leak | None:
    """Detect values that occur in only one class. The arguments count each value, the missing one first."""

    def is_pure(own: I64, other: I64, chosen: slice | I64, coverage: float) -> bool:
        count = own[chosen].sum()
        outside = other[chosen].sum()
        rate = own.sum() / (own.sum() + other.sum())
        return bool(
            count >= coverage * own.sum()
            and outside <= 0.01 * count * (1 - rate)
            and rate**count < _CHANCE
        )

    def all_but_default(counts: I64) -> I64:
        """Return the values that are neither missing nor a class's most common one, such as 0 or "none"."""
        return np.delete(np.arange(len(counts)), [0, int(counts[1:].argmax()) + 1])

    if len(positives) < 2:
        return None
    present = slice(1, None)
    if any(is_pure(positives, negatives, at, 0.02) for at in (present, all_but_default(negatives))):
        return Leak("it is set only for positives", is_certain=True)
    # A condition such as "out of stock" may rule out positives honestly, so this needs nearly all negatives.
    if is_pure(negatives, positives, present, 0.9):
        return Leak("it is set only for negatives", is_certain=True)
    if any(is_pure(negatives, positives, at, 0.02) for at in (present, all_but_default(positives))):
        return Leak("some of its values rule out a positive label")
    # Among several values, one is often pure for honest reasons, so it must cover more of its class.
    for own, other, effect in (
        (positives, negatives, "implies"),
        (negatives, positives, "rules out"),
    ):
        if is_pure(own, other, np.argmax(own / (other + 1), keepdims=True), 0.2):
            return Leak(f"one of its values {effect} a positive label")
    return None
