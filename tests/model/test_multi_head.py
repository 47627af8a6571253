"""Several heads over one DeepFM: against a float64 reference, its finite differences, and the laws of heads."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.model.cases import LAYOUTS, flat
from tests.model.references import LENGTH_POWERS, example_batch, random_inputs
from trilith.model.errors import ModelOptionsError
from trilith.model.models import build_model

if TYPE_CHECKING:
    from tests.model.references import Params
    from trilith.base.arrays import F64
    from trilith.model.batch import Inputs
    from trilith.model.model import Model

HEADS = ("click", "dwell", "buy")
DIM, SIZE = 3, 9


def case(layout: str, experts: int | None) -> tuple[Model, Inputs]:
    rng = np.random.default_rng(7)
    options = {"dim": DIM, "hidden": (5, 4), "experts": experts}
    built = build_model("deepfm", LAYOUTS[layout], options, HEADS)
    batch = example_batch(rng, LAYOUTS[layout], SIZE)
    return built, random_inputs(rng, built, LAYOUTS[layout], batch)


def reference(p: Params, layout: str, inputs: Inputs, experts: int | None) -> F64:
    """Logits in float64, as the docstring of the model has them."""
    numbers = inputs.batch.dense.astype(np.float64)
    pooled = []
    for field in LAYOUTS[layout].fields:
        rows = p[f"rows/{field.table}"][inputs.lookups[field.table].inverse[field.name]]
        offsets = inputs.batch.columns[field.name].offsets
        if offsets is not None:
            groups = [rows[a:b] for a, b in itertools.pairwise(offsets)]
            sums = [group.sum(axis=0) for group in groups]
            power = LENGTH_POWERS.get(field.pooling, 0)
            sums = [
                total / max(len(many), 1) ** power for total, many in zip(sums, groups, strict=True)
            ]
            rows = np.stack(sums)
        pooled.append(rows)
    whole = np.stack(pooled, axis=1)
    vectors = whole[:, :, len(HEADS) :]
    x = np.concatenate([vectors.reshape(SIZE, -1), numbers], axis=1)
    pairs = sum(
        (vectors[:, f] * vectors[:, g] for f in range(vectors.shape[1]) for g in range(f)),
        np.zeros((SIZE, DIM)),
    )
    bottoms = []
    for name in ["mlp"] if experts is None else [f"expert.{e}" for e in range(experts)]:
        h = x
        for i in range(2):
            h = np.maximum(h @ p[f"dense/{name}.{i}.weight"] + p[f"dense/{name}.{i}.bias"], 0)
        bottoms.append(h)
    logits: F64 = whole[:, :, : len(HEADS)].sum(axis=1)
    for at, head in enumerate(HEADS):
        linear = p[f"dense/{head}.linear"]
        logits[:, at] += linear[0] + numbers @ linear[1:]
        logits[:, at] += pairs @ (1 + p[f"dense/{head}.pairs"])
        shares = np.ones((SIZE, 1))
        if experts is not None:
            shares = np.exp(x @ p[f"dense/{head}.gate"])
            shares /= shares.sum(axis=1, keepdims=True)
        mixed = sum(shares[:, e, None] * h for e, h in enumerate(bottoms))
        logits[:, at] += mixed @ p[f"dense/{head}.out"]
    return logits


@pytest.mark.parametrize("experts", [None, 3])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_logits_and_gradients_match_the_reference(layout: str, experts: int | None) -> None:
    built, inputs = case(layout, experts)
    parameters: Params = {f"rows/{t}": v.astype(np.float64) for t, v in inputs.rows.items()}
    parameters |= {f"dense/{n}": v.astype(np.float64) for n, v in inputs.dense.items()}
    expected = reference(parameters, layout, inputs, experts)
    np.testing.assert_allclose(built.forward(inputs), expected, rtol=1e-5, atol=1e-5)
    dlogits = np.random.default_rng(8).normal(size=(SIZE, len(HEADS))).astype(np.float32)
    found = flat(built.backward(dlogits))
    assert found.keys() == parameters.keys()
    step = 1e-6
    for name, value in parameters.items():
        scale = 1.0 / SIZE if name.startswith("dense/") else 1.0
        slope = np.empty_like(value)
        for at in np.ndindex(*value.shape):
            kept = value[at]
            value[at] = kept + step
            above = reference(parameters, layout, inputs, experts)
            value[at] = kept - step
            below = reference(parameters, layout, inputs, experts)
            value[at] = kept
            slope[at] = scale * (dlogits * (above - below)).sum() / (2 * step)
        np.testing.assert_allclose(found[name], slope, rtol=1e-4, atol=2e-5, err_msg=name)


@pytest.mark.parametrize("experts", [None, 3])
def test_head_with_zero_error_gets_no_gradient_and_affects_no_other_head(
    experts: int | None,
) -> None:
    built, inputs = case("pooled", experts)
    errors = np.random.default_rng(8).normal(size=(SIZE, len(HEADS))).astype(np.float32)
    errors[:, 1] = 0
    built.forward(inputs)
    found = built.backward(errors)
    assert not any(name.startswith("dwell.") for name in found.dense)
    assert not found.rows["t"][:, 1].any()
    # Whatever the head says: its variables are not read for the gradients of others.
    others = {n: v * 2 if n.startswith("dwell.") else v for n, v in inputs.dense.items()}
    changed = type(inputs)(inputs.batch, inputs.lookups, inputs.rows, others)
    built.forward(changed)
    same = flat(built.backward(errors))
    for name, gradient in flat(found).items():
        assert gradient.tobytes() == same[name].tobytes(), name


@pytest.mark.parametrize("experts", [None, 3])
def test_heads_with_equal_weights_and_errors_get_equal_updates(experts: int | None) -> None:
    built, inputs = case("single", experts)
    rows = {table: found.copy() for table, found in inputs.rows.items()}
    for weights in rows.values():
        weights[:, 1] = weights[:, 0]
    dense = dict(inputs.dense)
    own = [name.removeprefix("click.") for name in dense if name.startswith("click.")]
    dense |= {f"dwell.{name}": dense[f"click.{name}"] for name in own}
    logits = built.forward(type(inputs)(inputs.batch, inputs.lookups, rows, dense))
    assert logits[:, 0].tobytes() == logits[:, 1].tobytes()
    errors = np.random.default_rng(8).normal(size=(SIZE, len(HEADS))).astype(np.float32)
    errors[:, 1] = errors[:, 0]
    found = built.backward(errors)
    for name in own:
        assert found.dense[f"dwell.{name}"].tobytes() == found.dense[f"click.{name}"].tobytes()
    assert found.rows["t"][:, 0].tobytes() == found.rows["t"][:, 1].tobytes()


def test_multiple_heads_require_deepfm_and_experts_require_multiple_heads() -> None:
    with pytest.raises(ModelOptionsError, match="use deepfm for several labels"):
        build_model("fm", LAYOUTS["single"], {}, HEADS)
    with pytest.raises(ModelOptionsError, match="`experts` requires several labels"):
        build_model("deepfm", LAYOUTS["single"], {"experts": 2})
