"""Check that the ONNX export of a PyTorch module predicts the store's recent examples as PyTorch does."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import CorruptFileError
from trilith.job.changes.excerpt import excerpt_weights, read_excerpt
from trilith.model.batch import Inputs
from trilith.model.features.lookup import LookupBuilder
from trilith.model.models.pytorch.model import ModuleModel
from trilith.model.recent_examples import read_recent_examples
from trilith.ps.store.changes.label_change import renamed_inputs
from trilith.ps.store.changes.reset_filter import build_reset_filter
from trilith.ps.store.description import describe_model

if TYPE_CHECKING:
    from trilith.job.model_spec import ModelSpec
    from trilith.model.pipeline import Pipeline
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

logger = logging.getLogger(__name__)

# This many examples almost surely show a difference that affects one in 200.
_EXAMPLES = 1_024
_UNCHECKED = "the ONNX model was compared with PyTorch only on synthetic inputs, because %s"


def check_exported_module(
    spec: ModelSpec, model: Pipeline, location: Location, manifest: Manifest
) -> None:
    """Compare the predictions of ONNX and PyTorch, using a checkpoint's weights. Raises ModelError or StoreError.

    This does nothing unless the model has a PyTorch module, and only warns if the store has no recent examples.
    """
    if not isinstance(model.core, ModuleModel):
        return

    try:
        examples = read_recent_examples(location).named_as(manifest.description).tail(_EXAMPLES)
    except CorruptFileError as error:
        logger.warning(_UNCHECKED, f"the store's recent records are unreadable ({error})")
        return
    if not examples.size:
        logger.warning(_UNCHECKED, "the store has no records from recent training")
        return

    # Turn the examples into a batch for the job's model, and find the rows that it needs.
    renamed = renamed_inputs(manifest.description, describe_model(spec.shards))
    batch = examples.batch(model.spec.layout, renamed)
    lookups = LookupBuilder(model.spec.layout.tables).build(batch)
    fids = {table: lookup.fids for table, lookup in lookups.items()}

    # Read only those rows and the dense variables, and convert them to the job's model without resetting any.
    all_fids = np.unique(np.concatenate([*fids.values()]))
    excerpt = read_excerpt(location, manifest, all_fids, on_progress=lambda *_: None)
    converted = build_reset_filter(manifest, spec.shards, reset=()).filter_block(excerpt)
    weights = excerpt_weights(converted, spec.shards).pull(fids)

    prepared = replace(batch, dense=model.prepare(batch.dense, weights.dense))
    model.core.verify_export(Inputs(prepared, lookups, weights.rows, weights.dense))
