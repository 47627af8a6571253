"""Rebuild the model that wrote a checkpoint, after its job file or code has changed.

A store must not be able to run code, so nothing is imported that the current job does not import.
"""

from __future__ import annotations

from dataclasses import field, fields, replace
from typing import TYPE_CHECKING, Any

from trilith.base.errors import OperationalError
from trilith.base.section import section
from trilith.job.errors import JobFileError
from trilith.job.model_spec import TrainedModel
from trilith.job.recipe.provenance import Provenance
from trilith.job.schema.document import Document
from trilith.job.schema.job_file import validate_job
from trilith.model.models.pytorch.changes.equality import is_same_trace
from trilith.model.models.pytorch.changes.replay import TracedModel
from trilith.model.models.pytorch.options import PyTorchModel

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from trilith.job.changes.edits import Edits
    from trilith.job.model_spec import ModelSpec, SpecBuilder
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model
    from trilith.ps.store.description import ModelDescription


class RebuildError(OperationalError):
    """The stored model cannot be rebuilt. The message gives the reason."""


@section
class _TracedModule(PyTorchModel):
    """The options of a module that runs from its stored trace instead of its code."""

    trace: bytes = field(default=b"", repr=False)

    def has_raw_logits(self, folder: Path, *, stored: bool | None) -> bool:
        del folder
        return bool(stored)

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        return TracedModel(self.trace, self.module_spec(layout, heads), has_heads=bool(heads))


def rebuild_stored_model(current: ModelSpec, stored: ModelDescription, edits: Edits) -> ModelSpec:
    """Return a spec whose model predicts prepared examples as the checkpoint's job did.

    Raises RebuildError, ReplayError or JobFileError.
    """
    builder = current.builder
    if not stored.definition or builder is None:
        raise RebuildError("the checkpoint does not record its job file")

    keys = Provenance.decode(stored.definition).keys
    if "base" in keys and edits.has_edited("base"):
        raise RebuildError("the job no longer has its base model")

    keys.pop("computed", None)  # the examples already have these values
    job = _load_keys(keys, builder.job)

    options = job.settings.model
    if not isinstance(options, PyTorchModel):
        return _build(builder, job, stored)

    is_imported = options.module in builder.job.settings.model.dependencies
    if is_imported and options.module not in edits.code:
        spec = _build_with_current_code(builder, job, stored)
        if spec is not None:
            return spec

    job = _load_keys(_without_item_sampling(keys), builder.job)
    values = {option.name: getattr(options, option.name) for option in fields(options)}
    traced = _TracedModule(**values, trace=stored.trace)
    settings = job.settings.model_copy(update={"model": traced})
    return _build(builder, replace(job, settings=settings), stored)


def _load_keys(keys: dict[str, Any], current: LoadedJob) -> LoadedJob:
    job = validate_job(Document("the stored job", current.code_folder, keys, {}), {})

    if encoders := _text_encoders(job) - _text_encoders(current):
        raise RebuildError(f"the job no longer has the text encoder {min(encoders)}")
    return job


def _text_encoders(job: LoadedJob) -> set[str]:
    features = [feature.to_feature() for feature in job.settings.features]
    return {name for feature in features for name in feature.dependencies}


def _without_item_sampling(keys: dict[str, Any]) -> dict[str, Any]:
    """Return the keys without those that need a retrieval loss, because a trace has no loss()."""
    keys = {**keys, "model": {**keys["model"], "stride": 1}}
    draw = keys.get("negatives", {}).get("draw") or {}
    if draw.get("per_record") == 0:
        keys["negatives"] = {**keys["negatives"], "draw": {**draw, "per_record": 1}}
    return keys


def _build_with_current_code(
    builder: SpecBuilder, job: LoadedJob, stored: ModelDescription
) -> ModelSpec | None:
    """Return the stored model's spec, or None if the code no longer performs the stored operations."""
    try:
        spec = _build(builder, job, stored)
    except JobFileError:  # the code may need a new feature or argument
        return None
    return spec if is_same_trace(stored.trace, spec.shards[0].trace) else None


def _build(builder: SpecBuilder, job: LoadedJob, stored: ModelDescription) -> ModelSpec:
    return builder.for_other_job(job).build(TrainedModel(stored, is_loaded=True), None)
