"""Infer the feature kind of one column of a Model's data (docs/design/library.md#inference).

Two opinions are combined. `by_type` is the kind that the column's Arrow type implies, and `guess` is the kind that
`trilith init` infers from its name and values. The guess wins, unless it is marked as uncertain (`is_guess`) or the
kind is fixed. A column of numbers that may also be IDs can get two features: a categorical one, and a `second`,
numeric one. An *entry* is a dict with the settings of one feature, such as {"kind": "numeric"}.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from trilith.ingest.sources.formats.sparse.column_names import is_open_list
from trilith.model.columns.numbers import parse_numbers
from trilith.tools.init.columns import ColumnProfile
from trilith.tools.init.event_time import parse_times
from trilith.tools.init.features import (
    exclusion_reason_by_name,
    infer_feature,
    infer_features,
    kind_from_type,
)

if TYPE_CHECKING:
    from trilith.api.model_keys import Keys

# This many values show whether a column holds times.
_TIME_SAMPLE_ROWS = 1_000
# The settings that a Model takes from the feature that `trilith init` infers.
_INFERRED_SETTINGS = ("kind", "size", "separator", "weights", "number_format")
# An earlier model's feature is reused only if it has no other settings.
_PLAIN_SETTINGS = {"name", "kind", "column", "transform", "number_format", "ignore_invalid"}


class ColumnKinds(NamedTuple):
    """The settings of a column's feature, followed by any further numeric features of that column."""

    entries: list[Keys]
    warning: str = ""


def infer_column_kinds(
    name: str, column: Any, taken: set[Any] | None, labels: Any, *, are_texts: bool, is_fixed: bool
) -> ColumnKinds:
    """Return the kinds that `trilith init` infers, or in doubt that of the column's type.

    taken: The names that a second feature must avoid, or None if the column can have only one.
    labels: Each row's label as a number, or None if it is unknown.
    are_texts: Whether the data stores all numbers as strings, as a CSV file does.
    is_fixed: Whether other settings may rely on the kind of the column's type.
    """
    if is_open_list(name):
        return ColumnKinds([infer_feature(ColumnProfile(name, column)).entry])

    by_type, is_decided = kind_from_type(column)
    if is_decided:  # the column holds lists, fractions or dictionary codes
        return ColumnKinds([by_type])
    profile = ColumnProfile(name, column)
    if profile.is_id and by_type["kind"] != "numeric":
        return ColumnKinds([by_type])

    feature = infer_feature(profile)
    if taken is not None:
        # The values of a column that is not of floats may recur as IDs in later data, even if the sample shows no
        # sign of that. For such a column, the labels help to choose between an ID, a number and both.
        may_recur = by_type["kind"] != "numeric"
        feature, *second = infer_features(
            profile, taken, labels if may_recur else None, may_recur=may_recur
        )
        if second and (are_texts or _may_hold_numbers(profile, column)):
            numeric_entry = second[0].entry
            numeric_entry.pop("transform", None)
            return ColumnKinds([{"kind": "categorical"}, numeric_entry])

    guess = {key: value for key, value in feature.entry.items() if key in _INFERRED_SETTINGS}
    # Strings that read as numbers keep the kind of their type if the table could have stored them as numbers.
    # Otherwise, any fraction shows that they are numbers.
    if guess["kind"] == "numeric" and pt.is_string(profile.column.type):
        numbers = parse_numbers(column)
        if not are_texts and numbers.unreadable is None:
            is_fixed = True  # no bad cell explains the strings, so they are deliberate
        elif _has_fractions(numbers.values):
            return ColumnKinds([guess])

    is_overruled = is_fixed and guess != by_type
    if feature.is_guess or is_overruled:
        return ColumnKinds([by_type], _doubt_warning(profile, by_type, guess))
    if guess == by_type:
        return ColumnKinds([guess])
    return ColumnKinds([guess], f"inferred as {guess['kind']} from the name or values")


def _may_hold_numbers(profile: ColumnProfile, column: Any) -> bool:
    """Return whether a column has a numeric type, or has an unreadable cell that explains why it holds strings.

    If a table stores nothing but digits as strings, they are IDs.
    """
    return profile.is_typed_number or parse_numbers(column).unreadable is not None


def _has_fractions(numbers: np.ndarray[Any, Any]) -> bool:
    fractions, _ = np.modf(numbers)
    return bool((fractions % 1 > 0).any())  # `% 1` makes negative fractions positive


def _doubt_warning(profile: ColumnProfile, by_type: Keys, guess: Keys) -> str:
    """Return the warning for a column that keeps the kind of its type, or "" for a flag, which works as either kind."""
    other = guess["kind"] if guess != by_type else "categorical"
    is_flag = len(profile.values) <= 2 and other != "numeric"
    return "" if is_flag else f"treated as {by_type['kind']}, but may be {other}"


def earlier_kinds(name: str, earlier: Keys) -> ColumnKinds | None:
    """Return an earlier model's feature of this name, followed by its other numeric features of that column.

    Only features with no settings beyond _PLAIN_SETTINGS count. Return None if none has this name.
    """
    plain = {
        entry["name"]: entry
        for entry in earlier["features"]
        if entry.keys() <= _PLAIN_SETTINGS and entry.get("column", entry["name"]) == name
    }
    if name not in plain:
        return None

    first = plain.pop(name)
    numbers = [entry for entry in plain.values() if entry["kind"] == "numeric"]
    return ColumnKinds([first, *numbers])


def exclusion_reason(name: str, column: Any, *, is_needed: bool) -> str | None:
    """Return why a column is no feature by default, or None. A needed column is excluded only for its type."""
    if pt.is_timestamp(column.type) or (not is_needed and _looks_like_times(name, column)):
        return f"it holds times; if they are the event times, pass time={name!r}"
    return None if is_needed else exclusion_reason_by_name(name)


def _looks_like_times(name: str, column: Any) -> bool:
    """Return whether a column of strings or integers holds times."""
    by_type, is_decided = kind_from_type(column)
    if is_decided or by_type != {"kind": "categorical"}:
        return False

    # Large IDs look like times too. So test one value alone first: parse_times() takes a single number for a time
    # only if the column has a name such as `ts`.
    head = ColumnProfile(name, column.drop_null()[:_TIME_SAMPLE_ROWS])
    first_value = ColumnProfile(name, pa.array(head.values[:1], pa.string()))
    if not parse_times(first_value):
        return False

    times = parse_times(head)
    if not times or head.is_id:
        return False
    return bool(times.has_calendar_dates or head.numbers is None)
