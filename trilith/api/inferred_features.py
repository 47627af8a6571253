"""Infer the features of a Model by the rule of `trilith init`, and check them against later data (docs/design/library.md#inference).

*Keys* are the settings of a job file as a dict. An *entry* is one element of their list `features`, such as
{"name": "price"}, and inference adds its "kind". A column that acts both as an ID and as a number gets a *second*
feature. `explode` turns a record with lists into one example for each element.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.types as pt

from trilith.api.errors import warn
from trilith.api.model_keys import as_section, is_recommender
from trilith.base.errors import SpecError
from trilith.job.recipe.intercept import intercept_feature
from trilith.job.schema.job_file import escape_ranges
from trilith.job.tasks.task import IN_ORDER
from trilith.model.columns.arrow import is_list
from trilith.model.columns.missing import USUAL
from trilith.model.columns.numbers import parse_numbers
from trilith.model.labeling.labels import binary_labels
from trilith.model.loss import LOSSES
from trilith.tools.init.columns import ColumnProfile
from trilith.tools.init.event_time import holds_evident_times
from trilith.tools.init.features import (
    exclude_by_name,
    exclude_row_id,
    exclude_unreadable,
    infer_features,
)
from trilith.tools.init.pairs import select_feature_crosses

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.api.model_keys import Keys
    from trilith.base.arrays import F64
    from trilith.model.columns.missing import MissingStrings

    # Returns some values of a column, or None if the data has no such column.
    ColumnOf = Callable[[str], Any]

_ID_TYPES = frozenset({str, int})  # faster to rule out than to test for _FLOATS
_FLOATS = (float, np.floating)
# The keys that do not rely on the kinds of the features that they name.
_ANY_KIND = ("features", "train", "source", "pairs")
# The kinds of model that accept an additional feature.
_ANY_FEATURES = (None, "logistic", "fm", "deepfm", "dcn")
# An earlier model's feature is reused only if it has no other settings.
_PLAIN_SETTINGS = {"name", "kind", "column", "transform", "number_format", "ignore_invalid"}


@dataclass(frozen=True, slots=True)
class DataSample:
    """The records from which features are inferred.

    names: The data's columns.
    has_types: Whether the data can store a number as a number, unlike a CSV file.
    is_complete: Whether the sample has all records of the data.
    is_stream_start: Whether the data is only the first batch or the first records of a stream.
    """

    names: Sequence[str]
    column_of: ColumnOf
    has_types: bool
    is_complete: bool
    is_stream_start: bool


def infer_kinds(keys: Keys, sample: DataSample, varies: Keys, *, earlier: Keys | None) -> Keys:
    """Return the keys with a kind for every feature. Without `features`, all unused columns are features.

    `pairs: auto` is replaced by the pairs that the data suggests. A bandit without `attributes` gets the features that
    describe its item.

    varies: For each column whose role is known, True if it describes a bandit's item, and False if it is context.
    earlier: The keys of a model whose weights are reused, and whose columns therefore keep their kinds.
    """
    column_of = sample.column_of
    entries = _feature_entries(keys, sample.names)
    _warn_of_unused_times(keys, sample.names, column_of)

    target = _training_labels(keys, column_of)
    inference = _KindInference(keys, entries, sample, target, earlier)
    features = inference.infer()
    keys = _with_bandit_attributes(keys, features, column_of, varies)

    if keys.get("pairs") == "auto":
        keys = {**keys, "pairs": select_feature_crosses(features, column_of, target)}
    if inference.missing_markers:  # the user's own `missing` takes precedence
        keys = {"missing": [*sorted(inference.missing_markers), *USUAL], **keys}
    return {**keys, "features": features}


class _KindInference:
    """Completes the entries of `features`. The arguments are those of infer_kinds(), and the labels as numbers."""

    def __init__(
        self,
        keys: Keys,
        entries: list[Keys],
        sample: DataSample,
        target: F64 | None,
        earlier: Keys | None,
    ) -> None:
        self._keys = keys
        self._entries = entries
        self._sample = sample
        self._target = target
        self._earlier = earlier

        self._referenced_names = _referenced_names(keys, entries)
        self._taken_names: set[Any] = {*sample.names, *(entry.get("name") for entry in entries)}

        # The numeric features of columns that are used both as an ID and as a number.
        self._second_features: list[Keys] = []
        self._columns_by_warning: dict[str, list[str]] = {}
        self._exclusion_reasons: dict[str, str] = {}
        # The strings that stand for a missing value in numeric columns.
        self.missing_markers: set[str] = set()

    def infer(self) -> list[Keys]:
        """Return the complete features, and warn about doubtful kinds. Raises SpecError."""
        # The IDs of a first batch may recur later. Row IDs also stay if the model would have no other feature.
        features = self._complete_all(may_be_row_id=not self._sample.is_stream_start)
        if not features:
            features = self._complete_all(may_be_row_id=False)

        for name, reason in self._exclusion_reasons.items():
            warn(f"{name} is not used, unless `features` lists it: {reason}")
        for warning, columns in self._columns_by_warning.items():
            warn(f"{', '.join(columns)}: {warning}; to choose, list the kinds in `features`")
        if not features:
            raise SpecError(
                "the data has no column to use as a feature; add one, or pass `features`"
            )

        if any("kind" not in entry for entry in self._entries):
            intercept = intercept_feature(features)
            if intercept:
                features.append(intercept)
        return features

    def _complete_all(self, *, may_be_row_id: bool) -> list[Keys]:
        """Return all features with their kinds, and record why the other columns are excluded."""
        self._exclusion_reasons = {}
        completed = [self._complete(entry, may_be_row_id=may_be_row_id) for entry in self._entries]
        return [entry for entry in completed if entry is not None] + self._second_features

    def _complete(self, entry: Keys, *, may_be_row_id: bool) -> Keys | None:
        """Return an entry with its kind, or None if its column is no feature."""
        name: Any = entry.get("column") or entry.get("name")  # not validated yet
        inferred: Keys | None = {}
        if "kind" not in entry:
            inferred = self._infer_settings(name, entry, may_be_row_id=may_be_row_id)
        if inferred is None:
            return None

        feature = {"name": entry.get("name"), **inferred, **entry}  # the user's settings win
        if "column" in inferred and "column" not in entry:
            feature["name"] = inferred["name"]  # the column's own name is invalid for a feature

        # A job file expands a range in a name into several features, so a real column with such a name is escaped.
        looks_like_range = escape_ranges(str(name)) != name
        if looks_like_range and "column" not in entry and name in self._sample.names:
            feature |= {"name": escape_ranges(name), "column": name}
        return feature

    def _infer_settings(self, name: str, entry: Keys, *, may_be_row_id: bool) -> Keys | None:
        """Return the kind and related settings for the column `name`, or None if it is no feature."""
        values = self._read_column(name)
        if values is None:
            return {"kind": "categorical"}

        column = ColumnProfile(name, values, has_types=self._sample.has_types)
        is_listed = self._keys.get("features") is not None
        reason = None if is_listed else self._exclusion_reason(column, may_be_row_id=may_be_row_id)
        if reason:
            self._exclusion_reasons[name] = reason
            return None

        has_only_name = len(entry) == 1
        entries = _earlier_entries(name, self._earlier) if self._earlier and has_only_name else []
        settings, *second = entries or self._infer_entries(column, entry)
        self._second_features += [other for other in second if other not in self._second_features]
        if any(feature["kind"] == "numeric" for feature in (settings, *second)):
            self.missing_markers.update(column.missing_markers)

        # A bandit chooses the positions, so requests cannot have one. It scores each item as if at position 0.
        if self._keys.get("bandit") and name == "position" and pt.is_integer(values.type):
            settings["in_requests"] = 0
        return settings

    def _exclusion_reason(self, column: ColumnProfile, *, may_be_row_id: bool) -> str | None:
        """Return why a column is no feature by default, or None. A needed column is excluded only for its type."""
        is_needed = self._is_relied_on(column.name) or len(self._entries) == 1
        if pt.is_timestamp(column.column.type) or (not is_needed and holds_evident_times(column)):
            return f"it holds times; if they are the event times, pass time={column.name!r}"
        if is_needed:
            return None

        excluded = exclude_by_name(column.name)
        if excluded is None and not column.has_weight_maps:
            excluded = exclude_unreadable(column)
        if excluded is None and may_be_row_id:
            excluded = exclude_row_id(column, is_complete=self._sample.is_complete)
        return excluded.reason if excluded else None

    def _read_column(self, name: str) -> Any:
        """Return some values of a column, or None if the data lacks it. Exploded lists give their elements."""
        if name in (self._keys.get("computed") or ()):
            raise SpecError(
                f"{name} is computed, so its kind is unknown; give it, as in features={{{name!r}: 'numeric'}}"
            )

        lists = _exploded_lists(self._keys)
        column = self._sample.column_of(lists.get(name, name))
        if column is not None and name in lists and is_list(column.type):
            return column.flatten()
        return column

    def _infer_entries(self, column: ColumnProfile, entry: Keys) -> list[Keys]:
        """Return the settings of a column's feature, followed by any second feature. Record a doubtful kind."""
        name = column.name
        has_settings = bool(entry.keys() - {"name", "column"})
        first, *second = infer_features(
            column,
            self._taken_names if _accepts_second_feature(self._keys, name) else None,
            self._target,
            is_stream_start=self._sample.is_stream_start,
            is_fixed=has_settings or self._is_relied_on(name),
        )

        # The features in statistics.of must be IDs, so their kind is not in doubt.
        counted = as_section(self._keys.get("statistics"), "kind").get("of") or ()
        if first.rejected_kind and name not in counted:
            warning = f"treated as {first.entry['kind']}, but may be {first.rejected_kind}"
            self._columns_by_warning.setdefault(warning, []).append(name)

        # predict() reads each row's own position, and a feature has the name of its column, if that has one.
        ignored = ("in_requests",) if column.is_open_list else ("in_requests", "name", "column")
        settings = {key: value for key, value in first.entry.items() if key not in ignored}
        # If the numbers are really IDs, later data may have a word, which must not make its record invalid.
        if settings["kind"] == "numeric" and _may_hold_ids(column):
            settings["ignore_invalid"] = True
        return [settings, *(feature.entry for feature in second)]

    def _is_relied_on(self, name: str) -> bool:
        """Return whether another setting, such as a cross, may rely on the kind of the column's type."""
        return bool(self._keys.get("init_from")) or name in self._referenced_names


def _may_hold_ids(column: ColumnProfile) -> bool:
    """Return whether a column's numbers have a form that IDs also have: integers, or strings by choice."""
    if column.numbers is None or pt.is_floating(column.column.type):
        return False
    finite = column.numbers[np.isfinite(column.numbers)]
    return column.has_quoted_numbers or not (finite % 1).any()


def _earlier_entries(name: str, earlier: Keys) -> list[Keys]:
    """Return an earlier model's feature of this name, followed by its other numeric features of that column.

    Only features with no settings beyond _PLAIN_SETTINGS count. The list is empty if none has this name.
    """
    plain = {
        entry["name"]: entry
        for entry in earlier["features"]
        if entry.keys() <= _PLAIN_SETTINGS and entry.get("column", entry["name"]) == name
    }
    if name not in plain:
        return []

    first = plain.pop(name)
    return [first, *(entry for entry in plain.values() if entry["kind"] == "numeric")]


def _exploded_lists(keys: Keys) -> dict[str, str]:
    """Map each column that `explode` creates to the list column that it comes from."""
    explode = keys.get("explode") or {}
    lists = explode.get("columns") or {}
    return lists if isinstance(lists, dict) else {name: name for name in lists}


def _feature_entries(keys: Keys, names: Sequence[str]) -> list[Keys]:
    """Return the listed features, or else an entry for each column that has no other role."""
    listed: list[Keys] | None = keys.get("features")
    if listed is not None:
        return listed

    lists = _exploded_lists(keys)
    # The elements of an exploded list are a feature, but the list is not. Both may have the same name.
    element_columns = [*lists]
    excluded = {*_non_feature_columns(keys), *lists.values()}.difference(element_columns)
    columns = dict.fromkeys([*names, *element_columns])
    return [{"name": name} for name in columns if name not in excluded]


def _warn_of_unused_times(keys: Keys, names: Sequence[str], column_of: ColumnOf) -> None:
    if is_recommender(keys) and keys["event_time"] == IN_ORDER:
        for name in names:
            column = column_of(name)
            if column is not None and pt.is_timestamp(column.type):
                warn(f"the rows are taken in their order, one second apart; pass time={name!r}")


def _training_labels(keys: Keys, column_of: ColumnOf) -> F64 | None:
    """Return the first label of each record as training reads it, or None if it is unknown."""
    label: Keys = (keys["labels"][0] if keys.get("labels") else keys.get("label")) or {}
    labels = column_of(label.get("column", ""))
    # The rows of exploded lists do not line up with the labels.
    if labels is None or _exploded_lists(keys):
        return None
    if LOSSES[label.get("loss", "logistic")].of_numbers:
        return parse_numbers(labels).values
    return binary_labels(labels, label.get("positive_if"))[0]


def _referenced_names(keys: Keys, entries: list[Keys]) -> set[str]:
    """Return all strings in the settings that may refer to a feature and rely on its kind."""
    # A feature's own name and column are no references to it.
    feature_settings = [
        {**entry, "name": None, "column": None} for entry in entries if len(entry) > 1
    ]
    other_settings = {key: value for key, value in keys.items() if key not in _ANY_KIND}
    return set(strings_in([feature_settings, other_settings]))


def _accepts_second_feature(keys: Keys, name: str) -> bool:
    """Return whether a column may be used both as an ID and as a number."""
    # Other models, such as a PyTorch module or a bandit, give each feature a role.
    model_kind = as_section(keys.get("model"), "kind").get("kind")
    if keys.get("bandit") or model_kind not in _ANY_FEATURES:
        return False
    bounded = as_section(keys.get("pairs"), "kind").get("boundaries") or ()
    return name not in bounded


def _with_bandit_attributes(
    keys: Keys, features: list[Keys], column_of: ColumnOf, varies: Keys
) -> Keys:
    """Return the keys with `bandit.attributes`, the features that describe the item, if a bandit lists none."""
    undecided = unassigned_bandit_columns(keys, features)
    if not undecided:
        return keys

    from trilith.tools.init.exploration import is_item_attribute

    lists = _exploded_lists(keys)
    columns = {entry["name"]: entry.get("column") or entry["name"] for entry in features}
    item_column = columns.get(keys["bandit"].get("item"), "")
    items = None if lists else column_of(item_column)

    def describes_item(name: str, column: str) -> bool:
        """Decide by the column's known role, or else by whether it is exploded, or else by its values."""
        if column in varies:
            return bool(varies[column])
        if items is None:
            return column in lists
        values = column_of(column)
        if values is None:
            return False
        return is_item_attribute(ColumnProfile(name, values), ColumnProfile("item", items))

    attributes = [name for name, column in undecided.items() if describes_item(name, column)]
    if not attributes:
        return keys
    return {**keys, "bandit": {**keys["bandit"], "attributes": attributes}}


def unassigned_bandit_columns(given: Keys, features: list[Keys]) -> dict[str, str]:
    """Return the columns, by feature, that a bandit without `attributes` can take as context or attributes."""
    bandit = given.get("bandit") or {}
    if not bandit or "attributes" in bandit:
        return {}

    columns = {}
    for entry in features:
        if entry["name"] == bandit.get("item"):
            continue
        is_time = entry["kind"].startswith(("hour_", "day_"))
        has_role = any(entry.get(key) is not None for key in ("in_requests", "attribute_of", "of"))
        if not (is_time or has_role):
            columns[entry["name"]] = entry.get("column") or entry["name"]
    return columns


class InferenceChecker:
    """Checks inferred features against later data. `given` and `keys` are the keys before and after inference."""

    def __init__(self, given: Keys, keys: Keys) -> None:
        kinds = {feature["name"]: feature["kind"] for feature in keys["features"]}
        stated = {feature["name"] for feature in given.get("features", ()) if "kind" in feature}
        # A column with a second, numeric feature may have fractions.
        also_numeric = {f.get("column") for f in keys["features"] if f["kind"] == "numeric"}
        categorical = {name for name, kind in kinds.items() if kind == "categorical"}
        # The features that were only guessed to be IDs. A fraction in one of them contradicts that guess.
        self.ids = categorical - stated - also_numeric
        # The features that were only guessed to be numbers, and whose column has no feature that can take a word.
        self.numbers = {
            feature["name"]
            for feature in keys["features"]
            if feature.get("ignore_invalid") and "column" not in feature
        } - stated
        # Whether a new column contradicts the inference, because all columns were meant to be features.
        self._takes_all = "features" not in given
        self._used = {*_non_feature_columns(keys), *kinds}
        # The columns that the inference has seen, and how often it was repeated.
        self.names: set[str] = set()
        self.revisions = 0

    def contradicted_columns(self, record: Keys) -> set[str]:
        """Return the columns that are new, or that have a fraction but were taken for IDs."""
        # The columns of the first call count as known, as do all that the job uses.
        self.names = self.names or {*record, *self._used}
        contradicted = record.keys() - self.names if self._takes_all else set()
        for name in self.ids:
            value = record.get(name)
            if type(value) not in _ID_TYPES and isinstance(value, _FLOATS) and value % 1 > 0:
                contradicted.add(name)
        return contradicted

    def warn_contradicted(self, names: set[str]) -> None:
        """Warn about contradicted columns, once for each feature and once for all new columns."""
        for name in sorted(names & self.ids):
            warn(f"{name} has fractions, but was inferred as categorical; set it in `features`")
        if new := names - self.ids:
            self._takes_all = False
            warn(f"new columns are ignored, such as {min(new)!r}; list all features in `features`")
        self.ids -= names

    def warn_of_words(self, name: str, values: Any, missing: MissingStrings) -> None:
        """Warn once if the Arrow column of one of `numbers` has a value that is no number."""
        unreadable = parse_numbers(values, missing).unreadable
        if unreadable is None:
            return
        word = values[int(unreadable.argmax())].as_py()
        warn(
            f"{name} was inferred as numeric, so values such as {word!r} count as missing; to use them, "
            "make it categorical in `features`"
        )
        self.numbers = self.numbers - {name}


def strings_in(setting: Any) -> Iterator[str]:
    """Yield the string values of a nested setting."""
    if isinstance(setting, str):
        yield setting
    elif isinstance(setting, dict):
        yield from strings_in(list(setting.values()))
    elif isinstance(setting, list):
        for item in setting:
            yield from strings_in(item)


def _non_feature_columns(keys: Keys) -> Iterator[Any]:
    """Yield the columns that have another role than that of a feature."""
    sections = [keys.get(name) for name in ("label", "weight", "event_time")]
    sections += keys.get("labels") or ()
    sections.append(as_section(keys["source"].get("unique"), "column"))
    for section in sections:
        if section:
            yield section.get("column")
            yield section.get("known_at")

    explode = keys.get("explode") or {}
    yield explode.get("positive_in")
    yield explode.get("positive_at")
    yield keys["source"].get("order_by")
    yield from as_section(keys.get("statistics"), "kind").get("mean") or ()
    yield keys.get("train", {}).get("metrics", {}).get("impression")
