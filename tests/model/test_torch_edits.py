"""A PyTorch module keeps its weights and buffers when its layers are renamed or its labels change."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.model.module_versions import FEATURES, REPLACED, Version
from trilith.model.models.pytorch.buffers import decode_buffer, encode_buffer
from trilith.model.models.pytorch.changes.trace import Trace
from trilith.ps.store.changes.module_change import ModuleChange


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Within one folder, each module is checked and traced only once."""
    return tmp_path_factory.mktemp("job")


def assert_keeps_logits(new, silent=()):
    new.assert_predicts_as_before(silent)
    assert new.plan.is_changed
    assert not new.plan.difference


@pytest.mark.parametrize("features", [FEATURES, REPLACED])
@pytest.mark.parametrize(
    "edit",
    [
        {"layers": "left right out extra"},
        {"layers": "left right out extra", "order": "3102"},
        {"layers": "b a top head"},
        {"layers": "top head a b"},
        {"order": "3210"},
        {"wrap": "nested"},
    ],
)
def test_renamed_layers_keep_their_weights_and_optimizer_state(folder, edit, features) -> None:
    old = Version(folder, "Named")
    new = old.change(features, **edit)
    assert_keeps_logits(new)

    def biases(version):
        values = [value for name, value in version.dense.items() if name.endswith(".bias")]
        return sorted(value.state.tolist() for value in values)

    assert biases(new) == biases(old)


@pytest.mark.system
@pytest.mark.parametrize("edit", [{"wrap": "compiled"}, {"module": "compiled_whole"}])
def test_torch_compile_can_be_added_and_removed(folder, edit) -> None:
    import torch

    with torch.compiler.set_stance("force_eager"):  # the names change without the slow compilation
        compiled = Version(folder, "Named").change(**edit)
        assert_keeps_logits(compiled)
        assert_keeps_logits(Version(folder, "Named", REPLACED, old=compiled))


def test_a_rename_without_a_stored_trace_keeps_the_weights_but_is_reported(folder) -> None:
    old = Version(folder, "Named").as_earlier_release(has_trace=False)
    new = old.change(layers="a b out head")
    assert new.predict().equal(old.predict())
    assert "no trace" in new.plan.difference


def test_a_layer_with_another_name_and_effect_is_edited_and_not_new(folder) -> None:
    old = Version(folder, "Named")
    new = old.change(layers="left b top head", activation="relu")
    assert new.plan.difference
    assert not new.plan.has_other_layers
    assert (new.weights("module.left.0.weight") == old.weights("module.a.0.weight")).all()


@pytest.mark.parametrize("seed", [None, 3])
@pytest.mark.parametrize("features", [FEATURES, REPLACED + " c5"])
def test_random_buffers_keep_their_values(folder, features, seed) -> None:
    renamed = Version(folder, "Buffered", seed=seed).change(features, name="other", skipped=1)
    assert_keeps_logits(renamed)
    assert_keeps_logits(renamed.change("item c2 c6"))


@pytest.mark.parametrize(
    "values",
    [
        np.array([-np.inf, np.inf, np.finfo(np.float32).min, 0.1], np.float32),
        np.array([-(2**63), 2**61 - 1]),
        np.array(2**31 - 1, np.int32),
        np.array([True, False]),
        np.array([1 + 2j], np.complex64),
    ],
)
def test_a_buffer_is_stored_exactly_in_finite_numbers(values) -> None:
    dense = encode_buffer("buffer.x", values)
    assert all(np.isfinite(variable).all() for variable in dense.values())
    assert decode_buffer("buffer.x", dense, values.dtype).tobytes() == values.tobytes()


def test_buffers_follow_their_features(folder) -> None:
    new = Version(folder, "Fourier", "item c1 c2").change("c2 c3 c4 item")
    assert_keeps_logits(new, silent={"c3", "c4"})
    assert_keeps_logits(Version(folder, "BufferPerFeature").change(REPLACED))


def test_another_draw_of_random_buffers_is_no_change(folder) -> None:
    new = Version(folder, "Buffered").change(skipped=1)
    assert new.plan == ModuleChange()
    new.assert_predicts_as_before()


def test_an_edited_buffer_keeps_its_values_until_it_is_reset(folder) -> None:
    edited = Version(folder, "Buffered").change(scale=2.0, skipped=1)
    assert_keeps_logits(edited)
    assert "--reset buffer.fixed.scale" in edited.notes

    reset = edited.change(reset=["buffer.fixed.scale", "buffer.fixed.multipliers"])
    reset.predict()
    assert reset.layers.fixed.scale == 2
    assert not reset.layers.fixed.multipliers.equal(edited.layers.fixed.multipliers)


@pytest.mark.parametrize("has_trace", [True, False])
def test_the_buffers_that_an_earlier_release_left_out_are_recovered(folder, has_trace) -> None:
    old = Version(folder, "Buffered").as_earlier_release(has_trace=has_trace)
    assert_keeps_logits(old.change(FEATURES + " c4"))
    assert_keeps_logits(old.change(FEATURES + " c4", name="other"))

    upgraded = old.change()
    assert not upgraded.plan.is_changed
    assert upgraded.description.revision == 0
    upgraded.assert_predicts_as_before()
    upgraded.change(skipped=1).assert_predicts_as_before()


def test_a_buffer_that_cannot_be_recovered_is_reported(folder) -> None:
    new = Version(folder, "Buffered").as_earlier_release().change(skipped=1)
    assert "did not store the random values of buffer.fixed.projection." in new.plan.difference


@pytest.mark.parametrize("has_trace", [True, False])
def test_unchanged_code_matches_an_earlier_release(folder, has_trace) -> None:
    for old in (Version(folder, "Named"), Version(folder, "Adds", term="large")):
        assert old.as_earlier_release(has_trace=has_trace).change().plan == ModuleChange()


def test_an_edit_of_a_large_constant_is_noticed(folder) -> None:
    new = Version(folder, "Adds", term="large").change(factor=1.5)
    assert "a constant" in new.plan.difference


def test_only_an_edit_of_the_prediction_needs_other_servers(folder) -> None:
    assert Version(folder, "Mlp").change(module="Penalized").description.revision == 0

    old = Version(folder, "Adds", term="linear")
    assert old.change(factor=2.0).description.revision == 1

    # Another release of PyTorch may use other operators for the same logits.
    trace = replace(Trace.decode(old.description.trace), torch_version="2.0.0")
    old.description = replace(old.description, trace=trace.encode())
    assert old.change(factor=2.0).description.revision == 0


def test_a_module_that_cannot_be_traced_reports_the_cause(folder) -> None:
    old = Version(folder, "Adds", term="untraceable")
    assert old.change().plan == ModuleChange()

    problems = old.change("item c1").problems
    assert "cannot be traced" in problems
    assert "five examples" in problems


@pytest.mark.parametrize("module", ["Outputs", "Mmoe", "Heads"])
@pytest.mark.parametrize(
    ("before", "after", "features"),
    [
        ("click", "like click", FEATURES),
        ("click like", "like", FEATURES),
        ("click like share", "share click like", FEATURES),
        ("click like share", "click like", FEATURES),
        ("click like", "share like", FEATURES),
        ("click like", "like share click", REPLACED),
    ],
)
def test_each_label_keeps_its_weights(folder, module, before, after, features) -> None:
    def keys(labels):
        return {"labels": labels, "heads": labels} if module == "Heads" else {"labels": labels}

    assert_keeps_logits(Version(folder, module, **keys(before)).change(features, **keys(after)))


def test_the_weights_of_labels_in_a_loss_follow_them(folder) -> None:
    old = Version(folder, "Outputs", labels="click like")
    new = old.change(labels="like click")
    assert (new.weights("module.spreads") == old.weights("module.spreads")[::-1]).all()
    assert new.description.revision == 1


def test_heads_that_keep_their_order_swap_weights_if_they_can(folder) -> None:
    equal = Version(folder, "Heads", labels="click like", heads="left next")
    assert_keeps_logits(equal.change(labels="like click"))

    unequal = Version(folder, "Heads", labels="click like", heads="click like")
    new = unequal.change(labels="like click")
    assert not new.problems
    assert "cannot follow the new order" in new.plan.difference
