"""Infer the features of a Model by the rules of `trilith init`, and check them against later data (docs/design/library.md#inference)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from trilith.api.errors import warn
from trilith.api.model_keys import as_section, is_recommender
from trilith.base.errors import SpecError
from trilith.job.recipe.intercept import intercept_feature
from trilith.job.schema.job_file import escape_ranges
from trilith.job.tasks.task import IN_ORDER
from trilith.model.columns.arrow import is_list, to_simplest_type
from trilith.model.columns.missing import USUAL
from trilith.model.columns.numbers import parse_numbers
from trilith.model.labeling.labels import binary_labels
from trilith.model.loss import LOSSES
from trilith.tools.init.columns import ColumnProfile
from trilith.tools.init.event_time import parse_times
from trilith.tools.init.features import (
    UNSURE,
    exclusion_reason_by_name,
    infer_feature,
    infer_features,
    kind_from_type,
)
from trilith.tools.init.pairs import select_feature_crosses

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.api.model_keys import Keys

    # Returns some values of a column, or None if the data has no such column.
    ColumnOf = Callable[[str], Any]

_ID_TYPES = frozenset({str, int})  # faster to rule out than to test for _FLOATS
_FLOATS = (float, np.floating)
# The keys that do not rely on the kinds of the features that they name.
_ANY_KIND = ("features", "train", "source", "pairs")
# The kinds of model that accept an additional feature.
_ANY_FEATURES = (None, "logistic", "fm", "deepfm", "dcn")


def infer_kinds(
    keys: Keys,
    names: Sequence[str],
    column_of: ColumnOf,
    varies: Keys,
    *,
    earlier: Keys | None,
    are_texts: bool,
) -> Keys:
    """Return the keys with a kind for every feature. Without `features`, all unused columns are features.

    `pairs: auto` is replaced by the pairs that the data suggests. A bandit gets `attributes`; see Fitted.varies.
    names: The data's columns. are_texts: Whether the data stores numbers as strings, as a CSV file does.
    earlier: The keys of a model whose weights are reused, and whose columns therefore keep their kinds.
    """
    explode = keys.get("explode") or {}
    lists = explode.get("columns") or {}
    lists = lists if isinstance(lists, dict) else dict(zip(lists, lists, strict=True))
    entries = keys.get("features")
    are_listed = entries is not None
    if entries is None:
        used = {*_non_feature_columns(keys), *lists.values()} - {*lists}
        entries = [{"name": name} for name in dict.fromkeys([*names, *lists]) if name not in used]
    if is_recommender(keys) and keys["event_time"] == IN_ORDER:
        for name in names:
            if (column := column_of(name)) is not None and pt.is_timestamp(column.type):
                warn(f"the rows are taken in their order, one second apart; pass time={name!r}")
    label = (keys.get("labels") or [keys.get("label") or {}])[0]
    labels = column_of(label.get("column", ""))
    target = None if labels is None or lists else parse_numbers(labels).values
    if target is not None and np.isnan(target).all():  # words, such as yes and no
        target = binary_labels(labels)[0]
    others: list[Keys] = [
        {**entry, "name": None, "column": None} for entry in entries if len(entry) > 1
    ]
    named = {*_strings_in([others, keys | dict.fromkeys(_ANY_KIND)])}
    counted = as_section(keys.get("statistics"), "kind").get("of") or ()  # these must be IDs
    # Other models, such as a PyTorch module or a bandit, give each feature a role.
    may_add = (
        not keys.get("bandit")
        and as_section(keys.get("model"), "kind").get("kind") in _ANY_FEATURES
    )
    bounded = as_section(keys.get("pairs"), "kind").get("boundaries") or ()
    taken = {*names, *(entry.get("name") for entry in entries)}
    numbers: list[Keys] = []
    found = []
    notes = dict[str, list[str]]()
    blanks = set[str]()
    for entry in entries:
        name = entry.get("column") or entry.get("name")
        if "kind" not in entry and name in (keys.get("computed") or ()):
            raise SpecError(
                f"{name} is computed, so its kind is unknown; give it, as in features={{{name!r}: 'numeric'}}"
            )
        column = column_of(lists.get(name, name)) if "kind" not in entry else None
        if column is not None and name in lists and is_list(column.type):
            column = column.flatten()
        # Other settings, such as a cross or a ttl, may rely on the kind of the column's type.
        is_used = bool(keys.get("init_from")) or name in named
        guess: Keys = {"kind": "categorical"}
        if column is not None:
            if not are_listed and (
                why := _exclusion_reason(name, column, is_used or len(entries) == 1)
            ):
                warn(f"{name} is not used, unless `features` lists it: {why}")
                continue
            is_fixed = is_used or bool(entry.keys() - {"name", "column"})
            is_free = may_add and not is_fixed and name not in bounded
            guesses, note = _infer_column_kinds(
                name, column, taken if is_free else None, target, are_texts, is_fixed
            )
            if earlier and len(entry) == 1 and (kept := _earlier_kinds(name, earlier)):
                guesses = kept
                note = ""
            guess = guesses[0]
            numbers += [number for number in guesses[1:] if number not in numbers]
            if name not in counted:
                notes.setdefault(note, []).append(name)
            if guesses[-1]["kind"] == "numeric" and pt.is_string(to_simplest_type(column).type):
                blanks.update(ColumnProfile(name, column).missing_markers)
        if keys.get("bandit") and name == "position" and column is not None:
            guess |= {"in_requests": 0} if pt.is_integer(column.type) else {}
        found.append({"name": entry.get("name"), **({} if "kind" in entry else guess), **entry})
        if "column" not in entry and escape_ranges(str(name)) != name and name in names:
            found[-1] |= {"name": escape_ranges(name), "column": name}
    found += numbers
    for note in filter(None, notes):
        warn(f"{', '.join(notes[note])}: {note}; to choose, list the kinds in `features`")
    if not found:
        raise SpecError("the data has no column to use as a feature; add one, or pass `features`")
    if any("kind" not in entry for entry in entries) and (intercept := intercept_feature(found)):
        found.append(intercept)
    if undecided := unassigned_bandit_columns(keys, found):
        from trilith.tools.init.exploration import is_item_attribute

        columns = {entry["name"]: entry.get("column") or entry["name"] for entry in found}
        items: Any = None if lists else column_of(columns.get(keys["bandit"].get("item"), ""))
        for name, source in undecided.items():
            values = None if items is None or source in varies else column_of(source)
            is_own = values is not None and is_item_attribute(
                ColumnProfile(name, values), ColumnProfile("item", items)
            )
            if varies.get(source, is_own or source in lists):
                attributes = [*keys["bandit"].get("attributes", ()), name]
                keys = {**keys, "bandit": {**keys["bandit"], "attributes": attributes}}
    if keys.get("pairs") == "auto":
        if target is not None and not LOSSES[label.get("loss", "logistic")].of_numbers:
            target = binary_labels(labels, label.get("positive_if"))[0]
        keys = {**keys, "pairs": select_feature_crosses(found, column_of, target)}
    return {**({"missing": [*sorted(blanks), *USUAL]} if blanks else {}), **keys, "features": found}


def unassigned_bandit_columns(given: Keys, features: list[Keys]) -> dict[str, str]:
    """Return the columns, by feature, that a bandit without `attributes` can take as context or attributes."""
    bandit = given.get("bandit") or {}
    return {
        entry["name"]: entry.get("column") or entry["name"]
        for entry in (features if bandit and "attributes" not in bandit else ())
        if entry["name"] != bandit.get("item") and not entry["kind"].startswith(("hour_", "day_"))
        if all(entry.get(key) is None for key in ("in_requests", "attribute_of", "of"))
    }


class InferenceChecker:
    """Checks inferred features against later data. `given` and `keys` are the keys before and after inference."""

    def __init__(self, given: Keys, keys: Keys) -> None:
        kinds = {feature["name"]: feature["kind"] for feature in keys["features"]}
        stated = {feature["name"] for feature in given.get("features", ()) if "kind" in feature}
        stated |= {entry.get("column") for entry in keys["features"] if entry["kind"] == "numeric"}
        self.ids = {name for name in kinds if kinds[name] == "categorical"} - stated
        self._takes_all = "features" not in given
        self._used = {*_non_feature_columns(keys), *kinds}
        # The columns that the inference has seen, and how often it was repeated.
        self.names: set[str] = set()
        self.revisions = 0

    def contradicted_columns(self, record: Keys) -> set[str]:
        """Return the columns that are new, or that have a fraction but were taken for IDs."""
        self.names = self.names or {*record, *self._used}
        found = record.keys() - self.names if self._takes_all else set()
        for name in self.ids:
            value = record.get(name)
            if type(value) not in _ID_TYPES and isinstance(value, _FLOATS) and value % 1 > 0:
                found.add(name)
        return found

    def warn_contradicted(self, names: set[str]) -> None:
        """Warn about contradicted columns, once for each feature and once for all new columns."""
        for name in sorted(names & self.ids):
            warn(f"{name} has fractions, but was inferred as categorical; set it in `features`")
        if new := names - self.ids:
            self._takes_all = False
            warn(f"new columns are ignored, such as {min(new)!r}; list all features in `features`")
        self.ids -= names


def _strings_in(setting: Any) -> Iterator[str]:
    """Yield the string values of a nested setting."""
    if isinstance(setting, str):
        yield setting
    elif isinstance(setting, dict | list):
        for item in setting.values() if isinstance(setting, dict) else setting:
            yield from _strings_in(item)


def _exclusion_reason(name: str, column: Any, is_needed: bool) -> str | None:
    is_time = pt.is_timestamp(column.type)
    if not (is_time or is_needed) and kind_from_type(column) == ({"kind": "categorical"}, False):
        head = ColumnProfile(name, column.drop_null()[:1_000])
        # Large IDs look like times too. A single number counts as one only under a name such as `ts`.
        times = parse_times(
            ColumnProfile(name, pa.array(head.values[:1], pa.string()))
        ) and parse_times(head)
        is_time = bool(
            times and not head.is_id and (times.has_calendar_dates or head.numbers is None)
        )
    if is_time:
        return f"it holds times; if they are the event times, pass time={name!r}"
    return None if is_needed else exclusion_reason_by_name(name)


def _earlier_kinds(name: str, earlier: Keys) -> list[Keys]:
    """Return an earlier model's plain ID or number of this name, followed by its other numbers of that column."""
    settings = {"name", "kind", "column", "transform", "number_format", "ignore_invalid"}
    plain = {
        entry["name"]: entry
        for entry in earlier["features"]
        if entry.keys() <= settings and entry.get("column", entry["name"]) == name
    }
    if name not in plain:
        return []
    return [plain.pop(name), *(entry for entry in plain.values() if entry["kind"] == "numeric")]


def _infer_column_kinds(
    name: str, column: Any, taken: set[str] | None, labels: Any, are_texts: bool, is_fixed: bool
) -> tuple[list[Keys], str]:
    """Return the kinds that `trilith init` infers, or in doubt that of the column's type, and a warning or "".

    taken: The names that a second feature must avoid, or None if the column can have only one.
    """
    typed, is_decided = kind_from_type(column)
    if is_decided or (
        (profile := ColumnProfile(name, column)).is_id and typed["kind"] != "numeric"
    ):
        return [typed], ""
    feature = infer_feature(profile)
    if taken is not None:
        may_recur = typed["kind"] != "numeric"
        feature, *second = infer_features(
            profile, taken, labels if may_recur else None, may_recur=may_recur
        )
        # Digits that a table stores as strings are IDs.
        if second and (
            are_texts or profile.is_typed_number or parse_numbers(column).unreadable is not None
        ):
            second[0].entry.pop("transform", None)
            return [{"kind": "categorical"}, second[0].entry], ""
    settings = ("kind", "size", "separator", "weights", "number_format")
    guess = {key: value for key, value in feature.entry.items() if key in settings}
    if guess["kind"] == "numeric" and pt.is_string(profile.column.type):
        numbers = parse_numbers(column)
        # A bad cell explains why a table stores numbers as strings.
        if not are_texts and numbers.unreadable is None:
            is_fixed = True
        elif (np.modf(numbers.values)[0] % 1 > 0).any():
            return [guess], ""
    if feature.reason.endswith(UNSURE) or (is_fixed and guess != typed):
        other = guess["kind"] if guess != typed else "categorical"
        is_flag = len(profile.values) <= 2 and other != "numeric"
        return [typed], "" if is_flag else f"treated as {typed['kind']}, but may be {other}"
    return [guess], "" if guess == typed else f"inferred as {guess['kind']} from the name or values"


def _non_feature_columns(keys: Keys) -> Iterator[Any]:
    """Yield the columns that have another role than that of a feature."""
    sections = [keys.get(name) for name in ("label", "weight", "event_time")]
    unique = keys["source"].get("unique")
    explode = keys.get("explode") or {}
    for section in (*sections, *(keys.get("labels") or ()), as_section(unique, "column")):
        yield from ((section or {}).get(key) for key in ("column", "known_at"))
    yield from (*map(explode.get, ("positive_in", "positive_at")), keys["source"].get("order_by"))
    yield from as_section(keys.get("statistics"), "kind").get("mean") or ()
    yield keys.get("train", {}).get("metrics", {}).get("impression")
