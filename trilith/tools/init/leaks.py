"""Detect columns that leak the label, because their values are known only after the outcome."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.tools.init.columns import (
    ITEM_WORDS,
    USER_WORDS,
    effect_size,
    normalized_ranks,
    word_set,
)
from trilith.tools.init.label import ACTIONS, NEGATIVE, RATINGS, has_outcome_name

if TYPE_CHECKING:
    from trilith.base.arrays import F64, Bool
    from trilith.tools.init.columns import ColumnProfile
    from trilith.tools.init.label import Label

# A column that explains this share of the label's variance is a copy, apart from a few errors.
_DETERMINED = 0.93
# A column with more values, such as a user ID, is not taken for a recoded label.
_MOST_VALUES = 50
# Evidence must be less likely than this to arise by chance.
_CHANCE = 1e-5
_ENGAGEMENT = word_set("dwell dwelltime scroll watchtime playtime readtime watched played spent")
_ACTIVITIES = word_set("read reading watch play view stay listen engagement")
_EXTENTS = word_set("time seconds secs sec s ms minutes duration ratio percentage pct")
_REACTIONS = ACTIONS | word_set("comment commented forward forwarded share shared hate disliked")
_AMOUNTS = RATINGS | word_set("revenue clicks conversions")
_PAST = word_set(
    "avg average mean median past prev previous prior last hist history historical total lifetime "
    "expected estimated predicted user rate d"
)


def detect_leak(column: ColumnProfile, label: Label) -> str | None:
    """Return how a column leaks the label, or None if it seems to be known at request time."""
    is_engagement = not column.name_has_any_word(_PAST) and (
        column.name_has_any_word(_ENGAGEMENT)
        or (column.name_has_any_word(_ACTIVITIES) and column.name_has_any_word(_EXTENTS))
    )
    after = "it measures engagement after the item was shown"
    if is_engagement and (label.target is None or "next" in column.words):
        return after
    if len(column.values) <= 2 and has_outcome_name(column, _REACTIONS):
        return "it is another outcome of the same event"
    if label.target is None:
        return _detect_slate_leak(column, label)
    known = ~np.isnan(label.target)
    target = label.target[known]
    if len(np.unique(target)) < 2:
        return None
    if label.is_binary and (reason := _detect_one_class_leak(column, target == 1, known)):
        return reason
    if column.is_typed_list:
        return None
    if _determines_label(column, label, known):
        return "it determines the label"
    if _is_derived_from_label(column, label.column):
        return f"it is a function of {label.column.name}"
    if is_engagement and single_column_auc(column, label) > 0.6:
        return after
    if has_outcome_name(column, _AMOUNTS) and single_column_auc(column, label) > 0.8:
        return "it is another outcome of the same event"
    return None


def single_column_auc(column: ColumnProfile, label: Label) -> float:
    """Return how well a numeric column alone ranks the labels, from 0.5 to 1. This is AUC if they are binary."""
    if label.target is None or column.numbers is None:
        return 0.5
    known = ~np.isnan(label.target)
    numbers, target = normalized_ranks(column.numbers[known]), label.target[known]
    if not (len(target) and numbers.std() and target.std()):
        return 0.5
    if label.is_binary:
        return 0.5 + abs(float(numbers[target == 1].mean() - numbers[target == 0].mean()))
    return 0.5 + abs(float(np.corrcoef(numbers, normalized_ranks(target))[0, 1])) / 2


def _detect_one_class_leak(column: ColumnProfile, is_positive: Bool, known: Bool) -> str | None:
    """Detect a column that has a value, other than a default such as 0, for only one class."""
    if column.is_typed_list:
        lengths = column.column.value_lengths()  # type: ignore[attr-defined]
        present = lengths.fill_null(0).to_numpy() > 0
    else:
        present = column.present
    is_set = present.copy()
    if column.numbers is None or not column.is_typed_number:
        is_default = [value.strip().lower() in NEGATIVE for value in column.values]
        is_set &= ~np.append(is_default, False).astype(np.bool_)[column.codes]
    if column.numbers is not None:
        is_set &= column.numbers > 0 if np.nanmin(column.numbers) == -1 else column.numbers != 0
    if _is_set_only_for_class(is_set[known], is_positive, 0.02) or _is_set_only_for_class(
        present[known], is_positive, 0.02
    ):
        return "it is set only for positives"
    # A condition such as "out of stock" may rule out positives honestly, so this needs nearly all negatives.
    if _is_set_only_for_class(present[known], ~is_positive, 0.9):
        return "it is set only for negatives"
    return None


def _is_set_only_for_class(is_set: Bool, is_class: Bool, coverage: float) -> bool:
    count, rate = int(is_set.sum()), float(is_class.mean())
    outside = int((is_set & ~is_class).sum())
    return bool(
        count >= coverage * is_class.sum()
        and outside <= 0.01 * count * (1 - rate)
        and rate**count < _CHANCE
    )


def _determines_label(column: ColumnProfile, label: Label, known: Bool) -> bool:
    assert label.target is not None  # noqa: S101  # slates are checked separately
    target, codes = label.target[known], column.codes[known]
    if column.has_name_in(USER_WORDS | ITEM_WORDS) and len(column.values) > 2:
        return False
    if not label.is_binary:
        return single_column_auc(column, label) > 0.9975 or (
            len(column.values) <= _MOST_VALUES and _explains_target(codes, target, 0.995)
        )
    if len(column.values) <= _MOST_VALUES and _explains_target(codes, target, _DETERMINED):
        return True
    return column.numbers is not None and _separates_class(column.numbers[known], target == 1)


def _explains_target(codes: np.ndarray, target: F64, share: float) -> bool:
    explained, z = effect_size(codes, target)
    return explained >= share and z > 5 and len(target) >= 4 * len(np.unique(codes))


def _separates_class(numbers: F64, is_class: Bool) -> bool:
    """Return whether one threshold separates a class from the rest, apart from a few errors."""
    least = min(int(is_class.sum()), int((~is_class).sum()))
    if least < 5:
        return False
    codes = np.unique(np.nan_to_num(numbers, nan=-np.inf), return_inverse=True)[1]
    inside, outside = (np.cumsum(np.bincount(codes, side)) for side in (is_class, ~is_class))
    errors = inside + outside[-1] - outside
    return bool(min(errors.min(), (len(numbers) - errors).min()) <= 0.02 * least)


def _is_derived_from_label(column: ColumnProfile, raw: ColumnProfile) -> bool:
    """Return whether a column is computed from the label's raw values, as `liked` is from a rating."""
    if len(raw.values) <= 2 or len(column.values) > _MOST_VALUES or not column.values:
        return False
    is_common = (column.codes == column.counts.argmax())[raw.present]
    if len(raw.values) <= _MOST_VALUES:
        return _explains_target(raw.codes[raw.present], is_common.astype(np.float64), 0.98)
    return raw.numbers is not None and _separates_class(raw.numbers[raw.present], is_common)


def _detect_slate_leak(column: ColumnProfile, label: Label) -> str | None:
    """Detect a column that repeats a slate's clicked items, or says whether there are any."""
    if "positive_in" not in label.explode:
        return None
    pairs = list(zip(column.lists, label.column.lists, strict=True))
    clicked = [(own, items) for own, items in pairs if items]
    if sum(own[:1] == items[:1] for own, items in clicked) > 0.95 * len(clicked):
        return "it repeats the clicked items"
    known = np.arange(len(column.codes)) < len(pairs)
    return _detect_one_class_leak(column, np.array([bool(items) for _, items in pairs]), known)
