"""Resolve a job file without access to its data, store, broker or secrets, as in a container image build."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from trilith.base.section import extend_section
from trilith.job.errors import JobFileError
from trilith.job.opening.join import open_join
from trilith.job.plan import JobConfig
from trilith.job.schema.document import read_document
from trilith.job.schema.job_file import validate_job
from trilith.job.spec_builder import build_spec
from trilith.serving.config import ServingConfig

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.job import LoadedJob
    from trilith.job.schema.document import Document, KeyPath

_PLACEHOLDER = "not-set-while-kernels-are-compiled"


class _PlaceholderEnvironment(dict[str, str]):
    """The process environment, with a placeholder for each unset variable that the job file uses."""

    def __init__(self, file: Path) -> None:
        super().__init__(os.environ)
        self._file = file

    def get(self, name: str, default: Any = None) -> Any:
        """Return an environment variable, or a placeholder if the job file uses the variable and it is unset."""
        reference = ("${" + name + "}").encode()
        if not super().get(name) and reference in self._file.read_bytes():
            self[name] = f"{_PLACEHOLDER}-{name}"
        return super().get(name, default)


def load_standalone_plan(file: Path) -> JobConfig | None:
    """Return a job file's configuration. Raises JobFileError.

    Returns None if the job builds on a base model, because resolving such a job needs the base model's store.
    """
    environment = _PlaceholderEnvironment(file)
    job = _validate_job(read_document(file, environment), environment)
    if job.settings.base is not None:
        return None
    # The other deployment settings do not affect which kernels a job needs, so they keep their defaults.
    return JobConfig(
        **vars(build_spec(job)),
        serve=extend_section(job.settings.serve, ServingConfig),
        store=job.settings.store,
        open_join=None if job.settings.join is None else partial(open_join, job, workers=1),
    )


def _validate_job(document: Document, environment: _PlaceholderEnvironment) -> LoadedJob:
    """Validate the job file. If a key such as a port depends on an unset variable, use the key's default."""
    try:
        return validate_job(document, environment)
    except JobFileError as error:
        invalid_keys = {problem.key for problem in error.problems}
        # These keys are invalid because they hold a placeholder.
        unset = [
            path
            for path in _paths_with_placeholder(document.root)
            if document.format_path(path) in invalid_keys
        ]
        if not unset:
            raise

    reduced = document
    for path in unset:
        reduced = _remove_key(reduced, path)
    try:
        return validate_job(reduced, environment)
    except JobFileError as error:
        needed = {document.format_path(path) for path in unset}
        message = (
            "this key is required, but its environment variable is not set; set the variable, or omit "
            "the job file to compile all kernels"
        )
        raise JobFileError(
            [
                replace(problem, message=message) if problem.key in needed else problem
                for problem in error.problems
            ]
        ) from error


def _remove_key(document: Document, path: KeyPath) -> Document:
    parent = path[:-1]
    rest = {key: value for key, value in document.value_at(parent).items() if key != path[-1]}
    return document.with_value(parent, rest) if parent else replace(document, root=rest)


def _paths_with_placeholder(value: Any, path: KeyPath = ()) -> Iterator[KeyPath]:
    """Yield the path of each key, at any depth, whose value is a string that contains a placeholder."""
    if isinstance(value, dict):
        for key, item in value.items():
            if isinstance(item, str) and _PLACEHOLDER in item:
                yield (*path, key)
            yield from _paths_with_placeholder(item, (*path, key))
    elif isinstance(value, list):
        for place, item in enumerate(value):
            yield from _paths_with_placeholder(item, (*path, place))
