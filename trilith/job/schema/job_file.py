"""Load a job file: parse YAML, expand variables and feature ranges, and validate each key."""

from __future__ import annotations

import json
import os
import re
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from pydantic import ValidationError
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue

from trilith.base.section import section_to_dict
from trilith.job.errors import JobFileError
from trilith.job.schema.document import Document, parse_document, read_document
from trilith.job.schema.problems import validation_problems
from trilith.job.schema.settings import JobSettings
from trilith.job.schema.tables_alone import is_tables_alone, with_external_loop

if TYPE_CHECKING:
    from collections.abc import Mapping
    from contextlib import AbstractContextManager

    from trilith.job.schema.document import KeyPath

# "C{1..26}" in the name of a feature stands for C1 to C26.
_RANGE = re.compile(r"\{(\d+)\.\.(\d+)\}")
_LONGEST_RANGE = 10_000
# Only this many digits of a range's first and last numbers are read.
_MOST_RANGE_DIGITS = 18
# At most one feature per slot.
_MOST_FEATURES = 1 << 16
_FEATURES = "features"


@dataclass(frozen=True, slots=True)
class LoadedJob:
    """A job file whose keys have been validated individually.

    environment: The environment variables that the job may use.
    served_from: The folder of the job that serves this model as a challenger, if any.
    """

    settings: JobSettings
    document: Document
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    served_from: Path | None = None

    @property
    def code_folder(self) -> Path:
        return self.served_from or self.document.folder

    @property
    def name(self) -> str:
        return self.settings.job

    def reject(self, path: KeyPath, message: str) -> NoReturn:
        self.document.reject(path, message)

    def located_at(self, *path: str | int) -> AbstractContextManager[None]:
        return self.document.located_at(*path)

    def with_source(self, section: object, key: KeyPath = ("source",)) -> LoadedJob:
        """Return a copy that reads another source section. Errors about that section are reported at `key`."""
        settings = self.settings.model_copy(update={"source": section})
        return replace(self, settings=settings, document=replace(self.document, source_key=key))


def load_job(
    path: Path | str,
    environment: Mapping[str, str] | None = None,
    changes: Mapping[KeyPath, Any] | None = None,
) -> LoadedJob:
    """Read and validate a job file. Raises JobFileError.

    `environment` defaults to os.environ. `changes` sets values by key path (see Document.with_value).
    """
    variables = os.environ if environment is None else environment
    document = read_document(Path(path), variables)
    for place, value in (changes or {}).items():
        document = document.with_value(place, value)
    return validate_job(document, variables)


def parse_job(
    text: str,
    *,
    file: str = "job",
    folder: Path | None = None,
    environment: Mapping[str, str] | None = None,
) -> LoadedJob:
    """Parse and validate the text of a job file, with paths relative to `folder`. See load_job()."""
    where = Path.cwd() if folder is None else folder
    variables = os.environ if environment is None else environment
    return validate_job(parse_document(text, file, where, variables), variables)


@cache
def job_schema() -> dict[str, Any]:
    return JobSettings.model_json_schema(schema_generator=_InOrder)


class _InOrder(GenerateJsonSchema):
    """A schema generator that keeps keys in declaration order and uses their job file names."""

    def encode_default(self, dft: object) -> object:
        return super().encode_default(section_to_dict(dft))

    def sort(self, value: JsonSchemaValue, parent_key: str | None = None) -> JsonSchemaValue:
        del parent_key
        return value


def validate_job(document: Document, environment: Mapping[str, str]) -> LoadedJob:
    """Expand the feature ranges of a document, and validate each key. Raises JobFileError."""
    document = _with_ranges_expanded(document)
    root = document.root
    # The schema requires a model and a source. These placeholders are replaced below.
    if root.get("bandit") is not None:
        root = {"model": {"kind": "logistic"}, **root}
    elif is_tables_alone(root):
        root = {**root, "model": {"kind": "logistic"}, "source": {"format": "synthetic"}}
    try:
        # Validate as JSON, where strict mode distinguishes strings from numbers but accepts lists for tuples.
        settings = JobSettings.model_validate_json(json.dumps(root), strict=True)
    except ValidationError as error:
        raise JobFileError(validation_problems(document, error, job_schema())) from error

    if settings.bandit is not None:
        from trilith.job.schema.bandit import with_bandit

        settings = with_bandit(settings, settings.bandit, document)
    elif is_tables_alone(document.root):
        settings = with_external_loop(settings)
    return LoadedJob(settings, document, environment)


def escape_ranges(name: str) -> str:
    """Return a feature name for a column, in which a range such as {1..3} has become 1_3 and is not expanded."""
    return _RANGE.sub(r"\1_\2", name)


def _with_ranges_expanded(document: Document) -> Document:
    """Expand feature names with a range, such as C{1..26}, into one feature per number.

    Raises JobFileError for a descending or overlong range, two different ranges in one entry, or too many
    features.
    """
    entries = document.root.get(_FEATURES)
    if not isinstance(entries, list):
        return document

    # Expanding renumbers the entries, so each expanded entry gets the line numbers of the one that it came from.
    lines = {path: line for path, line in document.lines.items() if path[:1] != (_FEATURES,)}
    lines[(_FEATURES,)] = document.line_number((_FEATURES,)) or 1
    # This maps an entry's old index to the line numbers of its keys, whose paths are relative to the entry.
    lines_by_entry: dict[str | int, dict[KeyPath, int]] = {}
    for path, line in document.lines.items():
        if path[:1] == (_FEATURES,) and len(path) > 1:
            lines_by_entry.setdefault(path[1], {})[path[2:]] = line

    features: list[Any] = []
    for place, entry in enumerate(entries):
        old_path: KeyPath = (_FEATURES, place)
        for expanded in _expand_feature_entry(document, old_path, entry):
            if len(features) == _MOST_FEATURES:
                message = f"is feature {_MOST_FEATURES + 1:,}; a job has at most {_MOST_FEATURES:,}"
                document.reject(old_path, message)
            new_path: KeyPath = (_FEATURES, len(features))
            lines |= {
                (*new_path, *path): line for path, line in lines_by_entry.get(place, {}).items()
            }
            features.append(expanded)
    return replace(document, root={**document.root, _FEATURES: features}, lines=lines)


def _expand_feature_entry(document: Document, path: KeyPath, entry: Any) -> list[Any]:
    """Return a copy of the entry for each number of the range in its name, or only the entry if there is no range."""
    name = entry.get("name") if isinstance(entry, dict) else None
    match = _RANGE.search(name) if isinstance(name, str) else None
    if match is None:
        return [entry]

    first, last = (int(end[:_MOST_RANGE_DIGITS]) for end in match.groups())
    if not first <= last < first + _LONGEST_RANGE:
        document.reject(
            (*path, "name"),
            f"found the range {match[0]}; it must be ascending and cover at most {_LONGEST_RANGE:,} "
            "numbers",
        )

    for key, value in entry.items():
        others = set(_RANGE.findall(str(value))) - {match.groups()}
        if others:
            message = f"found a range that differs from {match[0]} in the feature's name; use the same one"
            document.reject((*path, key), message)
    return [_substitute_range(entry, match[0], str(number)) for number in range(first, last + 1)]


def _substitute_range(value: Any, range_text: str, number: str) -> Any:
    if isinstance(value, str):
        return value.replace(range_text, number)
    if isinstance(value, list):
        return [_substitute_range(item, range_text, number) for item in value]
    if isinstance(value, dict):
        return {key: _substitute_range(item, range_text, number) for key, item in value.items()}
    return value
