"""A model's definition: the keys of a job that are needed to use its model without the job's data or services.

Each key declares its scope (base.section.Scope), which decides whether the definition keeps it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, get_args

from trilith.base.section import Scope, declared_keys
from trilith.job.recipe.examples import resolve_event_time
from trilith.job.recipe.slates import configured_slates
from trilith.job.schema.document import ErrorLocations, url_or_path
from trilith.job.schema.settings import JobSettings
from trilith.job.tasks import task_of
from trilith.model.assembly.event_time import EventTimeSpec

if TYPE_CHECKING:
    from trilith.job.model_recipe import ModelRecipe
    from trilith.job.schema.job_file import LoadedJob

# The placeholder source of a definition: a folder of Parquet files. That format supports lists, and implies no label or
# time column.
DATA_FOLDER = "data"
# A definition lists its keys in declaration order, except that each key here comes before the key that it maps to. This
# is the order of earlier releases, so the same job always stores the same bytes.
_STORED_BEFORE = {
    "labels": "negatives",
    "pairs": "train",
    "candidates": "train",
    "recommend": "uncertainty",
}


def _declared_scopes(annotation: Any) -> dict[str, Scope]:
    """Return the scopes that the keys of a section declare, in stored order. The type may be a union."""
    keys = declared_keys(annotation) if isinstance(annotation, type) else {}
    scopes = {name: scope for name in keys if (scope := keys[name].metadata.get("scope"))}
    for member in get_args(annotation):
        scopes |= _declared_scopes(member)
    names = [*scopes]
    for name in filter(scopes.get, _STORED_BEFORE):
        names.remove(name)
        names.insert(names.index(_STORED_BEFORE[name]), name)
    return {name: scopes[name] for name in names}


_SCOPES = _declared_scopes(JobSettings)
if _UNSCOPED := JobSettings.model_fields.keys() - _SCOPES.keys():
    raise TypeError(f"declare the scope of these top-level job keys: {sorted(_UNSCOPED)}")
# The sections whose keys differ in scope, each with the keys that override the section's scope.
_MIXED_SECTIONS = {
    name: scopes
    for name, field in JobSettings.model_fields.items()
    if (scopes := _declared_scopes(field.annotation))
}
# The top-level keys that define the model with all their contents.
MODEL_KEYS = [name for name in _SCOPES if _SCOPES[name] != "run" and name not in _MIXED_SECTIONS]


def _scope(section: str, name: str) -> Scope:
    return _MIXED_SECTIONS[section].get(name, _SCOPES[section])


def model_definition(job: LoadedJob, recipe: ModelRecipe | None = None) -> dict[str, Any]:
    """Return the keys of a valid job with the same model, whose source is a folder of Parquet files."""
    root, settings, errors = job.document.root, job.settings, ErrorLocations(job.document)
    definition: dict[str, Any] = {"job": job.name}
    definition["source"] = {"format": "parquet", "path": DATA_FOLDER}
    # The source format and the joiner imply settings, which must now be stated.
    time = resolve_event_time(job, errors)
    if isinstance(time, EventTimeSpec):
        definition["event_time"] = {"column": time.column, "unit": time.format}
    task = task_of(job)
    definition |= task.implied_keys()
    definition |= {name: root[name] for name in MODEL_KEYS if root.get(name) is not None}
    sections = {name: _stored_keys(name, root.get(name)) for name in _MIXED_SECTIONS}
    slates = (task.presets.slates or (recipe.slates if recipe else configured_slates(job))).value
    if slates is not None and slates.column is not None:
        train = sections["train"]
        train["metrics"] = {**train.get("metrics", {}), "impression": slates.column}
    for name, keys in sections.items():
        if keys:
            definition[name] = definition.get(name, {}) | keys
    if settings.base is not None:
        paths = {key: root["base"][key] for key in ("job", "store") if root["base"].get(key)}
        folder = job.document.folder
        definition["base"] = definition.pop("base") | {
            key: url_or_path(path, folder) for key, path in paths.items()
        }
    return definition


def _stored_keys(section: str, values: object) -> dict[str, Any]:
    """Return the part of a mixed section that belongs in the definition. A section may be `off`."""
    if not isinstance(values, dict):
        return {}
    # A section that is stored by default keeps the order of the job file.
    names = _MIXED_SECTIONS[section] if _SCOPES[section] == "run" else values
    return {
        name: values[name] for name in names if name in values and _scope(section, name) != "run"
    }


def runtime_keys(keys: dict[str, Any]) -> dict[str, Any]:
    """Return the keys of a job that say how it runs, rather than which model it has."""
    kept = {}
    for name, value in keys.items():
        if name in _MIXED_SECTIONS and isinstance(value, dict):
            if rest := {key: item for key, item in value.items() if _scope(name, key) != "model"}:
                kept[name] = rest
        # An empty `serve:` line would replace the model's keys in that section.
        elif _SCOPES.get(name) != "model" and name != "serve":
            kept[name] = value
    return kept


def imported_names(keys: dict[str, Any]) -> list[str]:
    """Return the Python functions and classes that a job's model imports, as MODULE:NAME."""
    names = [column["function"] for column in (keys.get("computed") or {}).values()]
    return [*filter(None, [*names, (keys.get("model") or {}).get("module")])]
