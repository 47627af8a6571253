"""Built-in models against float64 references, and their gradients against finite differences."""

from __future__ import annotations

import sys
from contextlib import nullcontext

import numpy as np
import pytest

from tests.model.cases import LAYOUTS, MODELS, case, flat, slice_examples
from tests.model.references import example_batch, random_inputs
from trilith.model.errors import (
    BackwardBeforeForwardError,
    MissingExtraError,
    ModelOptionsError,
    UnknownModelError,
)
from trilith.model.features import FeatureLayout
from trilith.model.model import LayeredModel
from trilith.model.models import MODELS as KINDS
from trilith.model.models import build_model
from trilith.model.models.pytorch.module import import_torch


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("model", MODELS)
def test_logits_match_the_reference(model: str, layout: str) -> None:
    built, inputs, reference = case(model, layout)
    expected = reference.logits(reference.parameters())
    logits = built.forward(inputs)
    assert logits.dtype == np.float32
    np.testing.assert_allclose(logits, expected, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("model", MODELS)
def test_gradients_match_central_differences_of_the_reference(model: str, layout: str) -> None:
    built, inputs, reference = case(model, layout)
    size = inputs.batch.size
    dlogits = np.random.default_rng(8).normal(size=size).astype(np.float32)
    built.forward(inputs)
    gradients = built.backward(dlogits)
    found = flat(gradients)
    parameters = reference.parameters()
    assert found.keys() == parameters.keys()
    step = 1e-6
    for name, value in parameters.items():
        scale = 1.0 / size if name.startswith("dense/") else 1.0
        expected = np.empty_like(value)
        for at in np.ndindex(*value.shape):
            kept = value[at]
            value[at] = kept + step
            above = reference.logits(parameters)
            value[at] = kept - step
            below = reference.logits(parameters)
            value[at] = kept
            expected[at] = scale * (dlogits @ (above - below)) / (2 * step)
        assert found[name].dtype == np.float32
        assert found[name].flags.c_contiguous
        np.testing.assert_allclose(found[name], expected, rtol=1e-4, atol=2e-5, err_msg=name)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_deepfm_gradients_match_between_whole_and_split_batches(layout: str) -> None:
    """In a batch of 600 each row is multiplied once; in parts of 60 no two examples share anything."""
    deep, inputs, reference = case("deepfm", layout, size=600)
    dlogits = np.random.default_rng(8).normal(size=600).astype(np.float32)
    logits = deep.forward(inputs)
    np.testing.assert_allclose(
        logits, reference.logits(reference.parameters()), rtol=1e-4, atol=1e-4
    )
    whole = flat(deep.backward(dlogits))
    deep.forward(inputs)
    layers = flat(deep.backward_layers(dlogits)) if isinstance(deep, LayeredModel) else {}
    for found, backward in ((whole, "backward"), (layers, "backward_layers")):
        parts = []
        for begin in range(0, 600, 60):
            part = slice_examples(inputs, begin, begin + 60)
            np.testing.assert_allclose(deep.forward(part), logits[begin : begin + 60], atol=1e-5)
            parts.append(flat(getattr(deep, backward)(dlogits[begin : begin + 60])))
        assert found.keys() == parts[0].keys()
        for name, gradient in found.items():
            total = sum(part[name] for part in parts)
            expected = total / len(parts) if name.startswith("dense/") else total
            np.testing.assert_allclose(gradient, expected, rtol=1e-3, atol=1e-4, err_msg=name)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_deepfm_equals_a_factorization_machine_plus_its_layers(layout: str) -> None:
    """In logits and in gradients, over the same rows: so the machine can learn by itself."""
    deep, inputs, _ = case("deepfm", layout)
    assert isinstance(deep, LayeredModel)
    machine = build_model("fm", LAYOUTS[layout], {"dim": 3})
    dlogits = np.random.default_rng(8).normal(size=inputs.batch.size).astype(np.float32)
    whole, layers, dense_inputs = deep.forward_with_dense_part(inputs)
    np.testing.assert_array_equal(whole, deep.forward(inputs))
    np.testing.assert_allclose(machine.forward(inputs) + layers, whole, rtol=1e-5, atol=1e-5)
    np.testing.assert_array_equal(dense_inputs, inputs.batch.dense)
    together = flat(deep.backward(dlogits))
    deep.forward_with_dense_part(inputs)
    parts = flat(deep.backward_layers(dlogits)), flat(machine.backward(dlogits))
    assert together.keys() == parts[0].keys() | parts[1].keys()
    for name, gradient in together.items():
        found = sum(part[name] for part in parts if name in part)
        np.testing.assert_allclose(found, gradient, rtol=1e-4, atol=1e-5, err_msg=name)


def test_untrained_deepfm_equals_its_factorization_machine() -> None:
    shapes = build_model("deepfm", LAYOUTS["single"]).dense_shapes()
    assert shapes["mlp.out.weight"].init_scale is None


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("model", MODELS)
def test_single_example_result_matches_its_row_in_a_batch(model: str, layout: str) -> None:
    built, inputs, _ = case(model, layout)
    together = built.forward(inputs)
    for i in range(inputs.batch.size):
        alone = built.forward(slice_examples(inputs, i, i + 1))
        np.testing.assert_allclose(alone, together[i : i + 1], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("model", MODELS)
def test_same_batch_gives_bit_identical_results(model: str) -> None:
    built, inputs, _ = case(model, "pooled", size=50)
    again, _, _ = case(model, "pooled")
    dlogits = np.linspace(-1, 1, 50, dtype=np.float32)
    first = built.forward(inputs), built.backward(dlogits)
    case_of_other_size = case(model, "pooled", size=3)[1]
    again.forward(case_of_other_size)
    second = again.forward(inputs), again.backward(dlogits)
    assert first[0].tobytes() == second[0].tobytes()
    for name, grad in flat(first[1]).items():
        assert grad.tobytes() == flat(second[1])[name].tobytes()


@pytest.mark.parametrize("model", MODELS)
def test_gradients_do_not_change_when_the_model_is_used_again(model: str) -> None:
    built, inputs, _ = case(model, "pooled")
    logits = built.forward(inputs)
    gradients = built.backward(np.ones(9, np.float32))
    kept = {n: g.copy() for n, g in flat(gradients).items()}
    kept_logits = logits.copy()
    built.forward(inputs)
    built.backward(np.full(9, -3, np.float32))
    np.testing.assert_array_equal(logits, kept_logits)
    for name, grad in flat(gradients).items():
        np.testing.assert_array_equal(grad, kept[name])


@pytest.mark.parametrize("model", MODELS)
def test_empty_batch_gives_no_logits_and_zero_gradients(model: str) -> None:
    built, inputs, _ = case(model, "pooled", size=0)
    assert built.forward(inputs).shape == (0,)
    gradients = built.backward(np.zeros(0, np.float32))
    assert all(not g.any() for g in gradients.dense.values())


def test_counting_model_has_gradient_minus_one_per_occurrence() -> None:
    layout = LAYOUTS["pooled"]
    model = build_model("counting", layout)
    batch = example_batch(np.random.default_rng(3), layout, 20)
    inputs = random_inputs(np.random.default_rng(4), model, layout, batch)
    assert not model.forward(inputs).any()
    rows = model.backward(np.ones(20, np.float32)).rows["t"]
    everything = np.concatenate([c.fids for c in batch.columns.values()])
    for fid, grad in zip(inputs.lookups["t"].fids, rows, strict=True):
        assert grad.tolist() == [-float(np.count_nonzero(everything == fid))]


def test_each_backward_pass_requires_a_new_forward_pass() -> None:
    built, inputs, _ = case("fm", "single")
    with pytest.raises(BackwardBeforeForwardError):
        built.backward(np.zeros(9, np.float32))
    built.forward(inputs)
    built.backward(np.zeros(9, np.float32))
    with pytest.raises(BackwardBeforeForwardError):
        built.backward(np.zeros(9, np.float32))


@pytest.mark.parametrize("model", MODELS)
def test_zero_initialized_prefix_does_not_exceed_the_row_width(model: str) -> None:
    built, _, _ = case(model, "single")
    assert 0 <= built.leading_zeros <= built.row_width


@pytest.mark.parametrize("kind", KINDS)
def test_model_kind_flags_match_the_built_model(kind: str) -> None:
    says, layout = KINDS[kind], LAYOUTS["single"]
    options = {"module": "tests.model.modules:Everything"} if kind == "torch" else {}
    if kind == "recommender":
        options = {"user": layout.fields[0].name, "item": layout.fields[1].name}
    built = build_model(kind, layout, options)
    assert says.is_linear == (built.row_width == 1)
    assert says.has_layers == any(len(spec.shape) > 1 for spec in built.dense_shapes().values())
    with pytest.raises(ModelOptionsError) if says.needs_ids else nullcontext():
        build_model(kind, FeatureLayout((), ("x",)), options)
    with nullcontext() if says.has_heads else pytest.raises(ModelOptionsError):
        build_model(kind, layout, options, heads=["click", "buy"])


def test_unknown_model_kinds_and_options_are_reported_by_name() -> None:
    layout = LAYOUTS["single"]
    with pytest.raises(
        UnknownModelError, match="unknown model 'gbdt'; the available models are logistic, fm"
    ):
        build_model("gbdt", layout)
    with pytest.raises(ModelOptionsError, match=r"dims.*the valid options are: dim"):
        build_model("fm", layout, {"dims": 4})
    with pytest.raises(ModelOptionsError, match=r"dim: .*greater than or equal to 1, found 0"):
        build_model("deepfm", layout, {"dim": 0})
    with pytest.raises(ModelOptionsError, match="at least one categorical feature"):
        build_model("fm", FeatureLayout((), ("x", "y")), {})


def test_missing_torch_error_has_install_instructions(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(MissingExtraError, match=r"install Trilith with the 'torch' extra"):
        import_torch()
