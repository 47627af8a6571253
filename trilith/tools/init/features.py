"""Infer the kind of feature that each column becomes, for `trilith init`, Model and its adapters."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.types as pt

from trilith.model.columns.arrow import as_lists, is_list, to_simplest_type
from trilith.model.columns.numbers import parse_numbers
from trilith.tools.init.columns import ITEM_WORDS, USER_WORDS, effect_size, word_set
from trilith.tools.init.event_time import DAY_US, HOUR_US
from trilith.tools.init.integers import EXACT, supported_kinds

if TYPE_CHECKING:
    from collections.abc import Container

    from trilith.base.arrays import F64
    from trilith.tools.init.columns import ColumnProfile
    from trilith.tools.init.event_time import TimeColumn

KINDS = ("categorical", "numeric", "multi_valued", "sequence", "weights", "text")
_POSITIONS = word_set("position pos slot")
# Filters need an item's attribute to have one kind. Its integers are numbers if it has such a name or many values.
MEASURES = word_set(
    "year price cost rating ratings stars score runtime pages votes reviews discount stock grams width date time "
    "min max timestamp at qty quantity preis prix precio prezzo prijs cena цена age count minutes duration weight"
)
_FEW = 24
_HUGE = 2**46  # a numeric input is clipped near this size
# Ends the reason for a kind that the data does not decide.
UNSURE = "; a guess, which --kind overrides"


@dataclass(frozen=True, slots=True)
class Feature:
    """An entry of the job's `features`, and the reason for its kind."""

    entry: dict[str, Any]
    reason: str

    @property
    def column(self) -> str:
        return str(self.entry.get("column", self.entry["name"]))


def kind_from_type(column: Any) -> tuple[dict[str, Any], bool]:
    """Return the kind that an Arrow column's type suggests, as an entry, and whether the type decides it."""
    kind = column.type
    if is_list(kind):
        sizes = np.diff(as_lists(to_simplest_type(column)).offsets)
        size = int(sizes.max(initial=1))
        if pt.is_floating(kind.value_type) and (sizes == size).sum() >= 0.9 * (sizes > 0).sum():
            return {"kind": "vector", "size": size}, True
        return {"kind": "multi_valued"}, True
    if pt.is_floating(kind) or pt.is_decimal(kind):
        return {"kind": "numeric"}, bool(
            np.nan_to_num(np.modf(parse_numbers(column).values)[0]).any()
        )
    return {"kind": "categorical"}, pt.is_dictionary(kind)


def exclusion_reason_by_name(name: str) -> str | None:
    """Return why a column's name rules it out as a default feature, or None."""
    if re.fullmatch(r"__index_level_\d+__|Unnamed: 0(\.\d+)?", name):
        return "it is the index that pandas stored"
    if re.search(r"(?i)propensity|(?<![a-z])pscore|^(sampled|greedy)_score$", name):
        return "it describes the logging policy, not the request"
    return None


def uselessness_reason(column: ColumnProfile, *, is_complete: bool) -> str | None:
    """Return why a column cannot help a model, or None if it may. `is_complete` describes the sample."""
    if column.is_nested or (column.has_objects and _is_prose(column)):
        return "it holds objects"
    if column.is_typed_list:
        return None if any(column.lists) else "it has no plain values"
    count = int(column.present.sum())
    distinct = len(column.values)
    if pt.is_binary(column.column.type) and 2 * count < len(column.column.drop_null()):
        return "it holds bytes that are not text"
    if not distinct:
        return "it is empty"
    if distinct == 1 and column.present.all():
        return "it is constant"
    if role := exclusion_reason_by_name(column.name):
        return role
    # IDs that recur in a large file may hardly repeat in a sample of it.
    recurs = distinct < (0.95 if is_complete else 0.998) * count
    if recurs or count < 10 or column.has_name_in(USER_WORDS | ITEM_WORDS):
        return None
    numbers = column.amounts
    if numbers is None:
        return None if column.is_list or _is_prose(column) else "it is a row ID"
    numbers = numbers[~np.isnan(numbers)]
    is_counter = abs(np.sign(np.diff(numbers)).mean()) > 0.9 or np.ptp(numbers) < 1.01 * count
    if column.is_id or ((numbers % 1 == 0).all() and (is_counter or np.median(numbers) > 1e12)):
        return "it is a row ID"
    return None


def infer_features(
    column: ColumnProfile, taken: Container[str], labels: F64 | None, *, may_recur: bool = False
) -> list[Feature]:
    """Return a column's features. Integers get each kind of supported_kinds(). `taken` has the names in use."""
    feature = infer_feature(column)
    if _evident_kind(column) or "in_requests" in feature.entry or column.amounts is None:
        return [feature]
    ids = Feature(infer_feature(column, "categorical").entry, f"{len(column.values):,} values")
    number = infer_feature(column, "numeric").entry
    kinds = supported_kinds(column.amounts, labels, may_recur=may_recur)
    if kinds == ["numeric"]:
        return [Feature(number, "integers that behave like quantities")]
    if kinds == ["categorical"] and not column.number_format:  # a unit shows a quantity
        return [ids]
    name = f"{ids.entry['name']}_number"
    while name in taken:
        name += "_"
    number |= {"name": name, "column": column.name, "ignore_invalid": True}  # IDs may be words
    return [ids, Feature(number, "the same integers as quantities")]


def infer_feature(column: ColumnProfile, kind: str | None = None) -> Feature:
    """Return one feature for a column. `kind` overrides the inferred kind."""
    reason = "as given"
    if kind is None:
        kind, reason = _evident_kind(column) or _guess_integer_kind(column)
    entry: dict[str, Any] = {"name": column.name, "kind": kind}
    if re.search(r"[{}@]", column.name) or len(column.name) > 100:
        entry |= {"name": "_".join(column.words)[:100] or "feature", "column": column.name}
    numbers = column.amounts
    if kind in ("multi_valued", "sequence", "weights"):
        if column.has_objects and not column.is_nested:
            # A CSV file needs a separator even for maps, and it must not split their keys.
            entry["separator"] = "\x1f" if "|" in "".join(column.values) else "|"
        elif not (column.is_typed_list or column.is_nested):
            # A CSV file needs a separator even for quoted values, which a comma could split.
            entry["separator"] = column.separator or ("|" if column.is_list else " ")
        is_certain = kind == "sequence" or column.has_objects or "." in "".join(column.entries)
        if kind == "weights" or (is_certain and column.has_weighted_ids):
            entry |= {"kind": kind.replace("weights", "multi_valued"), "weights": column.name}
    elif kind == "vector":
        entry["size"] = max(map(len, column.lists))
    elif kind == "numeric" and numbers is not None:
        entry |= {"number_format": column.number_format} if column.number_format else {}
        entry |= {"transform": "signed_log1p"} if _is_skewed(numbers[~np.isnan(numbers)]) else {}
    elif kind == "categorical" and column.numbers is not None and column.has_name_in(_POSITIONS):
        entry["in_requests"] = int(np.nanmin(column.numbers))
        reason = "a position; requests score all candidates at the top"
    return Feature(entry, reason)


def list_item_feature(name: str, column: ColumnProfile) -> Feature:
    """Return the feature for a list that `explode` splits into one value for each example."""
    is_measure = column.name_has_any_word(MEASURES) and all(map(str.isdecimal, column.entries))
    is_number = is_measure or has_fractions(column)
    entry = {"name": name, "kind": "numeric" if is_number else "categorical"}
    return Feature(entry, "one value for each item")


def time_of_week_features(times: TimeColumn, target: F64 | None) -> list[Feature]:
    """Return features for the hour and the weekday, if the label depends on them in the sample."""
    if target is None or not times.has_calendar_dates:
        return []
    known = (times.us >= 0) & ~np.isnan(target)
    found = []
    for kind, step_us, period in (("hour_of_day", HOUR_US, 24), ("day_of_week", DAY_US, 7)):
        explained, z = effect_size(times.us[known] // step_us % period, target[known])
        if times.span_us >= 2 * step_us * period and z > 5 and explained > 0.003:
            found.append(Feature({"name": kind, "kind": kind}, "the label varies with it"))
    return found


def _evident_kind(column: ColumnProfile) -> tuple[str, str] | None:
    """Return a column's kind and the reason for it, or None for integers that may be IDs or quantities."""
    distinct = f"{len(column.values):,} values"
    typed, is_decided = kind_from_type(column.column)
    if (column.is_list or column.has_objects) and column.has_weighted_ids:
        return "weights", "IDs with weights"
    if column.is_list:
        sizes = {len(row) for row in column.lists if row}
        is_printed = len(sizes) == 1 and has_fractions(column) and column.is_stringified_list
        if is_printed or typed["kind"] == "vector":
            return "vector", "lists of numbers of one length"
        return "multi_valued", "lists"
    numbers = column.amounts
    if numbers is None:
        if column.values and _is_prose(column):
            return "multi_valued", f"text, split into words (kind: text uses an encoder){UNSURE}"
        return typed["kind"], distinct
    is_padded = any(map(re.compile(r"0\d+").fullmatch, column.values[:1_000]))
    if not is_decided and (column.is_id or is_padded):
        return "categorical", f"IDs, {distinct}"
    given = numbers[~np.isnan(numbers)]
    if (given % 1 != 0).any() or pt.is_duration(column.column.type):
        return "numeric", f"numbers from {given.min():g} to {given.max():g}"
    if np.median(np.abs(np.unique(given))) > _HUGE:
        return "categorical", f"hashed IDs, {distinct}"
    # A numeric feature would reject a level such as "5+", and adds nothing to a flag.
    words = len(np.unique(column.codes[column.present & np.isnan(numbers)]))
    if len(column.values) <= (_FEW if words > len(column.missing_markers) else 2):
        return "categorical", distinct + (UNSURE if typed["kind"] == "numeric" else "")
    return None


def _guess_integer_kind(column: ColumnProfile) -> tuple[str, str]:
    if column.name_has_any_word(MEASURES):
        return "numeric", "quantities"
    if len(column.values) > _FEW and np.nanmedian(np.abs(np.asarray(column.amounts))) < EXACT:
        return "numeric", f"integers{UNSURE}"
    doubt = UNSURE if pt.is_floating(column.column.type) else ""
    return "categorical", f"{len(column.values):,} values{doubt}"


def has_fractions(column: ColumnProfile) -> bool:
    is_numeric = all(re.fullmatch(r"-?[\d.]+(e[-+]?\d+)?", value) for value in column.entries)
    return is_numeric and any("." in value for value in column.entries)


def _is_prose(column: ColumnProfile) -> bool:
    words = np.mean([len(value.split()) for value in column.values[:1_000]])
    return bool(words >= 3 and len(column.values) > 0.2 * column.present.sum())


def _is_skewed(numbers: F64) -> bool:
    low, median, high = np.quantile(numbers, [0.25, 0.5, 0.75])
    largest = np.abs(numbers).max()
    return bool(largest > 1e9 or (largest > 20 and numbers.max() - median > 8 * (high - low)))
