"""Choose the label column, and infer how its values become labels."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.labeling.labels import binary_labels
from trilith.tools.init.columns import find_column, word_set
from trilith.tools.init.errors import InitError, NoLabelError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F64
    from trilith.tools.init.columns import ColumnProfile

LABELS = word_set("label labels target y outcome reward class")
ACTIONS = word_set(
    "click clicked clk isclick like liked purchase purchased bought buy converted conversion attributed "
    "ordered booked watched installed churn churned engaged"
)
RATINGS = word_set("rating ratings stars overall")
_PREFIXES = word_set("is has was did flag ids id item items article articles")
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
_MOST_CLASSES = 21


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


def find_label_column(
    columns: Mapping[str, ColumnProfile], name: str | None, *, are_named: bool
) -> ColumnProfile:
    """Return the column that `name` means, or the obvious label. Raises InitError or NoLabelError.

    are_named: Whether the column names come from the data or the user.
    """
    everything = list(columns.values())
    flags = [column for column in everything if len(column.values) == 2 and _is_flag(column)]
    ends = [column for column in flags if column in (everything[0], everything[-1])]
    if name is not None:
        partly = [column for column in everything if name.lower() in column.words]
        try:
            return find_column(columns, name, "--label")
        except InitError:
            if len(partly) == 1:
                return partly[0]
            if are_named or name.isdecimal():
                raise
    for words in (LABELS, ACTIONS, RATINGS):
        found = [
            column
            for column in everything
            if has_outcome_name(column, words) and len(column.values) != 1
        ]
        if len(found) == 1:
            return found[0]
        if found:
            flags = found
            break
    else:
        slates = [column for column in everything if has_labeled_items(column)]
        found = slates or (ends if len(flags) == 1 or not are_named else [])
        if not found and not are_named:
            found = flags
        if len(found) == 1:
            return found[0]
    if flags:
        names = ", ".join(column.name for column in flags)
        raise InitError(
            f"the label is not obvious; give --label with a column such as {names}, or --model "
            "recommender for a log of positive events. For a list of items, give --online and --item"
        )
    raise NoLabelError(
        f"no column looks like a label; give --label with one of {', '.join(columns)}"
    )


def has_outcome_name(column: ColumnProfile, words: frozenset[str]) -> bool:
    """Return whether a column's name is one of `words`, apart from an affix as in is_click."""
    own = [word for word in column.words if word not in _PREFIXES]
    return len(own) == 1 and own[0] in words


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
        positive_if, guessed, reason = _infer_rule(column)
        if loss is not None and guessed is not None:
            raise InitError(
                f"{column.name} is not binary; give a rule such as --positive-if '> 10'"
            )
        loss = guessed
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


def _infer_rule(column: ColumnProfile) -> tuple[str | None, str | None, str]:
    """Return the label's `positive_if` and `loss`, and the reason for them."""
    numbers = column.numbers
    empty = 1 - column.present.mean()
    if column.is_id and len(column.values) > _MOST_CLASSES:
        if empty > 0.05:
            return '!= ""', None, "filled only for positives"
        raise NoLabelError(f"{column.name} holds IDs, not labels; give --label with another column")
    if numbers is None:
        if empty > 0.05 and not 1 < len(column.values) <= _MOST_CLASSES:
            return '!= ""', None, "filled only for positives"
        return _string_rule(column), None, "strings"
    values, counts = np.unique(numbers[~np.isnan(numbers)], return_counts=True)
    # A few stray values do not change the kind of label.
    is_binary = any(
        counts[np.isin(values, (low, 1))].sum() >= 0.98 * counts.sum() for low in (0, -1)
    )
    is_rating = len(values) <= _MOST_CLASSES and values[0] >= 0 and values[-1] <= 10
    is_rating &= column.name_has_any_word(RATINGS) or (values[0] > 0 and values[-1] in (5, 10))
    if empty > 0.05 and values[0] > 0 and (len(values) == 1 or (empty > 0.5 and not is_rating)):
        return '!= ""', None, "filled only for positives"
    if is_binary and counts[values > 1].sum() <= 0.05 * counts[values == 1].sum():
        return None, None, "binary"
    if len(values) == 2:
        return f"> {values[0]:.15g}", None, "two values, of which the larger is positive"
    if is_rating:
        least = 8 if values[-1] > 5 else 4
        if not values[0] < least <= values[-1]:
            least = values[-1]
        return f">= {least:g}", None, f"ratings from {values[0]:g} to {values[-1]:g}"
    if values[0] == 0 and counts[0] >= 0.5 * counts.sum():
        return "> 0", None, "an amount that is mostly 0 (--loss poisson predicts the amount)"
    if values[0] >= 0 and values[-1] > 1:
        return None, "poisson", "an amount, which the model predicts"
    return None, "squared", "a number, which the model predicts"


def _string_rule(column: ColumnProfile) -> str:
    plain = {value.strip(): value.strip().lower() for value in column.values}
    positive = [value for value, low in plain.items() if low in _POSITIVE]
    negative = [value for value, low in plain.items() if low in NEGATIVE or _NEGATED.match(low)]
    known = {*positive, *negative}
    is_known = [value.strip() in known for value in column.values]
    are_known = positive and column.counts[is_known].sum() >= 0.98 * column.counts.sum()
    if negative and 1 < len(plain) <= _MOST_CLASSES and not are_known:
        positive = [value for value in plain if value not in negative]
    if not positive and len(plain) == 2:
        positive = [column.values[int(column.counts.argmin())].strip()]
    if not positive or len(plain) > _MOST_CLASSES:
        common = [column.values[at] for at in np.argsort(-column.counts, kind="stable")[:5]]
        raise InitError(
            f"cannot tell which values of {column.name} are positive, among {', '.join(common)}; "
            f"give a rule such as --positive-if '== {common[-1]}'"
        )
    quoted = [
        f'"{value}"' if re.search(r"[,'\[\]]", value) else value for value in sorted(positive)
    ]
    return f"== {quoted[0]}" if len(quoted) == 1 else f"in [{', '.join(quoted)}]"


def _infer_slate_label(column: ColumnProfile, others: Sequence[ColumnProfile]) -> Label | None:
    """Return the label of a log that lists the items shown in each record, or None for any other log."""
    own = column.lists
    flat = [item for items in own for item in items]
    is_flags = {value.lower() for value in flat} <= {"0", "1", "-1", "true", "false"}
    if is_flags and not column.is_list:
        return None
    lists = [other for other in others if other.is_list and max(map(len, other.lists)) > 1]
    if has_labeled_items(column):
        explode = _explode_section(column, lists) | {"label_after": flat[0][-2]}
        return Label(column, "each item ends with its label", section=None, explode=explode)
    for shown in sorted(
        lists, key=lambda column: -len({item for row in column.lists for item in row})
    ):
        pairs = list(zip(own, shown.lists, strict=True))
        if is_flags and _list_lengths_match(column, shown):
            explode = _explode_section(shown, lists)
            explode["columns"][column.name] = column.name
            reason = f"a label for each item of {shown.name}"
            return Label(column, reason, {"column": column.name}, explode=explode)
        among = sum(item in items for clicked, items in pairs for item in clicked)
        if not is_flags and flat and among >= 0.9 * len(flat):
            explode = _explode_section(shown, lists) | {"positive_in": column.name}
            return Label(column, f"the positives among {shown.name}", section=None, explode=explode)
    if column.is_typed_list and max(map(len, own)) > 1:
        raise InitError(
            f"{column.name} holds lists, but no other column lists these items as shown; give --label "
            "with the column of clicked items"
        )
    return None


def has_labeled_items(column: ColumnProfile) -> bool:
    """Return whether a column lists items with their labels, as in "N12-0 N7-1"."""
    flat = [item for items in column.lists for item in items] if column.is_list else []
    return bool(flat) and all(map(_LABELED_ITEM.fullmatch, flat))


def _list_lengths_match(first: ColumnProfile, other: ColumnProfile) -> bool:
    same = [len(a) == len(b) for a, b in zip(first.lists, other.lists, strict=True)]
    return sum(same) >= 0.98 * len(same)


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
