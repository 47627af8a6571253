"""The job file of a saved model: the model's own keys, and the keys that its user has added.

The user's values stay YAML nodes, so that ${NAME} is never replaced by its value, which may be a secret.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import yaml

from trilith.base.errors import SpecError
from trilith.engine.saved_ids import MARK
from trilith.job.recipe.definition import DATA_FOLDER, runtime_keys
from trilith.job.schema.document import escape_variables, referenced_variables

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.api.model_keys import Keys

HEADER = f"""\
{MARK}, which updates the model's settings and keeps the other keys.
#   trilith serve job.yaml    serves the model
#   trilith train job.yaml    trains it further on Parquet files that you add to data/
"""
EMPTY = "empty.parquet"
# The folder for new data gets this prefix until its name is free: data, new-data, new-new-data.
_PREFIX = "new-"
# The sections that follow a loaded model to another folder. Two jobs cannot share a feedback loop.
_SERVICES = ("serve", "guard", "cluster", "admin", "status_page", "tracing", "store", "train")
_PATH_KEYS = ("file", "cert", "key", "client_ca")


class _Dumper(yaml.SafeDumper):
    """Writes strings so that a job file reads them literally, even 1e3 or a column called ${NAME}."""

    def represent_data(self, data: Any) -> yaml.Node:
        if isinstance(data, yaml.Node):
            return data
        if isinstance(data, dict) and any(isinstance(value, yaml.Node) for value in data.values()):
            # Within braces, ${NAME} would need quotes, which would make it a string.
            return self.represent_mapping("tag:yaml.org,2002:map", data, flow_style=False)
        if not isinstance(data, str):
            return super().represent_data(data)
        style = None if data[:1].isalpha() else "'"
        return self.represent_scalar("tag:yaml.org,2002:str", escape_variables(data), style)


def render_job_file(keys: Keys, earlier: str, services: str) -> str:
    """Return the text of a job file with the model's keys and the user's runtime keys. Raises SpecError.

    Runtime keys say how a job runs. If both have a key of one section, the model's value wins.

    earlier: The text of the folder's job file, which supplies the runtime keys, or "" if it has none.
    services: The result of read_service_sections(), which supplies them if there is no earlier file.
    """
    old = _parse_sections(earlier or services)
    runtime = runtime_keys(old)
    merged = dict(keys)

    # An earlier file keeps its own source, so only the model's keys of that section are updated.
    if earlier and ("source" in old or "join" in old):
        source = merged.pop("source")
        model_keys = {key: source[key] for key in source if key not in ("format", "path")}
        if model_keys:
            merged["source"] = model_keys

    for name, value in runtime.items():
        is_shared = isinstance(value, dict) and isinstance(merged.get(name), dict)
        merged[name] = value | merged[name] if is_shared else value

    # If no value changes, keep the earlier text with the user's comments and layout.
    text = _job_file_header(keys["source"]["path"]) + _dump_yaml(merged)
    is_unchanged = _parse_as_strings(earlier) == _parse_as_strings(text)
    return earlier if is_unchanged and earlier.startswith(MARK) else text


def _parse_as_strings(text: str) -> object:
    return yaml.load(text, yaml.BaseLoader)  # noqa: S506  # this loader builds no objects


def source_folder(folder: Path, earlier: str) -> str:
    """Return the name of a saved job's folder for new data. A folder that already has other files is skipped."""
    name = DATA_FOLDER
    while True:
        path = folder / name
        is_from_earlier_save = _job_file_header(name) in earlier or (path / EMPTY).exists()
        if is_from_earlier_save or not _has_visible_files(path):
            return name
        name = _PREFIX + name


def _has_visible_files(path: Path) -> bool:
    """Return whether a path is a file, or a folder with an entry whose name starts with neither "." nor "_"."""
    return path.is_file() or any(path.glob("[!._]*"))


def _job_file_header(source: str) -> str:
    return HEADER.replace(f"{DATA_FOLDER}/", f"{source}/")


def read_service_sections(file: Path) -> str:
    """Return the sections of a job file that render_job_file() should keep for its model in any folder."""
    old = _parse_sections(file.read_text(encoding="utf-8"))
    kept = {name: old[name] for name in _SERVICES if isinstance(old.get(name), dict)}
    # The job in another folder must share neither the impression log nor the store of this one.
    kept.get("serve", {}).pop("impressions", None)
    kept.get("store", {}).pop("url", None)
    # A webhook's URL is a secret, so it follows the model only as a variable.
    webhook = kept.get("guard", {}).get("webhook")
    if webhook is not None and not referenced_variables(str(webhook.value)):
        del kept["guard"]["webhook"]

    # Only the source that save() wrote keeps its `follow` key.
    source: Any = old.get("source")
    path = source["path"].value if isinstance(source, dict) and "path" in source else ""
    is_saved_source = str(path).replace(_PREFIX, "") == DATA_FOLDER
    if is_saved_source:
        kept["source"] = {key: source[key] for key in ("follow",) if key in source}

    for section in kept.values():
        for node in section.values():
            _make_paths_absolute(node, file.resolve().parent)
    return _dump_yaml(kept)


def _parse_sections(text: str) -> Keys:
    """Return a job file as a dict of sections, each a dict too. All other values stay YAML nodes."""

    def node_to_dict(node: Any) -> Any:
        is_mapping = isinstance(node, yaml.MappingNode)
        return {key.value: value for key, value in node.value} if is_mapping else node

    try:
        root = node_to_dict(yaml.compose(text, yaml.SafeLoader)) or {}
        return {name: node_to_dict(node) for name, node in root.items()}
    except (yaml.YAMLError, AttributeError, TypeError) as error:
        raise SpecError(
            "the folder's job.yaml is not valid YAML; correct it, or choose another folder"
        ) from error


def _make_paths_absolute(node: Any, folder: Path) -> None:
    """Resolve the paths in a mapping or a list of mappings, unless they start with a variable or with ~."""
    children = node.value if isinstance(node, yaml.SequenceNode) else [node]
    for child in children:
        if not isinstance(child, yaml.MappingNode):
            continue
        for key, path in child.value:
            is_path = key.value in _PATH_KEYS and path.tag.endswith("str")
            if is_path and path.value and not path.value.startswith(("$", "~")):
                path.value = str(folder / path.value)


def _dump_yaml(keys: Keys) -> str:
    return yaml.dump(keys, Dumper=_Dumper, sort_keys=False, default_flow_style=None, width=100)
