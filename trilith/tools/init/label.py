"""Choose the label column, and infer how its values become labels.

A record is a *slate* if it lists several shown items. The job's `explode` section then splits it into one example per
item. Its `columns` maps each new column to the list that supplies it, with the shown items first. A slate's labels
have one of three forms:

    shown="N1-0 N2-1"               Each item ends with its label (`label_after`).
    shown="N1 N2", clicked="0 1"    Another list has a label for each item.
    shown="N1 N2", clicked="N2"     Another list has the positive items (`positive_in`).

A column's profile has its distinct `values`, their `counts`, and the `words` of its name. For each record, it has
`present`, `codes` (the index in `values`, or -1 if missing) and `numbers` (None unless the column is numeric).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.model.labeling.labels import binary_labels
from trilith.tools.init.columns import find_column, word_set
from trilith.tools.init.errors import InitError, NoLabelError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F64, I64
    from trilith.tools.init.columns import ColumnProfile

# Words in the names of label columns, from the most to the least certain, and the affixes that such a name may have.
LABELS = word_set("label labels target y outcome reward class")
ACTIONS = word_set(
    "click clicked clk isclick like liked purchase purchased bought buy converted conversion attributed "
    "ordered booked watched installed churn churned engaged"
)
RATINGS = word_set("rating ratings stars overall")
_AFFIXES = word_set("is has was did flag ids id item items article articles")
# The values that mean a positive label, and those that mean a negative one.
_POSITIVE = ACTIONS | word_set(
    "yes y true t 1 on positive pos good up success won accepted cart addtocart add_to_cart transaction "
    "order fav install ja oui si"
)
NEGATIVE = word_set(
    "no n false f 0 off negative neg bad down failure lost rejected none view viewed pv impression shown "
    "skip skipped ignored dislike disliked nein non"
)
_NEGATED = re.compile(r"(no|not|non|un)[ _-]")
_LABELED_ITEM = re.compile(r".+([-:])[01]")
# A column with more distinct values than this holds neither classes nor ratings.
_MOST_CLASSES = 21
# A few stray values do not change the kind of label, so a rule needs to fit only this share.
_NEARLY_ALL = 0.98
# If more than this share of a label is empty, an empty value may mean a negative.
_OFTEN_EMPTY = 0.05

# Ratings have five stars or ten points, and count as positive from four fifths of their scale.
_MOST_STARS = 5
_MOST_POINTS = 10
_POSITIVE_POINTS = 8
_POSITIVE_STARS = 4
# Values above 1 are errors in a binary label if there are at most this many for each 1. More of them indicate counts.
_STRAY_VALUES_PER_POSITIVE = 0.05
# This share of the clicked items must be in their slates. The margin allows for incomplete logging.
_SHOWN_SHARE = 0.9


@dataclass(frozen=True, slots=True)
class Label:
    """The inferred label.

    section: The job's `label` section, or None if `explode` defines the label.
    target: The label of each sampled record (NaN if invalid), or None if records are slates.
    explode: The job's `explode` section, if records are slates.
    """

    column: ColumnProfile
    reason: str
    section: dict[str, Any] | None
    target: F64 | None = None
    explode: dict[str, Any] = field(default_factory=dict)

    @property
    def is_binary(self) -> bool:
        return (self.section or {}).get("loss") in (None, "logistic")


class _Rule(NamedTuple):
    """How a column's values become labels, and why. None leaves a key of `label` at its default."""

    reason: str
    positive_if: str | None = None
    loss: str | None = None


_POSITIVE_IF_FILLED = _Rule("filled only for positives", positive_if='!= ""')


def find_label_column(
    columns: Mapping[str, ColumnProfile], name: str | None, *, are_named: bool
) -> ColumnProfile:
    """Return the column that `name` means, or the obvious label. Raises InitError or NoLabelError.

    are_named: Whether the column names come from the data or the user.
    """
    everything = list(columns.values())
    if name is not None:
        partial_matches = [column for column in everything if name.lower() in column.words]
        try:
            return find_column(columns, name, "--label")
        except InitError:
            if len(partial_matches) == 1:
                return partial_matches[0]
            # Without a header, the user's name cannot match any column, so the label is guessed below.
            if are_named or name.isdecimal():
                raise

    named = _columns_with_label_names(everything)
    flags = [column for column in everything if len(column.values) == 2 and _is_flag(column)]
    candidates = named or _columns_with_label_values(everything, flags, are_named=are_named)
    if len(candidates) == 1:
        return candidates[0]

    suggestions = named or flags
    if suggestions:
        names = ", ".join(column.name for column in suggestions)
        raise InitError(
            f"the label is not obvious; give --label with a column such as {names}, or --model "
            "recommender for a log of positive events. For a list of items, give --online and --item"
        )
    raise NoLabelError(
        f"no column looks like a label; give --label with one of {', '.join(columns)}"
    )


def _columns_with_label_names(columns: Sequence[ColumnProfile]) -> list[ColumnProfile]:
    """Return the varying columns that are named like a label, or else like an action, or else like a rating."""
    varying = [column for column in columns if len(column.values) != 1]
    for words in (LABELS, ACTIONS, RATINGS):
        matches = [column for column in varying if has_outcome_name(column, words)]
        if matches:
            return matches
    return []


def _columns_with_label_values(
    columns: Sequence[ColumnProfile], flags: list[ColumnProfile], *, are_named: bool
) -> list[ColumnProfile]:
    """Return the lists of labeled items, or else the binary columns (`flags`) that are placed like a label."""
    slates = [column for column in columns if has_labeled_items(column)]
    if slates:
        return slates

    # Without a header, any flag may be the label. With one, a flag must be the only one, and the first or last column.
    first_or_last = [flag for flag in flags if flag in (columns[0], columns[-1])]
    if not are_named:
        return first_or_last or flags
    return first_or_last if len(flags) == 1 else []


def has_outcome_name(column: ColumnProfile, words: frozenset[str]) -> bool:
    """Return whether a column's name is one of `words`, apart from an affix as in is_click."""
    stem = [word for word in column.words if word not in _AFFIXES]
    return len(stem) == 1 and stem[0] in words


def may_be_rating(column: ColumnProfile) -> bool:
    """Return whether the values and a word of the name suggest a rating, as for book_rating."""
    if column.numbers is None or len(column.values) < 2 or not column.name_has_any_word(RATINGS):
        return False
    return _is_rating(column, np.unique(column.numbers[~np.isnan(column.numbers)]))


def infer_label(
    column: ColumnProfile,
    others: Sequence[ColumnProfile],
    positive_if: str | None,
    loss: str | None,
) -> Label:
    """Infer the label's rule or loss, unless they are given. Raises InitError or FeatureError."""
    if positive_if is None and loss is None and (slates := _infer_slate_label(column, others)):
        return slates
    if positive_if is not None and loss not in (None, "logistic"):
        raise InitError(f"--positive-if makes a binary label, so leave out --loss {loss}")
    if not column.values:
        raise InitError(f"the label {column.name} has no single values; give another --label")

    reason = "as given"
    if positive_if is None and loss in (None, "logistic"):
        reason, positive_if, guessed_loss = _infer_rule(column)
        if loss is not None and guessed_loss is not None:
            raise InitError(
                f"{column.name} is not binary; give a rule such as --positive-if '> 10'"
            )
        loss = guessed_loss

    section = {"column": column.name, "positive_if": positive_if, "loss": loss}
    section = {key: value for key, value in section.items() if value is not None}
    if loss not in (None, "logistic"):
        if column.numbers is None:
            raise InitError(f"--loss {loss} needs numbers, but {column.name} has other values")
        return Label(column, reason, section, column.numbers)

    target, _ = binary_labels(column.column, positive_if)
    if np.isnan(target).all():
        raise InitError(
            f"the rule {positive_if} fits no value of {column.name}; change --positive-if"
        )
    return Label(column, f"{reason}; {np.nanmean(target):.1%} positive", section, target)


def _is_flag(column: ColumnProfile) -> bool:
    return all(value.strip().lower() in {"-1", *NEGATIVE, *_POSITIVE} for value in column.values)


def _infer_rule(column: ColumnProfile) -> _Rule:
    empty_share = float(1 - column.present.mean())
    if column.is_id and len(column.values) > _MOST_CLASSES:
        if empty_share > _OFTEN_EMPTY:
            return _POSITIVE_IF_FILLED
        raise NoLabelError(f"{column.name} holds IDs, not labels; give --label with another column")
    if column.numbers is not None:
        return _number_rule(column, column.numbers, empty_share)

    has_classes = 1 < len(column.values) <= _MOST_CLASSES
    if empty_share > _OFTEN_EMPTY and not has_classes:
        return _POSITIVE_IF_FILLED
    return _Rule("strings", positive_if=_membership_rule(_positive_strings(column)))


def _number_rule(column: ColumnProfile, numbers: F64, empty_share: float) -> _Rule:
    values, counts = np.unique(numbers[~np.isnan(numbers)], return_counts=True)
    lowest = values[0]
    highest = values[-1]
    is_rating = _is_rating(column, values)

    # A column without zeros may leave its negatives empty, and have a constant or an amount for its positives.
    is_marker = len(values) == 1 and empty_share > _OFTEN_EMPTY
    is_sparse_amount = empty_share > 0.5 and not is_rating
    if lowest > 0 and (is_marker or is_sparse_amount):
        return _POSITIVE_IF_FILLED
    if _is_binary(values, counts):
        return _Rule("binary")
    if len(values) == 2:
        return _Rule("two values, of which the larger is positive", positive_if=f"> {lowest:.15g}")

    # The values alone cannot tell the codes of classes from ratings, grades or counts.
    may_be_classes = len(values) <= _MOST_CLASSES and not (values % 1).any()
    hint = ""
    if may_be_classes and not column.name_has_any_word(RATINGS):
        hint = f" (if its {len(values)} values are classes, give a rule such as --positive-if '== {highest:.15g}')"

    if is_rating:
        threshold = _POSITIVE_POINTS if highest > _MOST_STARS else _POSITIVE_STARS
        if not lowest < threshold <= highest:
            threshold = highest
        reason = f"ratings from {lowest:g} to {highest:g}{hint}"
        return _Rule(reason, positive_if=f">= {threshold:g}")

    is_mostly_zero = lowest == 0 and counts[0] >= 0.5 * counts.sum()
    if is_mostly_zero:
        return _Rule(
            "an amount that is mostly 0 (--loss poisson predicts the amount)", positive_if="> 0"
        )

    if lowest >= 0 and highest > 1:
        return _Rule(f"an amount, which the model predicts{hint}", loss="poisson")
    return _Rule(f"a number, which the model predicts{hint}", loss="squared")


def _is_rating(column: ColumnProfile, sorted_values: F64) -> bool:
    lowest = sorted_values[0]
    highest = sorted_values[-1]
    fits_scale = len(sorted_values) <= _MOST_CLASSES and lowest >= 0 and highest <= _MOST_POINTS
    has_usual_ends = lowest > 0 and highest in (_MOST_STARS, _MOST_POINTS)
    return bool(fits_scale and (has_usual_ends or column.name_has_any_word(RATINGS)))


def _is_binary(values: F64, counts: I64) -> bool:
    """Return whether nearly all numbers are 0 and 1, or -1 and 1, and are not counts of a rare event."""
    covered = max(counts[np.isin(values, (negative, 1))].sum() for negative in (0, -1))
    are_counts = counts[values > 1].sum() > _STRAY_VALUES_PER_POSITIVE * counts[values == 1].sum()
    return bool(covered >= _NEARLY_ALL * counts.sum() and not are_counts)


def _positive_strings(column: ColumnProfile) -> list[str]:
    """Return the values that mean a positive label. Raises InitError if that is unclear."""
    classes = {value.strip() for value in column.values}
    positive = {value for value in classes if value.lower() in _POSITIVE}
    negative = {
        value for value in classes if value.lower() in NEGATIVE or _NEGATED.match(value.lower())
    }
    known = positive | negative
    is_known = [value.strip() in known for value in column.values]
    are_understood = positive and column.counts[is_known].sum() >= _NEARLY_ALL * column.counts.sum()

    # If the known words do not cover the column, all but the negatives are positive, or else the rarer of two values.
    if negative and not are_understood:
        positive = classes - negative
    if not positive and len(classes) == 2:
        rarest = column.values[int(column.counts.argmin())]
        positive = {rarest.strip()}

    if not positive or len(classes) > _MOST_CLASSES:
        common = [column.values[code] for code in np.argsort(-column.counts, kind="stable")[:5]]
        raise InitError(
            f"cannot tell which values of {column.name} are positive, among {', '.join(common)}; "
            f"give a rule such as --positive-if '== {common[-1]}'"
        )
    return sorted(positive)


def _membership_rule(values: Sequence[str]) -> str:
    quoted = [f'"{value}"' if re.search(r"[,'\[\]]", value) else value for value in values]
    return f"== {quoted[0]}" if len(quoted) == 1 else f"in [{', '.join(quoted)}]"


def _infer_slate_label(column: ColumnProfile, others: Sequence[ColumnProfile]) -> Label | None:
    """Return the label of a log that lists the items shown in each record, or None for any other log."""
    entries = _all_entries(column)
    are_flags = {entry.lower() for entry in entries} <= {"0", "1", "-1", "true", "false"}
    if are_flags and not column.is_list:
        return None

    lists = [other for other in others if other.is_list and max(map(len, other.lists)) > 1]
    if has_labeled_items(column):
        mark = entries[0][-2]  # the hyphen or colon before the label, as in N12-0
        explode = _explode_section(column, lists) | {"label_after": mark}
        return Label(column, "each item ends with its label", section=None, explode=explode)

    # Items have more distinct values than their attributes, so try those lists first.
    for shown in sorted(lists, key=lambda other: -len(set(_all_entries(other)))):
        if are_flags and _list_lengths_match(column, shown):
            explode = _explode_section(shown, lists)
            explode["columns"][column.name] = column.name
            reason = f"a label for each item of {shown.name}"
            return Label(column, reason, {"column": column.name}, explode=explode)
        if not are_flags and _is_mostly_among(column, shown):
            explode = _explode_section(shown, lists) | {"positive_in": column.name}
            return Label(column, f"the positives among {shown.name}", section=None, explode=explode)

    if column.is_typed_list and max(map(len, column.lists)) > 1:
        raise InitError(
            f"{column.name} holds lists, but no other column lists these items as shown; give --label "
            "with the column of clicked items"
        )
    return None


def _all_entries(column: ColumnProfile) -> list[str]:
    return [entry for row in column.lists for entry in row]


def _is_mostly_among(clicked: ColumnProfile, shown: ColumnProfile) -> bool:
    records = zip(clicked.lists, shown.lists, strict=True)
    was_shown = [item in slate for clicks, slate in records for item in clicks]
    return sum(was_shown) >= _SHOWN_SHARE * len(was_shown)


def has_labeled_items(column: ColumnProfile) -> bool:
    """Return whether a column lists items with their labels, as in "N12-0 N7-1"."""
    entries = _all_entries(column) if column.is_list else []
    return bool(entries) and all(map(_LABELED_ITEM.fullmatch, entries))


def _list_lengths_match(first: ColumnProfile, other: ColumnProfile) -> bool:
    same = [len(a) == len(b) for a, b in zip(first.lists, other.lists, strict=True)]
    return sum(same) >= _NEARLY_ALL * len(same)


def _explode_section(shown: ColumnProfile, lists: Sequence[ColumnProfile]) -> dict[str, Any]:
    """Return an `explode` section for the shown items and the lists that describe them."""
    taken = {column.name for column in lists}
    columns = {"item" if "item" not in taken else shown.name: shown.name}
    # Lists of one fixed length may line up by chance.
    if len({len(items) for items in shown.lists}) > 1:
        columns |= {
            column.name: column.name
            for column in lists
            if column is not shown
            and column.separator == shown.separator
            and _list_lengths_match(column, shown)
        }

    separator = shown.separator or ("," if shown.is_stringified_list else None)
    return {"columns": columns} | ({} if separator is None else {"separator": separator})
