"""Open a saved model, or the model of a job, as a Model."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.api import saved_folder, saved_model
from trilith.api.errors import notify_reader
from trilith.api.fitted import Fitted
from trilith.api.model import Model
from trilith.api.model_keys import job_from_keys
from trilith.base.clock import SystemClock
from trilith.engine.storing import restore_engine
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.job.schema.compatibility import require_compatible
from trilith.job.spec_builder import build_spec

if TYPE_CHECKING:
    from trilith.api.inline.saving import EngineCopy
    from trilith.api.model_keys import Keys
    from trilith.ps.store.records.definition import Definition


def load(
    path: str | os.PathLike[str],
    *,
    job: str | os.PathLike[str] | None = None,
    checkpoint: int | str | None = None,
    allow_code: bool = True,
) -> Model:
    """Open a saved model or the model of any job. Nothing is written, so the job may be running.

    Args:
        path: The folder of Model.save(), a job file, or the folder or URL of a checkpoint store.
        job: The store's job file, if the store is from a release that did not record the model's settings.
        checkpoint: A model version or the name of a snapshot. The default is the newest checkpoint.
        allow_code: If False, raise SpecError instead of importing the functions or PyTorch module that a model names.
    """
    saved = saved_model.find_model(os.fspath(path), None if job is None else os.fspath(job))
    loaded = job_from_keys(saved.keys, saved.folder, os.fspath(path))
    require_compatible(loaded.document, "trilith.load")
    if not allow_code:
        saved_model.reject_custom_code(loaded)

    version = None if checkpoint is None else str(checkpoint)
    stored = open_checkpoint(
        build_spec(loaded), saved.store, version, notify_reader, source_job=saved.job
    )
    engine = restore_engine(stored, SystemClock())
    if "://" not in saved.store:
        engine.ids.restore(saved_folder.read_ids(Path(saved.store).parent))

    # Create an untrained Model as unpickling does, and then give it the restored engine.
    keys = _keys_without_source(saved.keys)
    model = Model.__new__(Model)
    model.__setstate__(
        {"given": keys, "folder": saved.folder, "model": None, "services": saved.services}
    )
    model._fitted = Fitted(keys, loaded, engine, given=keys)  # noqa: SLF001
    return model


def model_from_state_copy(definition: Definition, copy: EngineCopy) -> Model:
    """Return a Model with the state of a job that has no store."""
    keys = _keys_without_source(json.loads(definition.text))
    model = Model.__new__(Model)
    model.__setstate__({"given": keys, "folder": Path(definition.folder), "model": (keys, copy)})
    return model


def _keys_without_source(definition: Keys) -> Keys:
    """Return a definition's keys without the format and path of its source, which each call brings."""
    source = {
        key: value for key, value in definition["source"].items() if key not in ("format", "path")
    }
    return {**definition, "source": source}
