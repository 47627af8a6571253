"""Find the job and the store that trilith.load() opens."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from trilith.api.saved_job import read_service_sections
from trilith.base.errors import FileMissingError, NoStoreError, SpecError, TrilithError
from trilith.engine.saved_ids import IDS, JOB
from trilith.job import load_job
from trilith.job.recipe.definition import imported_names, model_definition
from trilith.job.schema.document import read_document, url_or_path
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.definition import read_definition

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.api.model_keys import Keys
    from trilith.job.schema.job_file import LoadedJob

# How many folders above a store are searched for its job file.
_FOLDERS_ABOVE = 4


class Found(NamedTuple):
    """A stored model: its definition, the folder of its modules, the URL of its store, and its job's other keys.

    job: The job file that the model was found through, if any.
    """

    keys: Keys
    folder: Path
    store: str
    services: str = ""
    job: LoadedJob | None = None


def find_model(path: str, job: str | None) -> Found:
    """Find a model, given a saved folder, a job file or a store. Raises JobFileError, SpecError or StoreError.

    The model's settings come from the first of these that exists: the file `job`, the job file at `path`, the
    definition in the store, and a job file near the store that names it.
    """
    url = url_or_path(path, Path.cwd())
    if job is not None:
        return _model_from_job(load_job(job), url)

    if "://" not in url:
        job_file = Path(url, JOB) if Path(url).is_dir() else Path(url)
        if job_file.is_file():
            return _model_from_job(load_job(job_file), store=None)
        if not Path(url).exists():
            raise SpecError(f"{path} does not exist; pass a saved model, a job file or a store")

    with suppress(FileMissingError):
        stored = read_definition(open_location(url))
        # A saved model may have been moved together with its modules.
        is_saved = "://" not in url and Path(url).with_name(IDS).is_dir()
        folder = Path(url).parent if is_saved else Path(stored.folder)
        return Found(json.loads(stored.text), folder, url)

    file = next(_job_files_using_store(url), None)
    if file is not None:
        return _model_from_job(load_job(file), url)
    raise SpecError(
        f"{path} is not a saved model, or is a store that does not record its model's settings; pass "
        "the job file too: trilith.load(STORE, job=FILE)"
    )


def reject_custom_code(job: LoadedJob) -> None:
    """Raise SpecError if a model or its base model names Python code."""
    names = imported_names(job.document.root)
    base = job.settings.base
    if base is not None:
        names += imported_names(load_job(job.document.resolve_path(base.job)).document.root)
    if names:
        raise SpecError(
            f"loading this model would run {', '.join(names)}; if you trust it, pass allow_code=True"
        )


def _model_from_job(job: LoadedJob, store: str | None) -> Found:
    """Return a job's model. If `store` is None, the job's own store is used."""
    if store is None:
        if job.settings.store is None:
            raise NoStoreError("loading a model")
        store = url_or_path(job.settings.store.url, job.document.folder)
    return Found(
        model_definition(job),
        job.code_folder,
        store,
        read_service_sections(Path(job.document.file)),
        job,
    )


def _job_files_using_store(store: str) -> Iterator[Path]:
    """Yield the job files near a store, or in the working directory, that name it."""
    above = () if "://" in store else Path(store).resolve().parents[:_FOLDERS_ABOVE]
    for folder in (*above, Path.cwd()):
        for file in sorted(folder.glob("*.y*ml")):
            if _names_store(file, store):
                yield file


def _names_store(file: Path, store: str) -> bool:
    with suppress(TrilithError):  # the file may be no job file
        document = read_document(file, os.environ)
        url = document.value_at(("store", "url"))
        if isinstance(url, str):
            return os.path.realpath(url_or_path(url, document.folder)) == os.path.realpath(store)
    return False
