"""Attention over histories and projected vectors, in each model that has embeddings."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.model.gradients import check_gradients
from tests.model.references import example_batch, random_inputs
from trilith.model.batch import FidColumn
from trilith.model.errors import ModelOptionsError
from trilith.model.features import FeatureLayout, FidField
from trilith.model.models import build_model
from trilith.model.models.attention import AttentionPooling

HISTORY = FidField("before", 2, "t", "attention", "item", 20)
PLAIN = (FidField("user", 1, "t"), FidField("item", 2, "t"), FidField("tags", 3, "t", "mean"))
LAYOUT = FeatureLayout(
    (*PLAIN[:2], HISTORY, PLAIN[2]), ("x", "look", "1\tlook", "y"), vectors=("look",)
)
DEEP = {"dim": 3, "hidden": [5]}
MODELS = [
    ("fm", {"dim": 3}, ()),
    ("deepfm", DEEP, ()),
    ("dcn", DEEP, ()),
    ("deepfm", DEEP, ("a", "b")),
]


def random_model_and_inputs(kind, options, heads=()):
    rng = np.random.default_rng(1)
    model = build_model(kind, LAYOUT, options, heads)
    return model, random_inputs(rng, model, LAYOUT, example_batch(rng, LAYOUT, 9)), rng


@pytest.mark.parametrize("dim", [1, 16, 19])
def test_attention_matches_its_formula(dim) -> None:
    rng, offsets = np.random.default_rng(dim), np.array([0, 0, 1, 21, 24])
    batch = example_batch(rng, LAYOUT, 4)
    history = FidColumn(rng.integers(2 << 48, (2 << 48) + 9, 24, np.uint64), offsets)
    batch = replace(batch, columns={**batch.columns, "before": history})
    inputs = random_inputs(rng, build_model("fm", LAYOUT, {"dim": dim}), LAYOUT, batch)
    found, expected = np.zeros((2, 4, 1 + dim), np.float32)
    AttentionPooling(HISTORY, 1 + dim, 1).forward(inputs, found)
    weight, places, out = (
        inputs.dense[f"before.attention.{name}"] for name in ("weight", "places", "out")
    )
    vectors, inverse = inputs.rows["t"][:, 1:], inputs.lookups["t"].inverse
    for i, q in enumerate(vectors[inverse["item"]]):
        entries = vectors[inverse["before"][offsets[i] : offsets[i + 1]]]
        for k, h in enumerate(entries):
            units = np.concatenate([h, h * q, q]) @ weight.reshape(3 * dim, -1) + places[min(k, 15)]
            expected[i, 1:] += (1 / len(entries) + np.maximum(units, 0) @ out) * h
    np.testing.assert_allclose(found, expected, atol=1e-4)


@pytest.mark.parametrize("given", [*MODELS, ("fm", {"dim": 17})], ids=str)
def test_gradients_match_central_differences(given) -> None:
    model, inputs, rng = random_model_and_inputs(*given)
    check_gradients(model.forward, model.backward, inputs, rng)


@pytest.mark.parametrize("given", MODELS[:2], ids=str)
def test_layer_output_plus_fm_output_equals_the_full_logit(given) -> None:
    """So what learns by example and what learns from the batch add up to what is served."""
    model, inputs, rng = random_model_and_inputs(*given)
    machine = build_model("fm", FeatureLayout(PLAIN, LAYOUT.numbers), {"dim": 3})
    layers = model.forward_with_dense_part(inputs).layers
    np.testing.assert_allclose(layers + machine.forward(inputs), model.forward(inputs), atol=1e-5)
    check_gradients(
        lambda given: model.forward_with_dense_part(given).layers,
        model.backward_layers,
        inputs,
        rng,
        ("linear",),
    )


def test_a_model_without_embeddings_rejects_attention() -> None:
    with pytest.raises(ModelOptionsError, match="before uses pooling: attention, which only fm"):
        build_model("logistic", LAYOUT)
