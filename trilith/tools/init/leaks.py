"""Detect columns that leak the label, because their values are known only after the outcome.

A certain leak is left out of the job, and any other leak only gets a warning. `label.target` has each record's label,
and is None if each record lists a whole slate. A column's `amounts` are its numbers without their unit.

A column's profile has its distinct `values`, their `counts`, and the `words` of its name. For each record, it has
`present`, `codes` (the index in `values`, or -1 if missing) and `numbers` (None unless the column is numeric).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.job.data_notes.label_leakage import (
    MOST_VALUES,
    Leak,
    explained_share,
    find_leak,
    normalized_ranks,
    rules_out_positives,
    sorted_codes,
)
from trilith.model.columns.arrow import as_lists
from trilith.model.features.availability import AVAILABLE_WORDS, UNAVAILABLE_WORDS
from trilith.tools.init.columns import ITEM_WORDS, USER_WORDS, word_set
from trilith.tools.init.label import ACTIONS, NEGATIVE, RATINGS, has_outcome_name, may_be_rating

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.tools.init.columns import ColumnProfile
    from trilith.tools.init.label import Label

# Other outcomes of an event may predict its label no better than an honest feature, so only their names tell.
_ENGAGEMENT = word_set("dwell dwelltime scroll watchtime playtime readtime watched played spent")
_ACTIVITIES = word_set("read reading watch play view stay listen engagement")
_EXTENTS = word_set("time seconds secs sec s ms minutes duration ratio percentage pct")
_REACTIONS = ACTIONS | word_set(
    "comment commented forward forwarded share shared hate disliked positive"
)
# These reactions dismiss an item, so that no positive one can follow.
_DISMISSALS = word_set(
    "close closed dismiss dismissed hide hid hidden skip skipped ignore ignored bounce bounced swipe swiped "
    "dislike disliked reject rejected decline declined cancel canceled cancelled mute muted abandon abandoned "
    "exit exited unsubscribe unsubscribed"
)
# A name with one of these words describes earlier events, or an estimate, and so is known in time.
_PAST = word_set(
    "avg average mean median past prev previous prior last hist history historical total lifetime "
    "expected estimated predicted user rate d"
)
# The AUC of a single column from which it is suspected. A suspicious name needs less evidence.
_ENGAGEMENT_AUC = 0.6
_RATING_AUC = 0.8
_ANY_NAME_AUC = 0.9
_OTHER_OUTCOME = Leak("it is another outcome of the same event", is_certain=True)

# Groups are single choices if nearly all have at most one positive. The z-score rules out that positives are just
# rare, because reaching it needs at least 25 further positives that chance would have put into the same groups.
_SINGLE_CHOICE_SHARE = 0.9
_SINGLE_CHOICE_Z_SCORE = -5
# A column derives from the label if the label explains it, or it repeats the clicks, in all but a few noisy records.
_DERIVED_SHARE = 0.98
_REPEATED_CLICK_SHARE = 0.95


def detect_leak(column: ColumnProfile, label: Label) -> Leak | None:
    """Return how a column may leak the label, or None if it seems to be known at request time."""
    auc = _single_column_auc(column, label)
    # Slates have no AUC to test, so the name alone decides for them.
    may_follow_event = label.target is None or "next" in column.words or auc > _ENGAGEMENT_AUC
    # The duration of a rare reaction is mostly 0, which keeps its AUC low however much it reveals.
    if _has_engagement_name(column) and (may_follow_event or _is_mostly_zero_amount(column)):
        return Leak("it measures engagement after the item was shown", is_certain=True)
    if len(column.values) <= 2 and has_outcome_name(column, _REACTIONS):
        return _OTHER_OUTCOME
    if label.target is None:
        return _detect_slate_leak(column, label)

    leak = find_leak(_values(column), label.target, is_number=column.amounts is not None)
    if leak is not None and leak.is_certain:
        # A user or an item may determine the label honestly, so it only gets a warning.
        return leak._replace(is_certain=not _is_user_or_item(column))
    if _is_derived_from_label(column, label.column):
        return Leak(f"it is a function of {label.column.name}", is_certain=True)

    # The remaining evidence is certain only together with a name.
    is_opposite = _has_opposite_name(column, label.column) or _is_dismissal(column)
    if is_opposite and (leak is not None or rules_out_positives(_values(column), label.target)):
        return _OTHER_OUTCOME
    if auc > _RATING_AUC and has_outcome_name(column, RATINGS):
        return _OTHER_OUTCOME
    if leak is None and auc > _RATING_AUC and _is_rating_of_an_aspect(column, label.column):
        return Leak(f"it looks like a rating that is given together with {label.column.name}")
    if (
        leak is None
        and _may_be_event(column)
        and rules_out_positives(_values(column), label.target)
    ):
        return Leak("it looks like another reaction, which rules out a positive label")
    if leak is None and label.is_binary and auc > _ANY_NAME_AUC:
        return Leak(f"it alone predicts the label very well ({auc:.2f})")
    return leak


def copies_label(column: ColumnProfile, label: Label) -> bool:
    """Return whether a column determines the label in all but a few records."""
    if label.target is None:
        return False
    known = ~np.isnan(label.target)
    codes = sorted_codes(_values(column)[known])
    is_number = column.amounts is not None
    return explained_share(codes, label.target[known], is_ordered=is_number) >= _DERIVED_SHARE


def _has_engagement_name(column: ColumnProfile) -> bool:
    """Return whether a name is like dwell or read_time, but not like avg_read_time."""
    if column.name_has_any_word(_PAST):
        return False
    measures_activity = column.name_has_any_word(_ACTIVITIES) and column.name_has_any_word(_EXTENTS)
    return measures_activity or column.name_has_any_word(_ENGAGEMENT)


def _is_mostly_zero_amount(column: ColumnProfile) -> bool:
    if column.amounts is None or len(column.values) <= 2:
        return False
    return bool((column.amounts == 0).mean() > 0.5)


def _has_opposite_name(column: ColumnProfile, label: ColumnProfile) -> bool:
    """Return whether a name is like skipped or not_clicked."""
    differing_words = set(column.words) ^ set(label.words)
    return has_outcome_name(column, NEGATIVE) or differing_words in ({"not"}, {"no"})


def _is_dismissal(column: ColumnProfile) -> bool:
    """Return whether a column is a flag like ad_closed, but not like closed_last_ad."""
    is_flag = len(column.values) <= 2
    return is_flag and column.name_has_any_word(_DISMISSALS) and not column.name_has_any_word(_PAST)


def _may_be_event(column: ColumnProfile) -> bool:
    """Return whether a column is a flag like ad_reported. A state such as in_stock or discontinued is no event."""
    states = AVAILABLE_WORDS | UNAVAILABLE_WORDS
    has_past_tense = any(word.endswith("ed") and word not in states for word in column.words)
    return len(column.values) <= 2 and has_past_tense


def _is_rating_of_an_aspect(column: ColumnProfile, label: ColumnProfile) -> bool:
    """Return whether a column is like food_rating beside the label rating, but not like avg_rating."""
    return may_be_rating(label) and may_be_rating(column) and not column.name_has_any_word(_PAST)


def _is_user_or_item(column: ColumnProfile) -> bool:
    is_named = column.has_name_in(USER_WORDS | ITEM_WORDS)
    return is_named and len(column.values) > 2 and bool(column.present.all())


def has_one_choice_per_value(column: ColumnProfile, label: Label) -> bool:
    """Return whether a column's values have at most one positive, as slates do. A row then reveals the others."""
    if label.target is None or not label.is_binary or column.has_name_in(USER_WORDS | ITEM_WORDS):
        return False
    known = column.present & ~np.isnan(label.target)
    groups = column.codes[known]
    labels = label.target[known]
    has_fractions = column.numbers is not None and (column.numbers % 1 > 0).any()
    if has_fractions or not known.any():
        return False

    positives = np.bincount(groups, labels)
    # Count records, and not values. An amount that is mostly 0 has one huge group, and many groups of one record.
    single_choice_share = (positives[groups] <= 1).mean()
    if single_choice_share <= _SINGLE_CHOICE_SHARE:
        return False

    # Count the positives after each group's first. With independent labels, that count is about Poisson-distributed.
    further = np.maximum(positives - 1, 0).sum()
    chance_of_no_positive = (1 - labels.mean()) ** np.bincount(groups)
    expected_first = (1 - chance_of_no_positive).sum()
    expected_further = labels.sum() - expected_first
    if expected_further < 1:
        return False

    z_score = (further - expected_further) / np.sqrt(expected_further)
    return bool(z_score < _SINGLE_CHOICE_Z_SCORE)


def _single_column_auc(column: ColumnProfile, label: Label) -> float:
    """Return how well a numeric column alone ranks the labels, from 0.5 to 1. This is AUC if they are binary."""
    if label.target is None or column.amounts is None:
        return 0.5
    known = ~np.isnan(label.target)
    ranks = normalized_ranks(column.amounts[known])
    target = label.target[known]
    if not (len(target) and ranks.std() and target.std()):
        return 0.5

    # AUC is 0.5 plus the difference between the mean ranks of the classes (Mann-Whitney).
    if label.is_binary:
        return 0.5 + abs(float(ranks[target == 1].mean() - ranks[target == 0].mean()))
    return 0.5 + abs(float(np.corrcoef(ranks, normalized_ranks(target))[0, 1])) / 2


def _values(column: ColumnProfile) -> F64:
    """Return a column's numbers or the codes of its IDs, with NaN for a missing value.

    A typed list gives 1, or NaN if it is empty.
    """
    if column.is_typed_list:
        return np.where(np.diff(as_lists(column.column).offsets), 1, np.nan)
    if column.amounts is None:
        return np.where(column.present, column.codes, np.nan)
    return column.amounts


def _is_derived_from_label(column: ColumnProfile, raw: ColumnProfile) -> bool:
    """Return whether a column is computed from the label's raw values, as `liked` is from a rating.

    MOST_VALUES limits the distinct values of the column, and those of a label that is not numeric.
    """
    if len(raw.values) <= 2 or len(column.values) > MOST_VALUES or not column.values:
        return False
    if raw.numbers is None and len(raw.values) > MOST_VALUES:
        return False

    # Test whether the raw label predicts when the column has its most common value.
    is_common = (column.codes == column.counts.argmax())[raw.present]
    codes = sorted_codes(_values(raw)[raw.present])
    explained = explained_share(codes, is_common * 1.0, is_ordered=raw.numbers is not None)
    return explained >= _DERIVED_SHARE


def _detect_slate_leak(column: ColumnProfile, label: Label) -> Leak | None:
    """Detect a column that repeats a slate's clicked items, or says whether there are any."""
    if "positive_in" not in label.explode:
        return None
    pairs = list(zip(column.lists, label.column.lists, strict=True))
    clicked = [(values, items) for values, items in pairs if items]
    repeats = sum(values[:1] == items[:1] for values, items in clicked)
    if repeats > _REPEATED_CLICK_SHARE * len(clicked):
        return Leak("it repeats the clicked items", is_certain=True)

    has_clicks = np.array([bool(items) for _, items in pairs], np.float64)
    return find_leak(_values(column)[: len(pairs)], has_clicks, is_number=False)
