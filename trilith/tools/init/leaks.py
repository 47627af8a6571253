"""Detect columns that leak the label, because their values are known only after the outcome."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.job.data_notes.label_leakage import (
    MOST_VALUES,
    Leak,
    explained_share,
    find_leak,
    normalized_ranks,
    sorted_codes,
)
from trilith.model.columns.arrow import as_lists
from trilith.tools.init.columns import ITEM_WORDS, USER_WORDS, effect_size, word_set
from trilith.tools.init.label import ACTIONS, NEGATIVE, RATINGS, has_outcome_name

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.tools.init.columns import ColumnProfile
    from trilith.tools.init.label import Label

# Other outcomes of an event may predict its label no better than an honest feature, so only their names tell.
_ENGAGEMENT = word_set("dwell dwelltime scroll watchtime playtime readtime watched played spent")
_ACTIVITIES = word_set("read reading watch play view stay listen engagement")
_EXTENTS = word_set("time seconds secs sec s ms minutes duration ratio percentage pct")
_REACTIONS = ACTIONS | word_set("comment commented forward forwarded share shared hate disliked")
_PAST = word_set(
    "avg average mean median past prev previous prior last hist history historical total lifetime "
    "expected estimated predicted user rate d"
)


def detect_leak(column: ColumnProfile, label: Label) -> Leak | None:
    """Return how a column may leak the label, or None if it seems to be known at request time."""
    is_engagement = not column.name_has_any_word(_PAST) and (
        column.name_has_any_word(_ENGAGEMENT)
        or (column.name_has_any_word(_ACTIVITIES) and column.name_has_any_word(_EXTENTS))
    )
    auc = _single_column_auc(column, label)
    if is_engagement and (label.target is None or "next" in column.words or auc > 0.6):
        return Leak("it measures engagement after the item was shown", is_certain=True)
    outcome = Leak("it is another outcome of the same event", is_certain=True)
    if len(column.values) <= 2 and has_outcome_name(column, _REACTIONS):
        return outcome
    if label.target is None:
        return _detect_slate_leak(column, label)
    leak = find_leak(_values(column), label.target, is_number=column.amounts is not None)
    if leak is not None and leak.is_certain:
        is_entity = column.has_name_in(USER_WORDS | ITEM_WORDS) and len(column.values) > 2
        return leak._replace(is_certain=not (is_entity and column.present.all()))
    if _is_derived_from_label(column, label.column):
        return Leak(f"it is a function of {label.column.name}", is_certain=True)
    is_opposite = has_outcome_name(column, NEGATIVE) or (
        {*column.words} ^ {*label.column.words} in ({"not"}, {"no"})
    )
    if (leak and is_opposite) or (auc > 0.8 and has_outcome_name(column, RATINGS)):
        return outcome
    return leak or (
        Leak(f"it alone predicts the label very well ({auc:.2f})") if auc > 0.9 else None
    )


def has_one_choice_per_value(column: ColumnProfile, label: Label) -> bool:
    """Return whether a column's values have at most one positive, as slates do. A row then reveals the others."""
    if label.target is None or not label.is_binary or column.has_name_in(USER_WORDS | ITEM_WORDS):
        return False
    known = column.present & ~np.isnan(label.target)
    groups = column.codes[known]
    labels = label.target[known]
    if not known.any() or (column.numbers is not None and (column.numbers % 1 > 0).any()):
        return False
    is_single = np.bincount(groups, labels) <= 1
    return bool(is_single.mean() > 0.9 and effect_size(groups, labels)[1] < -6)


def _single_column_auc(column: ColumnProfile, label: Label) -> float:
    """Return how well a numeric column alone ranks the labels, from 0.5 to 1. This is AUC if they are binary."""
    if label.target is None or column.amounts is None:
        return 0.5
    known = ~np.isnan(label.target)
    numbers = normalized_ranks(column.amounts[known])
    target = label.target[known]
    if not (len(target) and numbers.std() and target.std()):
        return 0.5
    if label.is_binary:
        return 0.5 + abs(float(numbers[target == 1].mean() - numbers[target == 0].mean()))
    return 0.5 + abs(float(np.corrcoef(numbers, normalized_ranks(target))[0, 1])) / 2


def _values(column: ColumnProfile) -> F64:
    """Return a column's numbers or the codes of its IDs, with NaN for a missing value. All lists are one ID."""
    if column.is_typed_list:
        return np.where(np.diff(as_lists(column.column).offsets), 1, np.nan)
    if column.amounts is None:
        return np.where(column.present, column.codes, np.nan)
    return column.amounts


def _is_derived_from_label(column: ColumnProfile, raw: ColumnProfile) -> bool:
    """Return whether a column is computed from the label's raw values, as `liked` is from a rating."""
    if len(raw.values) <= 2 or len(column.values) > MOST_VALUES or not column.values:
        return False
    if raw.numbers is None and len(raw.values) > MOST_VALUES:
        return False
    is_common = (column.codes == column.counts.argmax())[raw.present]
    codes = sorted_codes(_values(raw)[raw.present])
    return explained_share(codes, is_common * 1.0, is_ordered=raw.numbers is not None) >= 0.98


def _detect_slate_leak(column: ColumnProfile, label: Label) -> Leak | None:
    """Detect a column that repeats a slate's clicked items, or says whether there are any."""
    if "positive_in" not in label.explode:
        return None
    pairs = list(zip(column.lists, label.column.lists, strict=True))
    clicked = [(own, items) for own, items in pairs if items]
    if sum(own[:1] == items[:1] for own, items in clicked) > 0.95 * len(clicked):
        return Leak("it repeats the clicked items", is_certain=True)
    has_clicks = np.array([bool(items) for _, items in pairs], np.float64)
    return find_leak(_values(column)[: len(pairs)], has_clicks, is_number=False)
