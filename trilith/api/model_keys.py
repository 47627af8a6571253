"""Turn the arguments of Model and Job into the keys of a job file."""

from __future__ import annotations

import os
import re
from collections.abc import KeysView, Mapping
from dataclasses import fields
from datetime import date, timedelta
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from trilith.api.errors import warn
from trilith.base.errors import SpecError
from trilith.job.definition import DATA_FOLDER
from trilith.job.document import Document
from trilith.job.events import LabelSection
from trilith.job.intercept import intercept_for
from trilith.job.job_file import checked_job, job_schema, without_ranges
from trilith.job.problems import did_you_mean
from trilith.model.arrow import is_list
from trilith.model.models import MODELS
from trilith.model.numbers import numbers_of
from trilith.tools.init.columns import Profile
from trilith.tools.init.event_time import times_in
from trilith.tools.init.features import UNSURE, infer_feature, other_role, typed_kind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from trilith.job.job_file import LoadedJob

    Keys = dict[str, Any]
    # Returns some values of a column, or None if the data has no such column.
    ColumnOf = Callable[[str], Any]

# The keys of a running job's services, which a Model does not have.
_SERVICE_KEYS = ("events", "join", "stages", "store", "admin", "status_page", "tracing")
_LABEL_KEYS = tuple(name for name in LabelSection.model_fields if name != "column")
_FLOATS = (float, np.floating)
DEFAULT_LABEL = "label"
# The event time of a recommender, or of a bandit with stored attributes, without `time`.
_IN_ORDER = {"records_per_s": 1}


def plain_keys(value: Any) -> Any:
    """Return a setting with only the types of JSON. A function or class becomes MODULE:NAME."""
    if isinstance(value, Mapping):
        return {str(key): plain_keys(one) for key, one in value.items()}
    if isinstance(value, np.generic):
        return plain_keys(value.item())
    if isinstance(value, list | tuple | range | KeysView) or hasattr(value, "__array__"):
        return [plain_keys(one) for one in value]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, timedelta):
        return f"{value.total_seconds():f}s"
    if isinstance(value, date):
        return value.isoformat()
    if callable(value):
        name = f"{value.__module__}:{getattr(value, '__qualname__', '<unnamed>')}"
        if "<" in name:
            raise SpecError(
                f"{name} cannot be imported by the serving processes; define the function at the top of "
                "a module"
            )
        return name
    if value is not None and not isinstance(value, str | int | float):
        raise SpecError(f"a setting cannot be of type {type(value).__name__}: {value!r}")
    return value


def job_of(keys: Keys, folder: Path, name: str = "Model") -> LoadedJob:
    """Validate job keys. Paths are relative to `folder`. Raises JobFileError."""
    return checked_job(Document(name, folder, keys, {}), os.environ)


def keys_of(kind: Any, label: Any, time: Any, features: Any, others: Keys) -> Keys:
    """Return the job keys for the arguments of Model. Features may still lack their kinds. Raises SpecError."""
    kind, label, time, features, others = plain_keys([kind, label, time, features, others])
    if kind is None:
        kind = "logistic" if others.get("bandit") else "fm"
    keys: Keys = {"job": "model", "source": {}, "model": _section(kind, "kind")}
    if time is not None:
        keys["event_time"] = _section(time, "column")
    if label is not None:
        keys["labels" if isinstance(label, list) else "label"] = (
            [_section(one, "column") for one in label]
            if isinstance(label, list)
            else _section(label, "column")
        )
    if features is not None:
        keys["features"] = _entries(features)
    options: Any = MODELS.get(str(keys["model"].get("kind")))
    if options is None:
        found = keys["model"].get("kind")
        hint = did_you_mean(str(found), MODELS)
        raise SpecError(f"there is no model kind {found}{hint}; use one of {', '.join(MODELS)}")
    schema = job_schema()
    homes: dict[str, str | None] = {
        **dict.fromkeys(schema["$defs"]["TrainSection"]["properties"], "train"),
        **{one.name: "model" for one in fields(options) if one.metadata},
        **dict.fromkeys(_LABEL_KEYS, "label"),
        **dict.fromkeys(schema["properties"]),
    }
    for name, value in others.items():
        if name in _SERVICE_KEYS:
            raise SpecError(
                f"{name} concerns a running job, not its model; call save(), and add the key to the "
                "job file that it writes"
            )
        if name not in homes:
            raise SpecError(
                f"a {keys['model']['kind']} model has no setting {name}{did_you_mean(name, homes)}; "
                "`trilith job reference` lists the keys"
            )
        if name == "weight" and isinstance(value, str):
            value = {"column": value}
        home = homes[name]
        if home is not None:
            name, value = home, {name: value}
        both = isinstance(value, dict) and isinstance(keys.get(name), dict)
        keys[name] = keys[name] | value if both else value
    if is_recommender(keys):
        return _with_recommender_defaults(keys)
    if keys.get("bandit") and any(one.get("attribute_of") for one in keys.get("features", ())):
        keys.setdefault("event_time", dict(_IN_ORDER))
    explode, negatives = keys.get("explode") or {}, keys.get("negatives") or {}
    is_made = negatives.get("draw") or {"positive_in", "positive_at", "label_after"} & {*explode}
    if "label" in keys or not (is_made or keys.get("labels")):
        keys["label"] = {"column": DEFAULT_LABEL, **keys.get("label", {})}
    return keys


def kind_of(keys: Keys) -> str:
    return "bandit" if keys.get("bandit") else str(keys["model"].get("kind"))


def is_recommender(keys: Keys) -> bool:
    return kind_of(keys) == "recommender"


def _with_recommender_defaults(keys: Keys) -> Keys:
    """Add the features of the user, item and guest, and make all other listed features attributes of the item."""
    model = {"kind": "recommender", "user": "user", "item": "item", **keys["model"]}
    entries = keys.get("features", [])
    roles = ["user", "item", *(["guest"] if model.get("guest") else [])]
    ids = list(dict.fromkeys(str(model[role]) for role in roles))
    listed = [one.get("name") for one in entries]
    defaults = [{"kind": "categorical"}, {"attribute_of": model["item"]}]
    features = [
        {"name": one.get("name"), **defaults[one.get("name") not in ids], **one}
        for one in (*({"name": name} for name in ids if name not in listed), *entries)
    ]
    time = keys.get("event_time", _IN_ORDER)
    return {**keys, "model": model, "features": features, "event_time": dict(time)}


def check_keys(keys: Keys, folder: Path) -> None:
    """Validate the keys that do not depend on the data. Raises JobFileError."""
    entries = [one for one in keys.get("features", ()) if "kind" in one]
    features = entries or [{"name": "item", "kind": "categorical"}]
    # A bandit refers to features, so it is checked once all of them are known.
    unknown = {} if entries == keys.get("features") else {"bandit": None}
    job_of(with_tables_as_source({**keys, "features": features, **unknown}), folder)


def with_tables_as_source(keys: Keys) -> Keys:
    """Return the keys with the source of a model's definition, and without the settings for reading files."""
    kept = {key: value for key, value in keys["source"].items() if key in ("lateness", "unique")}
    return {**keys, "source": {"format": "parquet", "path": DATA_FOLDER, **kept}}


def with_kinds(keys: Keys, names: Sequence[str], column_of: ColumnOf, *, are_texts: bool) -> Keys:
    """Return the keys with a kind for every feature. Without `features`, all unused columns are features.

    names: The data's columns. are_texts: Whether the data stores numbers as strings, as a CSV file does.
    """
    explode = keys.get("explode") or {}
    lists = explode.get("columns") or {}
    lists = lists if isinstance(lists, dict) else dict(zip(lists, lists, strict=True))
    entries = keys.get("features")
    are_listed = entries is not None
    if entries is None:
        used = {*_used_columns(keys), *lists.values()} - {*lists}
        entries = [{"name": name} for name in dict.fromkeys([*names, *lists]) if name not in used]
    if is_recommender(keys) and keys["event_time"] == _IN_ORDER:
        for name in names:
            if (column := column_of(name)) is not None and pt.is_timestamp(column.type):
                warn(f"the rows are taken in their order, one second apart; pass time={name!r}")
    labels = column_of((keys.get("labels") or [keys.get("label") or {}])[0].get("column", ""))
    target = None if labels is None or lists else numbers_of(labels).values
    others: list[Keys] = [{**one, "name": None, "column": None} for one in entries if len(one) > 1]
    settings = repr([others, keys | dict.fromkeys(["features", "train", "source"])])
    found, notes = [], dict[str, list[str]]()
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
        is_used = bool(keys.get("init_from") or re.search(f"{re.escape(repr(name))}[^:]", settings))
        guess: Keys = {"kind": "categorical"}
        if column is not None:
            if not are_listed and (why := _why_unused(name, column, is_used or len(entries) == 1)):
                warn(f"{name} is not used, unless `features` lists it: {why}")
                continue
            is_fixed = is_used or bool(entry.keys() - {"name", "column"})
            guess, note = _kind(name, column, target, are_texts, is_fixed)
            notes.setdefault(note, []).append(name)
        if keys.get("bandit") and name == "position" and column is not None:
            guess |= {"in_requests": 0} if pt.is_integer(column.type) else {}
        found.append({"name": entry.get("name"), **({} if "kind" in entry else guess), **entry})
        if "column" not in entry and name in names and without_ranges(name) != name:
            found[-1] |= {"name": without_ranges(name), "column": name}
    for note in filter(None, notes):
        warn(f"{', '.join(notes[note])}: {note}; to choose, list the kinds in `features`")
    if not found:
        raise SpecError("the data has no column to use as a feature; add one, or pass `features`")
    if any("kind" not in one for one in entries) and (intercept := intercept_for(found)):
        found.append(intercept)
    return {**keys, "features": found}


class Guesses:
    """Checks inferred features against later data. `given` and `keys` are the keys before and after inference."""

    def __init__(self, given: Keys, keys: Keys) -> None:
        kinds = {one["name"]: one["kind"] for one in keys["features"]}
        stated = {one["name"] for one in given.get("features", ()) if "kind" in one}
        self.ids = {name for name in kinds if kinds[name] == "categorical"} - stated
        self._takes_all, self._used = "features" not in given, {*_used_columns(keys), *kinds}
        self.names, self.revisions = set[str](), 0
        # All records that the model has trained on, or None if its features are final.
        self.records: list[Keys] | None = None

    def contradicted(self, record: Keys) -> set[str]:
        """Return the columns that are new, or that have a fraction but were taken for IDs."""
        self.names = self.names or {*record, *self._used}
        found = {n for n in self.ids if isinstance(x := record.get(n), _FLOATS) and x % 1 > 0}
        return found | (record.keys() - self.names) if self._takes_all else found

    def report(self, names: set[str]) -> None:
        """Warn about contradicted columns, once for each feature and once for all new columns."""
        for name in sorted(names & self.ids):
            warn(f"{name} has fractions, but was inferred as categorical; set it in `features`")
        if new := names - self.ids:
            self._takes_all = False
            warn(f"new columns are ignored, such as {min(new)!r}; list all features in `features`")
        self.ids -= names


def _why_unused(name: str, column: Any, is_needed: bool) -> str | None:
    is_time = pt.is_timestamp(column.type)
    if not (is_time or is_needed) and typed_kind(column) == ({"kind": "categorical"}, False):
        head = Profile(name, column.drop_null()[:1_000])
        # Large IDs look like times too. A single number counts as one only under a name such as `ts`.
        times = times_in(Profile(name, pa.array(head.values[:1], pa.string()))) and times_in(head)
        is_time = bool(times and not head.is_id and (times.is_calendar or head.numbers is None))
    if is_time:
        return f"it holds times; if they are the event times, pass time={name!r}"
    return None if is_needed else other_role(name)


def _kind(name: str, column: Any, target: Any, are_texts: bool, is_fixed: bool) -> tuple[Keys, str]:
    """Return the kind that `trilith init` infers, or in doubt that of the column's type, and a warning or ""."""
    typed, is_decided = typed_kind(column)
    if is_decided or ((profile := Profile(name, column)).is_id and typed["kind"] != "numeric"):
        return typed, ""
    feature = infer_feature(profile, target)
    guess = {key: one for key, one in feature.entry.items() if key in ("kind", "size", "separator")}
    if guess["kind"] == "numeric" and pt.is_string(profile.column.type):
        numbers = numbers_of(column)
        if not are_texts or not np.isfinite(numbers.values[~numbers.missing]).all():
            is_fixed = True
        elif (numbers.values % 1 > 0).any():
            return guess, ""
    if feature.reason.endswith(UNSURE) or (is_fixed and guess != typed):
        other = guess["kind"] if guess != typed else "categorical"
        is_flag = len(profile.values) <= 2 and other != "numeric"
        return typed, "" if is_flag else f"treated as {typed['kind']}, but may be {other}"
    return guess, "" if guess == typed else f"inferred as {guess['kind']} from the name or values"


def _used_columns(keys: Keys) -> Iterator[Any]:
    """Yield the columns that have another role than that of a feature."""
    sections = [keys.get(name) for name in ("label", "weight", "event_time")]
    unique, explode = keys["source"].get("unique"), keys.get("explode") or {}
    for section in (*sections, *(keys.get("labels") or ()), _section(unique, "column")):
        yield from ((section or {}).get(key) for key in ("column", "known_at"))
    yield from (*map(explode.get, ("positive_in", "positive_at")), keys["source"].get("order_by"))
    yield from _section(keys.get("statistics"), "kind").get("mean") or ()
    yield keys.get("train", {}).get("metrics", {}).get("impression")


def _section(value: Any, key: str) -> Keys:
    return value if isinstance(value, dict) else {key: value if value is None else str(value)}


def _entries(features: Any) -> list[Keys]:
    if isinstance(features, dict):
        return [{"name": name, **_section(one, "kind")} for name, one in features.items()]
    listed = [features] if isinstance(features, str) else features
    return [_section(one, "name") for one in listed]
