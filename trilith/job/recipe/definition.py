"""A model's definition: the keys of a job that are needed to use its model without the job's data or services.

Each key declares its scope (base.section.Scope), which decides whether the definition keeps it. A `model` key is
stored, and a `run` key is not. A `both` key is stored, and also counts among the runtime_keys().
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, get_args

from trilith.base.redaction import strip_credentials
from trilith.base.section import Scope, declared_keys
from trilith.job.recipe.examples import resolve_event_time
from trilith.job.recipe.slates import configured_slates
from trilith.job.schema.document import url_or_path
from trilith.job.schema.settings import JobSettings
from trilith.job.tasks import task_of
from trilith.model.assembly.event_time import EventTimeSpec

if TYPE_CHECKING:
    from trilith.job.model_recipe import ModelRecipe
    from trilith.job.schema.job_file import LoadedJob

# The path of a definition's placeholder source. The placeholder has the Parquet format, because that format supports
# lists and implies no label or time column.
DATA_FOLDER = "data"
# A definition lists its keys in declaration order, but each `a: b` here moves key a directly before key b. This
# restores the order of earlier releases, so that the same job always stores the same bytes.
_STORED_BEFORE = {
    "labels": "negatives",
    "pairs": "train",
    "candidates": "train",
    "recommend": "uncertainty",
}


def _declared_scopes(annotation: Any) -> dict[str, Scope]:
    """Return the scope of each key that declares one, in the order in which a definition stores the keys.

    annotation: A section class, or a union of them.
    """
    keys = declared_keys(annotation) if isinstance(annotation, type) else {}
    scopes = {
        name: key.metadata["scope"] for name, key in keys.items() if key.metadata.get("scope")
    }
    for member in get_args(annotation):
        scopes |= _declared_scopes(member)

    names = list(scopes)
    for name, successor in _STORED_BEFORE.items():
        if name in scopes:
            names.remove(name)
            names.insert(names.index(successor), name)
    return {name: scopes[name] for name in names}


_SCOPES = _declared_scopes(JobSettings)
if _UNSCOPED := JobSettings.model_fields.keys() - _SCOPES.keys():
    raise TypeError(f"declare the scope of these top-level job keys: {sorted(_UNSCOPED)}")
# The sections in which some keys override the section's scope. Each maps those keys to their scopes.
_MIXED_SECTIONS = {
    name: scopes
    for name, field in JobSettings.model_fields.items()
    if (scopes := _declared_scopes(field.annotation))
}
# The top-level keys that a definition stores whole.
MODEL_KEYS = [name for name in _SCOPES if _SCOPES[name] != "run" and name not in _MIXED_SECTIONS]


def _scope(section: str, name: str) -> Scope:
    """Return the scope of a key in one of _MIXED_SECTIONS: its own, or else the section's."""
    return _MIXED_SECTIONS[section].get(name, _SCOPES[section])


def model_definition(job: LoadedJob, recipe: ModelRecipe | None = None) -> dict[str, Any]:
    """Return a job's model definition: the keys of a valid job file with the same model and a placeholder source."""
    root = job.document.root
    settings = job.settings
    definition: dict[str, Any] = {"job": job.name}
    task = task_of(job)
    if task.has_model:
        definition["source"] = {"format": "parquet", "path": DATA_FOLDER}

    # The job's source may imply the time and label columns. The placeholder source does not, so state them explicitly.
    time = resolve_event_time(job)
    if isinstance(time, EventTimeSpec):
        definition["event_time"] = {"column": time.column, "unit": time.format}
    definition |= task.implied_keys()

    definition |= {name: root[name] for name in MODEL_KEYS if root.get(name) is not None}
    sections = {name: _stored_keys(name, root.get(name)) for name in _MIXED_SECTIONS}
    # Store the slate column explicitly too. The task's preset wins over the recipe, and that over the job file.
    decided_slates = recipe.slates if recipe else configured_slates(job)
    slates = (task.presets.slates or decided_slates).value
    if slates is not None and slates.column is not None:
        train = sections["train"]
        train["metrics"] = {**train.get("metrics", {}), "impression": slates.column}
    for name, keys in sections.items():
        if keys:
            definition[name] = definition.get(name, {}) | keys

    if settings.base is not None:
        # Copies of the model must not carry the credentials of the base model's store.
        # Resolve the paths, so that they do not depend on the job's folder. The `pop` also moves the key to the end.
        paths = {key: root["base"][key] for key in ("job", "store") if root["base"].get(key)}
        folder = job.document.folder
        definition["base"] = definition.pop("base") | {
            key: strip_credentials(url_or_path(path, folder)) for key, path in paths.items()
        }
    return definition


def _stored_keys(section: str, values: object) -> dict[str, Any]:
    """Return the keys of a section that belong in the definition. `values` is not a dict if the section is unset or off."""
    if not isinstance(values, dict):
        return {}
    # If the section's scope is `run`, list its stored keys in a fixed order. Otherwise keep the job file's order.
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
        # Omit a `serve:` without keys. Merged with a definition, it would erase the definition's `serve` keys.
        elif _SCOPES.get(name) != "model" and name != "serve":
            kept[name] = value
    return kept


def imported_names(keys: dict[str, Any]) -> list[str]:
    """Return the Python functions and classes that a job's model imports, as MODULE:NAME."""
    computed = keys.get("computed") or {}
    model = keys.get("model") or {}
    names = [column["function"] for column in computed.values()]
    names.append(model.get("module"))
    return [name for name in names if name]
