"""Turn the arguments of Model and Job into the keys of a job file."""

from __future__ import annotations

import os
from collections.abc import KeysView, Mapping
from datetime import date, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import SpecError
from trilith.base.section import declared_keys
from trilith.job.recipe.definition import DATA_FOLDER
from trilith.job.schema.compatibility import require_compatible
from trilith.job.schema.document import Document
from trilith.job.schema.events import LabelSection
from trilith.job.schema.job_file import validate_job
from trilith.job.schema.problems import did_you_mean
from trilith.job.schema.settings import JobSettings
from trilith.job.tasks import task_type
from trilith.model.models import MODELS
from trilith.worker.settings import TrainSection

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob

    Keys = dict[str, Any]

_LABEL_KEYS = tuple(name for name in LabelSection.model_fields if name != "column")


def to_json_types(value: Any) -> Any:
    """Return a setting with only the types of JSON. A function or class becomes MODULE:NAME."""
    if isinstance(value, Mapping):
        return {str(key): to_json_types(item) for key, item in value.items()}
    if isinstance(value, np.generic):
        return to_json_types(value.item())
    if isinstance(value, list | tuple | range | KeysView) or hasattr(value, "__array__"):
        return [to_json_types(item) for item in value]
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


def job_from_keys(keys: Keys, folder: Path, name: str = "Model") -> LoadedJob:
    """Validate job keys. Paths are relative to `folder`. Raises JobFileError."""
    return validate_job(Document(name, folder, keys, {}), os.environ)


def require_keys(keys: Keys, use: str, error: type[Exception] = SpecError) -> None:
    """Raise `error` if any of the job keys is incompatible with `use`, such as "Model" or "pair counts"."""
    require_compatible(Document("Model", Path(), keys, {}), use, error)


def build_job_keys(kind: Any, label: Any, time: Any, features: Any, others: Keys) -> Keys:
    """Return the job keys for the arguments of Model. Features may still lack their kinds. Raises SpecError.

    others: The remaining keyword arguments. The job's task, such as a bandit or a feed, supplies the default kind,
        decides whether `context` is an argument, and adds the keys that it implies.
    """
    kind, label, time, features, others = to_json_types([kind, label, time, features, others])
    if kind is None:
        kind = task_type({**others, "model": None}).default_kind

    keys: Keys = {"job": "model", "source": {}, "model": as_section(kind, "kind")}
    if time is not None:
        keys["event_time"] = as_section(time, "column")
    if isinstance(label, list):
        keys["labels"] = [as_section(entry, "column") for entry in label]
    elif label is not None:
        keys["label"] = as_section(label, "column")
    if features is not None:
        keys["features"] = _feature_entries(features)

    section_of = _sections_of_arguments(keys["model"].get("kind"))
    takes_context = task_type(others | keys).takes_context
    context = _feature_entries(others.pop("context", ())) if takes_context else []
    for name, value in others.items():
        require_keys({name: True}, "Model")  # rejects a key that a Model does not support
        if name not in section_of:
            raise SpecError(
                f"a {keys['model']['kind']} model has no setting {name}{did_you_mean(name, section_of)}; "
                "`trilith job reference` lists the keys"
            )

        if name == "weight" and isinstance(value, str):
            value = {"column": value}
        # For example, dim=16 becomes model={"dim": 16}, which is then merged into that section.
        section = section_of[name]
        if section is not None:
            value = {name: value}
            name = section
        are_sections = isinstance(value, dict) and isinstance(keys.get(name), dict)
        keys[name] = keys[name] | value if are_sections else value
    return task_type(keys).complete_keys(keys, context)


def _sections_of_arguments(kind: object) -> dict[str, str | None]:
    """Map each keyword argument of a Model to its section in a job file, or to None for a top-level key."""
    options: Any = MODELS.get(str(kind))
    if options is None:
        hint = did_you_mean(str(kind), MODELS)
        raise SpecError(f"there is no model kind {kind}{hint}; use one of {', '.join(MODELS)}")

    # If several sections have a key of the same name, the last one here gets it.
    return {
        **dict.fromkeys(declared_keys(TrainSection), "train"),
        **dict.fromkeys(declared_keys(options), "model"),
        **dict.fromkeys(_LABEL_KEYS, "label"),
        **dict.fromkeys(JobSettings.model_fields),
    }


def model_kind(keys: Keys) -> str:
    return "bandit" if keys.get("bandit") else str(keys["model"].get("kind"))


def is_recommender(keys: Keys) -> bool:
    return "Predict" not in task_type(keys).calls


def check_keys(keys: Keys, folder: Path) -> None:
    """Validate the keys that do not depend on the data. Raises JobFileError."""
    with_kinds = [feature for feature in keys.get("features", ()) if "kind" in feature]
    placeholder = {"name": "item", "kind": "categorical"}
    checked = {**keys, "features": with_kinds or [placeholder]}

    # The `bandit` section refers to features, so skip it while some features have yet to be inferred from the data.
    if with_kinds != keys.get("features"):
        checked["bandit"] = None
    job_from_keys(with_in_memory_source(checked), folder)


def with_default_pair_counts(keys: Keys) -> Keys:
    """Return the keys with `pairs: auto` added if the other settings allow it. Use this only for the default model kind."""
    # Weighted rows are often aggregates, with one row for clicks and one for non-clicks, so pair counts would leak the
    # label. A model that starts from another one uses that model's pairs.
    if "pairs" in keys or any(map(keys.get, ("weight", "base", "init_from"))):
        return keys
    try:
        require_keys(keys | {"pairs": "auto"}, "pair counts")
    except SpecError:
        return keys
    return keys | {"pairs": "auto"}


def with_in_memory_source(keys: Keys) -> Keys:
    """Return the keys with a placeholder source, so that they can be validated without any data files."""
    kept = {
        key: value
        for key, value in keys["source"].items()
        if key in ("lateness", "unique", "shuffle")
    }
    return {**keys, "source": {"format": "parquet", "path": DATA_FOLDER, **kept}}


def as_section(value: Any, key: str) -> Keys:
    """Expand a shorthand, such as label="click", into a section with the one `key`."""
    return value if isinstance(value, dict) else {key: value if value is None else str(value)}


def _feature_entries(features: Any) -> list[Keys]:
    if isinstance(features, dict):
        return [{"name": name, **as_section(entry, "kind")} for name, entry in features.items()]
    listed = [features] if isinstance(features, str) else features
    return [as_section(entry, "name") for entry in listed]
