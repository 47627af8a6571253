"""Infer the kind of feature that each column becomes, for `trilith init`, Model and its adapters."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.types as pt

from trilith.model.columns.arrow import as_lists, is_list, to_simplest_type
from trilith.model.columns.numbers import parse_numbers
from trilith.tools.init.columns import (
    ITEM_WORDS,
    USER_WORDS,
    effect_size,
    normalized_ranks,
    word_set,
)
from trilith.tools.init.event_time import DAY_US, HOUR_US

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.tools.init.columns import ColumnProfile
    from trilith.tools.init.event_time import TimeColumn

KINDS = ("categorical", "numeric", "multi_valued", "text")
_QUANTITIES = word_set(
    "count counts cnt num n total sum age price cost amount days minutes seconds hours ms duration length "
    "size distance score rate ratio views clicks visits quantity qty income balance weight height"
)
_CATEGORIES = word_set(
    "type category cat class group country region city device os app channel brand"
)
_LAST_OF_IDS = _CATEGORIES | {"num", "i"}
_HASHES = word_set("hash hashed gtin ean upc barcode isbn")
_POSITIONS = word_set("position pos slot")
# An integer column with at most this many values is treated as categorical.
_FEW = 24
# Hashes of 48 or more bits are mostly larger than this, and quantities rarely are, whatever their name.
_HUGE = 2**46
# Ends the reason for a kind that the data does not decide.
UNSURE = "; a guess, which --kind overrides"


@dataclass(frozen=True, slots=True)
class Feature:
    """An entry of the job's `features`, and the reason for its kind."""

    entry: dict[str, Any]
    reason: str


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
    return {"kind": "categorical"}, pt.is_dictionary(kind) or pt.is_nested(kind)


def exclusion_reason_by_name(name: str) -> str | None:
    """Return why a column's name rules it out as a default feature, or None."""
    if re.fullmatch(r"__index_level_\d+__|Unnamed: 0(\.\d+)?", name):
        return "it is the index that pandas stored"
    if re.search(r"(?i)propensity|(?<![a-z])pscore|^(sampled|greedy)_score$", name):
        return "it describes the logging policy, not the request"
    return None


def uselessness_reason(column: ColumnProfile, *, is_complete: bool) -> str | None:
    """Return why a column cannot help a model, or None if it may. `is_complete` describes the sample."""
    if column.is_nested:
        return "it holds objects"
    if column.is_typed_list:
        return None if column.has_integer_lists or any(column.lists) else "it has no plain values"
    count, distinct = int(column.present.sum()), len(column.values)
    if pt.is_binary(column.column.type) and 2 * count < len(column.column.drop_null()):
        return "it holds bytes that are not text"
    if not distinct:
        return "it is empty"
    if distinct == 1 and column.present.all():
        return "it is constant"
    if role := exclusion_reason_by_name(column.name):
        return role
    # IDs that recur in a large file may hardly repeat in a sample of it.
    if (
        distinct < (0.95 if is_complete else 0.998) * count
        or count < 10
        or column.has_name_in(USER_WORDS | ITEM_WORDS)
    ):
        return None
    numbers = column.numbers
    if numbers is None:
        return None if column.is_list or _is_prose(column) else "it is a row ID"
    numbers = numbers[~np.isnan(numbers)]
    is_counter = (np.diff(numbers) > 0).mean() > 0.95 or np.ptp(numbers) < 1.01 * count
    if column.is_id or ((numbers % 1 == 0).all() and (is_counter or np.median(numbers) > 1e12)):
        return "it is a row ID"
    return None


def infer_feature(column: ColumnProfile, target: F64 | None, kind: str | None = None) -> Feature:
    """Return the feature for a column. `target` holds the labels, and `kind` overrides the inferred kind."""
    reason = "as given"
    if kind is None:
        kind, reason = _infer_kind(column, target)
    entry: dict[str, Any] = {"name": column.name, "kind": kind}
    if re.search(r"[{}@]", column.name) or len(column.name) > 100:
        entry |= {"name": "_".join(column.words)[:100] or "feature", "column": column.name}
    numbers = column.numbers
    if kind == "multi_valued":
        separator = column.list_separator if column.is_list else " "
        entry |= {} if separator is None else {"separator": separator}
    elif kind == "vector":
        entry["size"] = max(map(len, column.lists))
    elif kind == "numeric" and numbers is not None and _is_skewed(numbers[~np.isnan(numbers)]):
        entry["transform"] = "signed_log1p"
    elif kind == "categorical" and numbers is not None and column.has_name_in(_POSITIONS):
        entry["in_requests"] = int(np.nanmin(numbers))
        reason = "a position; requests score all candidates at the top"
    return Feature(entry, reason)


def list_item_feature(name: str, column: ColumnProfile, *, is_item: bool) -> Feature:
    """Return the feature for a list that `explode` splits into one value for each example."""
    if is_item:
        return Feature({"name": name, "kind": "categorical"}, f"each item of {column.name}")
    is_number = _has_fractions(column) or (
        column.name_has_any_word(_QUANTITIES)
        and all(value.isdecimal() for row in column.lists for value in row)
    )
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


def _infer_kind(column: ColumnProfile, target: F64 | None) -> tuple[str, str]:
    distinct = f"{len(column.values):,} values"
    typed, is_decided = kind_from_type(column.column)
    if column.is_list:
        sizes = set() if column.has_integer_lists else {len(row) for row in column.lists if row}
        is_printed = len(sizes) == 1 and _has_fractions(column) and column.list_separator is None
        if is_printed or typed["kind"] == "vector":
            return "vector", "lists of numbers of one length"
        return "multi_valued", "lists"
    numbers = column.numbers
    if numbers is None:
        if column.values and _is_prose(column):
            return "multi_valued", f"text, split into words (kind: text uses an encoder){UNSURE}"
        return typed["kind"], distinct
    is_padded = any(map(re.compile(r"0\d+").fullmatch, column.values[:1_000]))
    if not is_decided and (column.is_id or is_padded):
        return "categorical", f"IDs, {distinct}"
    given = numbers[~np.isnan(numbers)]
    spread = f"from {given.min():g} to {given.max():g}"
    if (given % 1 != 0).any() or pt.is_duration(column.column.type):
        return "numeric", f"numbers {spread}"
    is_quantity = _has_quantity_name(column) and np.median(np.abs(np.unique(given))) < _HUGE
    if not is_quantity and _are_hashes(column, given):
        return "categorical", f"hashed IDs, {distinct}"
    if is_quantity and len(column.values) > 2:
        return "numeric", f"quantities {spread}"
    if target is not None and _is_better_as_category(numbers, target):
        return "categorical", f"integers that behave like IDs, {distinct}"
    if (
        len(column.values) <= _FEW
        or column.name_has_any_word(_CATEGORIES)
        or (pt.is_integer(column.column.type) and re.fullmatch(r"C\d+", column.name))  # Criteo's
        or _are_irregular_integers(given)
    ):
        return "categorical", distinct + (UNSURE if typed["kind"] == "numeric" else "")
    return "numeric", f"integers {spread}{UNSURE}"


def _has_quantity_name(column: ColumnProfile) -> bool:
    # Criteo's counts are I1 to I13. In other names, "i" usually means the item.
    if re.fullmatch(r"[Ii]_?\d+", column.name):
        return True
    return column.name_has_any_word(_QUANTITIES) and column.words[-1] not in _LAST_OF_IDS


def _are_hashes(column: ColumnProfile, numbers: F64) -> bool:
    """Return whether integers are spread evenly over 31 or more bits, unlike amounts and times."""
    sizes = np.abs(np.unique(numbers))
    low, median, high = np.quantile(sizes, [0.1, 0.5, 1])
    return bool(median > max(5e8, high / 4) and low < high / 3) or column.name_has_any_word(_HASHES)


def _are_irregular_integers(numbers: F64) -> bool:
    """Return whether neighboring integers are far apart, or unrelated in their frequency."""
    values, counts = np.unique(numbers, return_counts=True)
    # For a smooth distribution, each term is chi-squared with a median of 0.45.
    terms = np.diff(counts) ** 2 / (counts[1:] + counts[:-1])
    is_sparse = values[0] >= 10_000 and np.median(np.diff(values)) > 10 and counts.mean() > 3
    return bool(is_sparse or np.median(terms) > 2)


def _is_better_as_category(numbers: F64, target: F64) -> bool:
    """Return whether single integers explain the label far better than ranges of them do."""
    known = np.isfinite(numbers + target)
    values, codes = np.unique(numbers[known], return_inverse=True)
    if len(values) < 8:
        return False
    bins = (normalized_ranks(numbers[known]) * np.clip(len(values) // 4, 3, 16)).astype(np.int64)
    explained, z = effect_size(codes, target[known])
    return z > 5 and explained > max(0.01, 2 * effect_size(bins, target[known])[0])


def _has_fractions(column: ColumnProfile) -> bool:
    values = [value for row in column.lists[:200] for value in row]
    is_numeric = all(re.fullmatch(r"-?[\d.]+(e[-+]?\d+)?", value) for value in values)
    return is_numeric and any("." in value for value in values)


def _is_prose(column: ColumnProfile) -> bool:
    words = np.mean([len(value.split()) for value in column.values[:1_000]])
    return bool(words >= 3 and len(column.values) > 0.2 * column.present.sum())


def _is_skewed(numbers: F64) -> bool:
    low, median, high = np.quantile(numbers, [0.25, 0.5, 0.75])
    largest = np.abs(numbers).max()
    return bool(largest > 1e9 or (largest > 20 and numbers.max() - median > 8 * (high - low)))
