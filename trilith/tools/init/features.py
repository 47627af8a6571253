"""Infer the kind of feature that each column becomes, for `trilith init`, Model and its adapters.

infer_features() is the one rule, and its arguments are all that differs between them (docs/design/library.md#inference).

A column's profile has its distinct `values`, their `counts`, and the `words` of its name. For each record, it has
`present`, `codes` (the index in `values`, or -1 if missing) and `numbers` (None unless the column is numeric).
`amounts` is like `numbers`, but also reads values with a unit, such as "74 kW", for which `number_format` is set.

A profile also describes the form of the values:

    is_typed_list: Arrow's type is a list.
    is_list: The values are typed lists, or strings such as "['a', 'b']" (`is_stringified_list`) or "a|b".
    is_nested: Arrow's type is nested but no list, such as a struct or a map.
    has_objects: The column is nested, or has strings such as '{"a": 1}'.
    lists, entries: The first records as lists of strings, and the first lists' strings in one flat list.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow.types as pt

from trilith.model.columns.arrow import as_lists
from trilith.tools.init.columns import ITEM_WORDS, USER_WORDS, effect_size, word_set
from trilith.tools.init.event_time import DAY_US, HOUR_US
from trilith.tools.init.exclusions import ExcludedColumn, Exclusion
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
# Integers with at most this many distinct values may be the levels of a category.
_FEW = 24
# A column with fewer values than this may be distinct by chance.
_FEWEST_ROW_IDS = 10
# A column with a longer name gets a feature with a shortened name.
_LONGEST_NAME = 100
# A time feature needs an effect that is clearly beyond chance.
_LEAST_Z_SCORE = 5
# An effect matters if it explains this share of the variance of the labels.
_LEAST_EXPLAINED = 0.003
_HUGE = 2**46  # a numeric input is clipped near this size
# Ends the reason for a kind that the data does not decide.
_GUESS_SUFFIX = "; a guess, which --kind overrides"
_LEADING_ZEROS = re.compile(r"0\d+")
_VECTOR_REASON = "lists of numbers of one length"

# Lists of floats are vectors if this share of them has the full size. The others may be damaged.
_FULL_VECTOR_SHARE = 0.9
# The least share of distinct values in a row ID. IDs that recur in a large file may hardly repeat in a sample of it.
_ROW_ID_SHARE = 0.95
_SAMPLED_ROW_ID_SHARE = 0.998
# Integers identify rows if nearly all steps go in one direction, their range has hardly any gaps, or they are too large
# for amounts.
_SORTED_TREND = 0.9
_CONSECUTIVE_RANGE_PER_VALUE = 1.01
_HUGE_ID = 1e12
# The first values of a column suffice to recognize leading zeros and prose.
_PROBED_VALUES = 1_000
# The names of categories have fewer words than prose, and fewer of them are distinct.
_PROSE_WORDS = 3
_PROSE_DISTINCT_SHARE = 0.2
# A long tail ends this many interquartile ranges above the median.
_TAIL_RANGES = 8
# Small numbers need no compression even with such a tail.
_SMALL_NUMBER = 20

# ASCII's unit separator suits any list, because ordinary text does not contain it.
UNIT_SEPARATOR = "\x1f"


@dataclass(frozen=True, slots=True)
class Feature:
    """An entry of the job's `features`, and the reason for its kind.

    is_guess: Whether the data leaves the kind in doubt.
    rejected_kind: The kind that the column's name or values suggest, if the feature has that of its type instead.
    """

    entry: dict[str, Any]
    reason: str
    is_guess: bool = False
    rejected_kind: str | None = None

    @classmethod
    def guessed(cls, entry: dict[str, Any], reason: str) -> Feature:
        return cls(entry, reason + _GUESS_SUFFIX, is_guess=True)

    @property
    def column(self) -> str:
        return str(self.entry.get("column", self.entry["name"]))


class _KindChoice(NamedTuple):
    kind: str
    reason: str
    is_guess: bool = False


def _kind_from_type(column: ColumnProfile) -> dict[str, Any]:
    """Return the settings that a column's Arrow type implies."""
    arrow_type = column.column.type
    if column.is_typed_list:
        sizes = np.diff(as_lists(column.column).offsets)
        size = int(sizes.max(initial=1))
        have_one_size = (sizes == size).sum() >= _FULL_VECTOR_SHARE * (sizes > 0).sum()
        if pt.is_floating(arrow_type.value_type) and have_one_size:
            return {"kind": "vector", "size": size}
        return {"kind": "multi_valued"}

    is_float = pt.is_floating(arrow_type) or pt.is_decimal(arrow_type)
    return {"kind": "numeric" if is_float and not column.is_dictionary else "categorical"}


def exclude_if_useless(column: ColumnProfile, *, is_complete: bool) -> ExcludedColumn | None:
    """Return why a column cannot help a model, or None if it may. `is_complete` describes the sample."""
    name = column.name
    if unreadable := exclude_unreadable(column):
        return unreadable
    if column.is_typed_list:
        if any(column.lists) or column.is_open_list:
            return None
        return ExcludedColumn(name, Exclusion.UNREADABLE, "it has no plain values")

    if not column.values:
        return ExcludedColumn(name, Exclusion.UNINFORMATIVE, "it is empty")
    if len(column.values) == 1 and column.present.all():
        return ExcludedColumn(name, Exclusion.UNINFORMATIVE, "it is constant")
    return exclude_by_name(name) or exclude_row_id(column, is_complete=is_complete)


def exclude_unreadable(column: ColumnProfile) -> ExcludedColumn | None:
    """Return the exclusion of a column of objects or of bytes that are not text, or None."""
    if column.is_nested or (column.has_objects and _is_prose(column)):
        return ExcludedColumn(column.name, Exclusion.UNREADABLE, "it holds objects")

    # A value is not `present` if its bytes cannot be decoded.
    has_bytes = pt.is_binary(column.column.type)
    if has_bytes and 2 * column.present.sum() < len(column.column.drop_null()):
        return ExcludedColumn(column.name, Exclusion.UNREADABLE, "it holds bytes that are not text")
    return None


def exclude_by_name(name: str) -> ExcludedColumn | None:
    """Return why a column's name rules it out as a default feature, or None."""
    if re.fullmatch(r"__index_level_\d+__|Unnamed: 0(\.\d+)?", name):
        reason = "it is the index that pandas stored"
    elif re.search(r"(?i)propensity|(?<![a-z])pscore|^(sampled|greedy)_score$", name):
        reason = "it describes the logging policy, not the request"
    else:
        return None
    return ExcludedColumn(name, Exclusion.UNINFORMATIVE, reason)


def exclude_row_id(column: ColumnProfile, *, is_complete: bool) -> ExcludedColumn | None:
    """Return the exclusion of a column that identifies rows, or None. `is_complete` describes the sample."""
    if _is_row_id(column, is_complete=is_complete):
        return ExcludedColumn(column.name, Exclusion.ROW_ID, "it is a row ID")
    return None


def _is_row_id(column: ColumnProfile, *, is_complete: bool) -> bool:
    """Return whether nearly every record has its own value, which is neither a quantity nor a text."""
    count = int(column.present.sum())
    distinct_share = _ROW_ID_SHARE if is_complete else _SAMPLED_ROW_ID_SHARE
    recurs = len(column.values) < distinct_share * count
    if recurs or count < _FEWEST_ROW_IDS or column.has_name_in(USER_WORDS | ITEM_WORDS):
        return False
    if column.amounts is None:
        # Typed numbers have no `amounts` if many of them are infinite.
        return not (column.is_typed_number or column.is_list or _is_prose(column))
    if column.is_id:
        return True

    numbers = column.amounts[~np.isnan(column.amounts)]
    are_integers = (numbers % 1 == 0).all()
    are_sorted = abs(np.sign(np.diff(numbers)).mean()) > _SORTED_TREND
    are_consecutive = np.ptp(numbers) < _CONSECUTIVE_RANGE_PER_VALUE * count
    are_huge = np.median(numbers) > _HUGE_ID
    return bool(are_integers and (are_sorted or are_consecutive or are_huge))


def infer_features(
    column: ColumnProfile,
    taken: Container[str] | None,
    labels: F64 | None,
    *,
    is_stream_start: bool = False,
    is_fixed: bool = False,
) -> list[Feature]:
    """Return a column's features: usually one, but two for integers that act both as IDs and as quantities.

    taken: The names that a second feature must avoid, or None if the model gives each column one role.
    labels: Each record's label, if known.
    is_stream_start: Whether the sample is only the first batch of a stream, which may be a single record.
    is_fixed: Whether the user's other settings, such as a cross, may rely on the kind of the column's type.
    """
    feature = infer_feature(column, labels=labels)
    if is_fixed:
        return [_feature_by_type(column, feature)]

    is_ambiguous = _evident_kind(column) is None and "in_requests" not in feature.entry
    if is_ambiguous and taken is not None:
        return _integer_features(column, taken, labels, is_stream_start=is_stream_start)

    # A guess can be wrong for the rest of a stream, or for the column's role, so the type is better evidence.
    if feature.is_guess and (is_stream_start or taken is None):
        return [_feature_by_type(column, feature)]
    return [feature]


def _feature_by_type(column: ColumnProfile, inferred: Feature) -> Feature:
    """Return the feature that a column's type implies, in place of the one that its name and values suggest."""
    if column.is_open_list:
        return inferred

    settings = _kind_from_type(column)
    kind = inferred.entry["kind"]
    # Fractions are floats, even if the file's format, a unit or a bad cell has made strings of them.
    if kind == "numeric" and _has_fraction(column.amounts) and not column.has_quoted_numbers:
        settings = {"kind": kind}
        if column.number_format:
            settings["number_format"] = column.number_format

    is_flag = kind == "categorical" and len(column.values) <= 2  # it works as either kind
    rejected_kind = None if is_flag or kind == settings["kind"] else kind
    return Feature(_naming(column) | settings, "its type", rejected_kind=rejected_kind)


def _integer_features(
    column: ColumnProfile, taken: Container[str], labels: F64 | None, *, is_stream_start: bool
) -> list[Feature]:
    """Return the features that the sample supports for integers, which may be IDs, quantities or both."""
    ids = Feature(infer_feature(column, "categorical").entry, f"{len(column.values):,} values")
    number = infer_feature(column, "numeric", labels).entry
    kinds = supported_kinds(np.asarray(column.amounts), labels, is_stream_start=is_stream_start)
    if kinds == ["numeric"]:
        return [Feature(number, "integers that behave like quantities")]
    if kinds == ["categorical"] and not column.number_format:  # a unit shows a quantity
        return [ids]

    name = f"{ids.entry['name']}_number"
    while name in taken:
        name += "_"
    number |= {"name": name, "column": column.name, "ignore_invalid": True}  # IDs may be words
    return [ids, Feature(number, "the same integers as quantities")]


def infer_feature(
    column: ColumnProfile, kind: str | None = None, labels: F64 | None = None
) -> Feature:
    """Return one feature for a column. `kind` overrides the inferred kind, and `labels` has each record's label."""
    if kind is None:
        choice = _evident_kind(column) or _guess_integer_kind(column)
    else:
        choice = _KindChoice(kind, "as given")
    kind = choice.kind

    entry = {"name": column.name, "kind": kind} | _naming(column)
    if kind in ("multi_valued", "sequence", "weights"):
        entry |= _list_settings(column, kind)
    elif kind == "vector":
        entry["size"] = _kind_from_type(column).get("size") or max(map(len, column.lists))
    elif kind == "numeric" and column.amounts is not None:
        if column.number_format:
            entry["number_format"] = column.number_format
        if _needs_logarithm(column.amounts, labels):
            entry["transform"] = "signed_log1p"
    elif kind == "categorical" and column.numbers is not None and column.has_name_in(_POSITIONS):
        entry["in_requests"] = int(np.nanmin(column.numbers))
        return Feature(entry, "a position; requests score all candidates at the top")

    if choice.is_guess:
        return Feature.guessed(entry, choice.reason)
    return Feature(entry, choice.reason)


def _naming(column: ColumnProfile) -> dict[str, Any]:
    """Return a feature's `name`, and also its `column` if the column's name is invalid for a feature."""
    if not re.search(r"[{}@]", column.name) and len(column.name) <= _LONGEST_NAME:
        return {"name": column.name}
    shortened = "_".join(column.words)[:_LONGEST_NAME] or "feature"
    return {"name": "other_entries" if column.is_open_list else shortened, "column": column.name}


def _list_settings(column: ColumnProfile, kind: str) -> dict[str, str]:
    """Return the separator and the weights of a list. The kind `weights` is a weighted `multi_valued`."""
    settings = {}
    # A CSV file needs a separator for every list feature, even if its values need no splitting.
    if column.has_objects and not column.is_nested:
        # For maps such as '{"a": 1}', the separator must not occur in a key.
        settings["separator"] = UNIT_SEPARATOR if "|" in "".join(column.values) else "|"
    elif not (column.is_typed_list or column.is_nested):
        # Strings such as "a;b" have their own separator. "['a', 'b']" gets a bar, because a comma could split its
        # quoted values, and a text such as "red shoes" gets a space.
        default = "|" if column.is_list else " "
        settings["separator"] = column.separator or default

    # A plain list needs fractions, as in sports:0.7, because an entry such as brand:17 may be one ID.
    may_have_weights = kind == "sequence" or column.has_objects or "." in "".join(column.entries)
    if kind == "weights":
        settings |= {"kind": "multi_valued", "weights": column.name}
    elif may_have_weights and column.has_weighted_ids:
        settings["weights"] = column.name
    return settings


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
    features = []
    for kind, step_us, period in (("hour_of_day", HOUR_US, 24), ("day_of_week", DAY_US, 7)):
        explained, z_score = effect_size(times.us[known] // step_us % period, target[known])
        has_two_cycles = times.span_us >= 2 * step_us * period
        if has_two_cycles and z_score > _LEAST_Z_SCORE and explained > _LEAST_EXPLAINED:
            features.append(Feature({"name": kind, "kind": kind}, "the label varies with it"))
    return features


def _evident_kind(column: ColumnProfile) -> _KindChoice | None:
    """Return a column's kind, or None for integers that may be IDs or quantities."""
    if column.is_open_list:
        kind = "weights" if "entries" in column.words else "multi_valued"
        return _KindChoice(kind, "the indices without their own column, including new ones")
    typed_kind = _kind_from_type(column)["kind"]
    if typed_kind == "vector":
        return _KindChoice("vector", _VECTOR_REASON)
    if (column.is_list or column.has_objects) and column.has_weighted_ids:
        return _KindChoice("weights", "IDs with weights")
    if not column.is_list and column.amounts is not None:
        return _evident_number_kind(column, column.amounts)

    if column.is_list:
        sizes = {len(row) for row in column.lists if row}
        is_printed_vector = len(sizes) == 1 and has_fractions(column) and column.is_stringified_list
        if is_printed_vector:
            return _KindChoice("vector", _VECTOR_REASON)
        return _KindChoice("multi_valued", "lists")

    # A list feature rejects objects, so they stay whole.
    if column.values and not column.has_objects and _is_prose(column):
        reason = "text, split into words (kind: text uses an encoder)"
        return _KindChoice("multi_valued", reason, is_guess=True)
    return _KindChoice(typed_kind, f"{len(column.values):,} values")


def _evident_number_kind(column: ColumnProfile, numbers: F64) -> _KindChoice | None:
    """Return the kind of a numeric column, or None for integers that may be IDs or quantities."""
    distinct = f"{len(column.values):,} values"
    is_float = _kind_from_type(column)["kind"] == "numeric"
    has_fraction = _has_fraction(numbers)
    if _has_evident_ids(column, is_float=is_float, has_fraction=has_fraction):
        return _KindChoice("categorical", f"IDs, {distinct}")

    present = numbers[~np.isnan(numbers)]
    if has_fraction or pt.is_duration(column.column.type):
        return _KindChoice("numeric", f"numbers from {present.min():g} to {present.max():g}")
    if np.median(np.abs(np.unique(present))) > _HUGE:
        return _KindChoice("categorical", f"hashed IDs, {distinct}")

    # A numeric feature would reject a level such as "5+", and adds nothing to a flag.
    distinct_non_numbers = len(np.unique(column.codes[column.present & np.isnan(numbers)]))
    # Markers of a missing number, such as "?", are among the non-numbers, but are no levels.
    has_other_strings = distinct_non_numbers > len(column.missing_markers)
    has_levels = has_other_strings and len(column.values) <= _FEW
    is_flag = len(column.values) <= 2
    if has_levels or is_flag:
        return _KindChoice("categorical", distinct, is_guess=is_float)
    return None


def _has_evident_ids(column: ColumnProfile, *, is_float: bool, has_fraction: bool) -> bool:
    """Return whether the name, the spelling or the type of a numeric column shows that it holds IDs."""
    has_leading_zeros = any(map(_LEADING_ZEROS.fullmatch, column.values[:_PROBED_VALUES]))
    has_typed_fractions = is_float and has_fraction
    if (column.is_id or has_leading_zeros) and not has_typed_fractions:
        return True

    # A table that could have stored numbers marks IDs by storing them as categories, or as strings of digits.
    if not column.has_types:
        return False
    has_id_type = column.is_dictionary or (column.has_quoted_numbers and not has_fraction)
    return has_id_type and not column.number_format


def _guess_integer_kind(column: ColumnProfile) -> _KindChoice:
    """Guess the kind of integers without labels. A numeric input holds only those below EXACT exactly."""
    if column.name_has_any_word(MEASURES):
        return _KindChoice("numeric", "quantities")
    if len(column.values) > _FEW and np.nanmedian(np.abs(np.asarray(column.amounts))) < EXACT:
        return _KindChoice("numeric", "integers", is_guess=True)
    is_float = pt.is_floating(column.column.type)
    return _KindChoice("categorical", f"{len(column.values):,} values", is_guess=is_float)


def _has_fraction(numbers: F64 | None) -> bool:
    return numbers is not None and bool((numbers[np.isfinite(numbers)] % 1 != 0).any())


def has_fractions(column: ColumnProfile) -> bool:
    """Return whether all entries of a column's lists are numbers, and some have a decimal point."""
    is_numeric = all(re.fullmatch(r"-?[\d.]+(e[-+]?\d+)?", value) for value in column.entries)
    return is_numeric and any("." in value for value in column.entries)


def _is_prose(column: ColumnProfile) -> bool:
    """Return whether the values have several words, and repeat less than the names of categories do."""
    words = np.mean([len(value.split()) for value in column.values[:_PROBED_VALUES]])
    return bool(
        words >= _PROSE_WORDS and len(column.values) > _PROSE_DISTINCT_SHARE * column.present.sum()
    )


def _needs_logarithm(numbers: F64, labels: F64 | None) -> bool:
    """Return whether numbers would be clipped, or have a long tail that the labels do not follow."""
    present = numbers[~np.isnan(numbers)]
    if np.abs(present).max() > _HUGE:
        return True
    if not _has_long_tail(present):
        return False
    return labels is None or not _is_linear(numbers, labels)


def _is_linear(numbers: F64, labels: F64) -> bool:
    """Return whether the labels are amounts that follow the numbers more closely than their logarithms."""
    known = np.isfinite(numbers) & np.isfinite(labels)
    numbers = numbers[known]
    labels = labels[known]
    if len(np.unique(labels)) <= 2 or not np.ptp(numbers):
        return False

    logarithms = np.sign(numbers) * np.log1p(np.abs(numbers))
    correlations_with_labels = np.corrcoef([labels, numbers, logarithms])[0]
    _, explained_by_numbers, explained_by_logarithms = correlations_with_labels**2
    return bool(explained_by_numbers - explained_by_logarithms > _LEAST_EXPLAINED)


def _has_long_tail(numbers: F64) -> bool:
    """Return whether the numbers have a tail of many interquartile ranges."""
    low, median, high = np.quantile(numbers, [0.25, 0.5, 0.75])
    largest = np.abs(numbers).max()
    return bool(largest > _SMALL_NUMBER and numbers.max() - median > _TAIL_RANGES * (high - low))
