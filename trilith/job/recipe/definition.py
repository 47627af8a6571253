"""A model's definition: the keys of a job that are needed to use its model without the job's data or services."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.job.recipe.examples import resolve_event_time
from trilith.job.recipe.slates import configured_slates
from trilith.job.schema.document import ErrorLocations, url_or_path
from trilith.job.tasks import task_of
from trilith.model.assembly.event_time import EventTimeSpec

if TYPE_CHECKING:
    from trilith.job.model_recipe import ModelRecipe
    from trilith.job.schema.job_file import LoadedJob

# The source of a definition. Parquet implies no label or time, and has lists.
DATA_FOLDER = "data"
_WHOLE_KEYS = (
    *("event_time", "explode", "label", "labels", "negatives", "weight", "features", "computed"),
    *("slates", "statistics", "missing", "model", "bandit", "calibration", "tables", "dense"),
    "pairs",
    "candidates",
)
# The keys that concern the model in sections that also hold addresses or credentials.
_INNER_KEYS = {
    "source": ("lateness", "unique"),
    "serve": ("recommend", "uncertainty", "random_share", "value"),
    "guard": ("columns",),
}
# The keys of `train` and `serve` that suit any model.
_HOW_TO_RUN = {
    *("quarantine", "workers", "standbys", "prefetch_batches", "max_drift", "max_wait"),
    *("active_workers", "memory", "on_full", "precision"),
    "random_share",
}


def model_definition(job: LoadedJob, recipe: ModelRecipe | None = None) -> dict[str, Any]:
    """Return the keys of a valid job with the same model, whose source is a folder of Parquet files."""
    root, settings, errors = job.document.root, job.settings, ErrorLocations(job.document)
    found: dict[str, Any] = {"job": job.name, "source": {"format": "parquet", "path": DATA_FOLDER}}
    # The source format and the joiner imply settings, which must now be stated.
    time = resolve_event_time(job, errors)
    if isinstance(time, EventTimeSpec):
        found["event_time"] = {"column": time.column, "unit": time.format}
    task = task_of(job)
    found |= task.implied_keys()
    found |= {key: root[key] for key in _WHOLE_KEYS if root.get(key) is not None}
    train = {key: value for key, value in root.get("train", {}).items() if key != "quarantine"}
    slates = (task.presets.slates or (recipe.slates if recipe else configured_slates(job))).value
    if slates is not None and slates.column is not None:
        train["metrics"] = {**train.get("metrics", {}), "impression": slates.column}
    if train:
        found["train"] = train
    for name, keys in _INNER_KEYS.items():
        section = root[name] if isinstance(root.get(name), dict) else {}
        if kept := {key: section[key] for key in keys if key in section}:
            found[name] = {**found.get(name, {}), **kept}
    if settings.base is not None:
        paths = {key: root["base"][key] for key in ("job", "store") if root["base"].get(key)}
        folder = job.document.folder
        found["base"] = root["base"] | {
            key: url_or_path(path, folder) for key, path in paths.items()
        }
    return found


def runtime_keys(keys: dict[str, Any]) -> dict[str, Any]:
    """Return the keys of a job that say how it runs, rather than which model it has."""
    found = {}
    for name, value in keys.items():
        if isinstance(value, dict) and name in (*_INNER_KEYS, "train"):
            own = {*_INNER_KEYS.get(name, value)} - _HOW_TO_RUN
            if rest := {key: item for key, item in value.items() if key not in own}:
                found[name] = rest
        elif name not in (*_WHOLE_KEYS, "base", "train", "serve"):
            found[name] = value
    return found


def imported_names(keys: dict[str, Any]) -> list[str]:
    """Return the Python functions and classes that a job's model imports, as MODULE:NAME."""
    names = [column["function"] for column in (keys.get("computed") or {}).values()]
    return [*filter(None, [*names, (keys.get("model") or {}).get("module")])]
