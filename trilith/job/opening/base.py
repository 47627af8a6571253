"""Resolve a job's base model from another job's file and the snapshots in its store."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.job.opening.access import token_variables
from trilith.job.opening.source import NoSource
from trilith.job.recipe.defaults import Defaults
from trilith.job.schema.document import url_or_path
from trilith.job.schema.job_file import parse_job
from trilith.ps.store.serving_record import ModelSource

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.job.opening.base_models import StoredBases
    from trilith.job.plan import Plan
    from trilith.job.schema.document import ErrorLocations
    from trilith.job.schema.job_file import LoadedJob

# A placeholder for the tokens of services that are never started.
_NO_TOKEN = "no-token-is-needed"  # noqa: S105


def base_source(job: LoadedJob, errors: ErrorLocations) -> ModelSource | None:
    """Read the base model's job file, or return None if there is no base. Raises JobFileError."""
    section = job.settings.base
    if section is None:
        return None
    with errors.located_at("base", "job"):
        file = job.document.path(section.job)
    try:
        text = file.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        errors.reject(("base", "job"), f"{file} cannot be read: {error}")
    store = None if section.store is None else url_or_path(section.store, job.document.folder)
    return ModelSource("", text, str(file), str(file.parent), store)


def bases_of(
    job: LoadedJob,
    errors: ErrorLocations,
    resolve: Callable[..., Plan],
    source: ModelSource | None = None,
) -> StoredBases | None:
    """Open the snapshots of the job's base model, or return None if there is no base.

    `resolve` builds the base job's plan, and `source` overrides its local file. Raises JobFileError, also if
    there is no snapshot yet.
    """
    section = job.settings.base
    source = source or base_source(job, errors)
    if section is None or source is None:
        return None
    other = parse_job(
        source.text, file=source.file, folder=Path(source.folder), environment=job.environment
    )
    if other.settings.base is not None:
        errors.reject(("base", "job"), f"base job {other.name} must not have a base itself")
    # None of the base job's services start here.
    tokens = dict.fromkeys(token_variables(other.settings), _NO_TOKEN)
    plan = resolve(
        replace(other, environment={**other.environment, **tokens}),
        source=NoSource(),
        store=source.store,
    )
    if plan.examples.label.loss.name != Defaults(job).loss.name or other.settings.labels:
        errors.reject(
            ("base", "job"),
            f"job {other.name} predicts something else: both jobs need a single label with the same loss",
        )
    from trilith.job.opening.base_models import StoredBases

    bases = StoredBases(plan, SystemClock(), section.look_every)
    with errors.located_at("base"):
        bases.snapshots()
    return bases
