"""Resolve a job's base model from another job's file and the snapshots in its store."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.errors import NoStoreError
from trilith.job.opening.runtime import resolve_store_section
from trilith.job.recipe.defaults import Defaults
from trilith.job.schema.compatibility import require_compatible
from trilith.job.schema.document import url_or_path
from trilith.job.schema.job_file import parse_job

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.job.model_spec import ModelSpec
    from trilith.job.opening.base_models import StoredBases
    from trilith.job.schema.job_file import LoadedJob
    from trilith.ps.store.records.serving_record import ModelSource


def read_base_model_source(job: LoadedJob) -> ModelSource | None:
    """Read the base model's job file, or return None if there is no base. Raises JobFileError."""
    section = job.settings.base
    if section is None:
        return None
    from trilith.ps.store.records.serving_record import ModelSource

    with job.located_at("base", "job"):
        file = job.document.resolve_path(section.job)
    try:
        text = file.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        job.reject(("base", "job"), f"{file} cannot be read: {error}")
    store = None if section.store is None else url_or_path(section.store, job.document.folder)
    return ModelSource(name="", text=text, file=str(file), folder=str(file.parent), store=store)


def open_base_models(
    job: LoadedJob,
    build_spec: Callable[[LoadedJob], ModelSpec],
    source: ModelSource | None = None,
) -> StoredBases | None:
    """Open the snapshots of the job's base model, or return None if there is no base.

    `build_spec` builds the base job's model, and `source` overrides its local file. Raises JobFileError, also if
    there is no snapshot yet.
    """
    section = job.settings.base
    source = source or read_base_model_source(job)
    if section is None or source is None:
        return None

    base_job = parse_job(
        source.text, file=source.file, folder=Path(source.folder), environment=job.environment
    )
    if base_job.settings.base is not None:
        job.reject(("base", "job"), f"base job {base_job.name} must not have a base itself")

    require_compatible(base_job.document, "base model")
    spec = build_spec(base_job)
    store = resolve_store_section(base_job, source.store)
    if spec.examples.label.loss.name != Defaults(job).loss.name or base_job.settings.labels:
        job.reject(
            ("base", "job"),
            f"job {base_job.name} predicts something else: both jobs need a single label with the same loss",
        )

    from trilith.job.opening.base_models import StoredBases

    with job.located_at("base"):
        if store is None:
            raise NoStoreError("a base model")
        bases = StoredBases(spec, store.url, SystemClock(), section.look_every)
        bases.snapshots()  # raises an error if there is none
    return bases
