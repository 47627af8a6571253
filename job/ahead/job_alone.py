"""The plan of a job of which there is only the file, as where an image is built: no data, store, broker or secrets."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from trilith.job import resolve
from trilith.job.document import read_document
from trilith.job.errors import JobFileError
from trilith.job.job_file import checked_job
from trilith.job.open_source import NoSource
from trilith.job.resolve_access import token_variables

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.job import Job
    from trilith.job.document import Document, KeyPath
    from trilith.job.plan import Plan

_STAND_IN = "not-set-while-kernels-are-compiled"


class _Environment(dict[str, str]):
    """That of the process; a variable that the text needs and that is not set has a stand-in."""

    def __init__(self, file: Path) -> None:
        super().__init__(os.environ)
        self._file = file

    def get(self, name: str, default: Any = None) -> Any:
        """Asked once the file has been read, and found to be of a reasonable size."""
        if not super().get(name) and f"${{{name}}}".encode() in self._file.read_bytes():
            self[name] = f"{_STAND_IN}-{name}"
        return super().get(name, default)


def plan_alone(file: Path) -> Plan | None:
    """The plan of a job file; None: it depends on the store of a base. Raises JobFileError."""
    environment = _Environment(file)
    job = _job_of(read_document(file, environment), environment)
    if job.settings.base is not None:
        return None
    tokens = dict.fromkeys(token_variables(job.settings), _STAND_IN)
    return resolve(replace(job, environment={**environment, **tokens}), source=NoSource())


def _job_of(document: Document, environment: _Environment) -> Job:
    """Without the keys that cannot have a stand-in, such as a port: they get their defaults."""
    try:
        return checked_job(document, environment)
    except JobFileError as error:
        wrong = {problem.key for problem in error.problems}
        unset = [path for path in _with_stand_in(document.root) if document.dotted(path) in wrong]
        if not unset:
            raise
    less = document
    for path in unset:
        less = _without(less, path)
    try:
        return checked_job(less, environment)
    except JobFileError as error:
        needed = {document.dotted(path) for path in unset}
        told = "is needed, and comes from an environment variable that is not set; set it, or leave the job out to compile all kernels"
        raise JobFileError(
            [replace(one, message=told) if one.key in needed else one for one in error.problems]
        ) from error


def _without(document: Document, path: KeyPath) -> Document:
    rest = {key: value for key, value in document.at(path[:-1]).items() if key != path[-1]}
    return document.changed(path[:-1], rest) if path[:-1] else replace(document, root=rest)


def _with_stand_in(value: Any, path: KeyPath = ()) -> Iterator[KeyPath]:
    """The keys whose texts have it."""
    if isinstance(value, dict):
        for key, each in value.items():
            if isinstance(each, str) and _STAND_IN in each:
                yield (*path, key)
            yield from _with_stand_in(each, (*path, key))
    elif isinstance(value, list):
        for place, each in enumerate(value):
            yield from _with_stand_in(each, (*path, place))
