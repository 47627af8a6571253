"""The user's modules that a job runs."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.job_code.files import Entry
from trilith.job.errors import JobFileError
from trilith.job.opening.base import read_base_model_source
from trilith.job.recipe.definition import imported_names
from trilith.job.schema.job_file import parse_job

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob


def code_entries(job: LoadedJob) -> list[Entry]:
    """Return the modules of a job's model, computed columns, challengers and base model."""
    entries = _model_entries(job)

    # serve.modules also lists text encoders, which are data.
    classes = [name for name in job.settings.serve.modules if ":" in name]
    entries += [Entry.of(name, job.code_folder) for name in classes]

    with suppress(JobFileError):  # building the model reports a base job that cannot be read
        entries += _base_entries(job)
    return entries


def _base_entries(job: LoadedJob) -> list[Entry]:
    base = read_base_model_source(job)
    if base is None:
        return []
    folder = Path(base.folder)
    base_job = parse_job(base.text, file=base.file, folder=folder, environment=job.environment)
    return _model_entries(base_job)


def _model_entries(job: LoadedJob) -> list[Entry]:
    return [Entry.of(name, job.code_folder) for name in imported_names(job.document.root)]
