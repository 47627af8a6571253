"""Models over layouts of features, with batches and references."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from tests.model.references import Reference, example_batch, random_inputs
from trilith.model.batch import Gradients, Inputs
from trilith.model.features import FeatureLayout, FidField
from trilith.model.models import build_model

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.model import Model


LAYOUTS = {
    "single": FeatureLayout((FidField("a", 1, "t"), FidField("b", 2, "t")), ("x", "y")),
    "pooled": FeatureLayout(
        (FidField("a", 1, "t"), FidField("s", 2, "t", "sum"), FidField("m", 3, "t", "mean")), ("x",)
    ),
    "two tables, a shared slot, no numbers": FeatureLayout(
        (FidField("a", 1, "t"), FidField("again", 1, "t", "sqrtn"), FidField("b", 2, "other"))
    ),
}
MODELS: dict[str, tuple[str, dict[str, Any]]] = {
    "logistic": ("logistic", {}),
    "fm": ("fm", {"dim": 3}),
    "deepfm": ("deepfm", {"dim": 3, "hidden": (5, 4)}),
    "dcn parallel": ("dcn", {"dim": 2, "hidden": (4,), "cross_layers": 2}),
    "dcn stacked": (
        "dcn",
        {"dim": 2, "hidden": (4, 3), "cross_layers": 2, "structure": "stacked"},
    ),
    "dcn low rank": ("dcn", {"dim": 2, "hidden": (4,), "cross_layers": 3, "rank": 2}),
}


def case(model: str, layout: str, size: int = 9) -> tuple[Model, Inputs, Reference]:
    """A model, a batch for it, and what it must come to."""
    rng = np.random.default_rng(7)
    kind, options = MODELS[model]
    built = build_model(kind, LAYOUTS[layout], options)
    batch = example_batch(rng, LAYOUTS[layout], size)
    inputs = random_inputs(rng, built, LAYOUTS[layout], batch)
    return built, inputs, Reference(kind, LAYOUTS[layout], inputs, options)


def flat(gradients: Gradients) -> dict[str, F32]:
    """Gradients by one name each."""
    rows = {f"rows/{table}": grad for table, grad in gradients.rows.items()}
    return rows | {f"dense/{name}": grad for name, grad in gradients.dense.items()}


def slice_examples(inputs: Inputs, first: int, beyond: int) -> Inputs:
    """Examples that follow one another alone, reading the same rows."""
    lookups = dict(inputs.lookups)
    for name, column in inputs.batch.columns.items():
        begin, end = first, beyond
        if column.offsets is not None:
            begin, end = int(column.offsets[first]), int(column.offsets[beyond])
        for table, lookup in lookups.items():
            if name in lookup.inverse:
                inverse = {**lookup.inverse, name: lookup.inverse[name][begin:end]}
                lookups[table] = replace(lookup, inverse=inverse, whole=None)
    part = inputs.batch.slice(slice(first, beyond), ())
    return Inputs(part, lookups, inputs.rows, inputs.dense)
