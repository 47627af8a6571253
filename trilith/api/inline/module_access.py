"""Give a user the trained PyTorch module of an inline engine, and its inputs for some records."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.api.inline.predictions import whole_slates
from trilith.base.errors import SpecError
from trilith.ingest.errors import RecordsError
from trilith.model.assembly.assemble import concat_batches, select_rows
from trilith.model.features.lookup import LookupBuilder
from trilith.model.model import find_scorer
from trilith.model.models.pytorch.model import ModuleModel
from trilith.model.pipeline import Pipeline

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import nn

    from trilith.engine.engine import Engine
    from trilith.ingest.stream.events import EventChunk
    from trilith.model.batch import Batch
    from trilith.model.models.pytorch.inputs import ModuleInputs
    from trilith.tools.scoring.records import ExampleReader, ScoringExamples


class ModuleAccess:
    """The PyTorch module of a model, or of a feed's scorer."""

    def __init__(self, engine: Engine) -> None:
        """Find the module. Raises SpecError if the model has none."""
        scorer = find_scorer(engine.spec.make_model())
        if not (isinstance(scorer, Pipeline) and isinstance(scorer.core, ModuleModel)):
            raise SpecError(
                "this model has no PyTorch module; module() and module_inputs() need a model of kind torch"
            )

        self._predictor = engine.predictor
        self._pipeline = scorer
        self._core = scorer.core

    def copy_module(self) -> nn.Module:
        # A read without feature IDs returns only the dense variables.
        return self._core.copy_module(self._predictor.weights.read({}).dense)

    def build_inputs(self, reader: ExampleReader, chunks: Iterable[EventChunk]) -> ModuleInputs:
        """Return the inputs of all records as one batch. Raises RecordsError."""
        batch = self._read_batch(reader, chunks)
        inputs, _ = self._predictor.inputs(batch, LookupBuilder(self._pipeline.spec.layout.tables))

        # `batch.dense` holds the raw numeric inputs, and `inputs.dense` the dense variables that scale them.
        numbers = self._pipeline.prepare(batch.dense, inputs.dense)
        return self._core.copy_inputs(replace(inputs, batch=replace(batch, dense=numbers)))

    def _read_batch(self, reader: ExampleReader, chunks: Iterable[EventChunk]) -> Batch:
        """Return the examples with their stored features, in the order of the records."""
        batches = []
        offsets = []
        with whole_slates(reader, chunks) as regrouped:
            for chunk in regrouped:
                examples = _build_valid_examples(reader, chunk)
                batches.append(self._predictor.enrich_batch(examples.batch, examples.slates))
                offsets.append(chunk.offsets[examples.rows[examples.usable]])

        if not batches:
            raise RecordsError("the data has no rows")
        order = np.argsort(np.concatenate(offsets), kind="stable")
        return select_rows(concat_batches(batches), order)


def _build_valid_examples(reader: ExampleReader, chunk: EventChunk) -> ScoringExamples:
    """Raise RecordsError for an invalid record, because leaving it out would shift the later rows."""
    if chunk.rejected:
        record = chunk.rejected[0]
        raise RecordsError(f"row {record.offset} is invalid: {record.reason}")

    # `examples.rows` maps each example to its record's row in the chunk. `usable` and `unusable` refer to examples,
    # and `without` to the rows that gave no example.
    examples = reader.build_examples(chunk)
    reasons = {int(examples.rows[index]): reason for index, reason in examples.unusable.items()}
    reasons |= examples.without
    if reasons:
        row = min(reasons)
        raise RecordsError(f"row {chunk.offsets[row]} is invalid: {reasons[row]}")
    return examples
