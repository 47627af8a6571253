"""A PyTorch module keeps its weights when its features or its code change. The real modules are the reference."""

from __future__ import annotations

import random
from dataclasses import replace

import numpy as np
import pytest

from tests.model.module_versions import FEATURES, REPLACED, Version
from tests.seeds import seed_of
from trilith.model.models.pytorch.changes.interpreter import run_trace
from trilith.model.models.pytorch.changes.trace import Step, Trace

torch = pytest.importorskip("torch")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Within one folder, each module is checked and traced only once."""
    return tmp_path_factory.mktemp("job")


def draw_features(rng):
    names, unused = FEATURES.split(), ["c4", "c5", "n3", "n4", "s3", "s4"]
    for step in rng.sample(["add", "remove", "replace", "reorder", "rename"], rng.randint(1, 3)):
        if step in ("remove", "replace"):
            names.remove(rng.choice([name for name in names if name != "item"]))
        if step in ("add", "replace"):
            names.insert(rng.randrange(len(names)), unused.pop(rng.randrange(len(unused))))
        if step == "reorder":
            rng.shuffle(names)
        if step == "rename":
            names = [name.upper() if name == "c1" else name for name in names]
    return " ".join(names)


@pytest.mark.parametrize("norm", [False, True])
@pytest.mark.parametrize(
    ("module", "arguments"),
    [("Mlp", {}), ("Dcn", {}), ("Dcn", {"rank": 3}), ("Din", {}), ("Experts", {})],
)
def test_a_change_of_features_keeps_the_predictions(folder, module, arguments, norm) -> None:
    print("seed", seed := seed_of())
    rng = random.Random(f"{seed} {module} {arguments} {norm}")  # noqa: S311
    old = Version(folder, module, norm=norm, **arguments)
    for _ in range(5):
        print(names := draw_features(rng))
        old.change(names).assert_predicts_as_before()


@pytest.mark.parametrize("module", ["Dlrm", "FiBiNet", "Cin", "PerFeature", "Encoders", "Routed"])
@pytest.mark.parametrize("names", [REPLACED, "item C1 c3 n2 s2", FEATURES + " c4 n3 s3"])
def test_other_architectures_need_no_declaration(folder, module, names) -> None:
    Version(folder, module).change(names).assert_predicts_as_before()


@pytest.mark.parametrize(
    ("module", "before", "after", "arguments"),
    [
        ("Mlp", "item w5 c1", "item c1 w6 c2", {"hidden": [2000]}),
        ("Dcn", "item c1", "item c1 n1 s1", {"first": "BatchNorm1d"}),
        ("Dcn", "item c1 n1 s1", "item", {"rank": 3}),
        ("Dlrm", "item c1 n1", "item c1 c2 n1 n2", {}),
        ("Encoders", FEATURES, REPLACED, {"recurrent": True}),
    ],
)
def test_first_and_last_inputs_of_a_kind(folder, module, before, after, arguments) -> None:
    Version(folder, module, before, **arguments).change(after).assert_predicts_as_before()


@pytest.mark.parametrize("last", [3, 7])
def test_a_sequence_changes_its_length(folder, last) -> None:
    Version(folder, "Encoders").change(last=last).assert_predicts_as_before()


def test_optimizer_state_and_statistics_move_with_their_weights(folder) -> None:
    old = Version(folder, "Mlp", "item c1 n1", first="BatchNorm1d")
    new = old.change("item n1 n2")
    kept = [0, 1, 2, 3, 8]
    before, after = (version.dense["module.mlp.0.weight"].state for version in (old, new))
    assert (after[:-1].reshape(2, 8, 6)[..., :5] == before[:-1].reshape(2, 8, 9)[..., kept]).all()
    assert after[-1] == before[-1]
    before, after = (version.weights("buffer.first.running_var") for version in (old, new))
    assert [*after] == [before[0], *before[1:][kept], 1]
    old.weights("buffer.first.running_mean")[5:9] = 0  # the removed input is silent at its mean
    new.assert_predicts_as_before()


@pytest.mark.parametrize("module", ["Dcn", "Din", "PerFeature", "FiBiNet"])
def test_every_new_weight_that_starts_at_zero_has_a_gradient(folder, module) -> None:
    new = Version(folder, module).change(REPLACED)
    new.predict().square().sum().backward()
    gradients = torch.cat([p.grad[p.abs() < 1e-7] for p in new.layers.parameters()])
    # The rows of a new input in a cross layer train once a later layer reads them.
    assert (gradients.abs() > 1e-6).float().mean() > 0.6


def test_new_code_may_add_a_sequence_or_reorder_its_inputs(folder) -> None:
    old = Version(folder, "Mlp", "item c1 n1", hidden=[8])
    old.change("item c1 n1", "Reordered").assert_predicts_as_before()
    Version(folder, "Din", "item c1 n1 s1", old=old).assert_predicts_as_before()


def test_an_edit_that_only_moves_inputs_is_compared_too(folder) -> None:
    assert "module.mlp.0" in Version(folder, "Mlp").change(module="Swapped").plan.difference


@pytest.mark.parametrize(
    ("module", "arguments", "layer"),
    [
        ("Mlp", {"first": "LayerNorm"}, "module.mlp.0"),
        ("AutoInt", {}, "module.out"),
        ("ByPosition", {}, "module.out"),
        ("Residual", {}, "module.mlp.0"),
        ("Opaque", {}, "module.mlp.0"),
    ],
)
def test_a_change_of_the_logits_names_its_layer(folder, module, arguments, layer) -> None:
    difference = Version(folder, module, **arguments).change("item c2 c3 n1").plan.difference
    assert all(words in difference for words in (layer, "feature_axes", "approximate_changes"))


def test_declarations_can_be_added_with_the_change(folder) -> None:
    old = Version(folder, "Opaque")
    assert old.change(REPLACED).plan.difference
    old.change(REPLACED, declares=True).assert_predicts_as_before()
    old = Version(folder, "AutoInt")
    new = old.change("item c2 c3 n1", approximate=True)
    assert "predictions may change" in new.notes
    assert new.plan.is_approximate
    name = "module.out.weight"
    assert (new.weights(name) == np.delete(old.weights(name), range(4, 8), 1)).all()


@pytest.mark.parametrize("module", ["Auxiliary", "Retrieval"])
def test_a_layer_that_only_the_loss_uses_follows_its_inputs(folder, module) -> None:
    old = Version(folder, module, "item c1 c2")
    new, name = old.change("item c2 c3"), "module.head.weight"
    assert (new.weights(name)[:, 4:8] == old.weights(name)[:, 8:]).all()


def test_layers_can_be_added_and_removed_but_not_resized(folder) -> None:
    old = Version(folder, "Mlp", norm=True)
    deeper = old.change(hidden=[8, 8, 5])
    reverted = deeper.change(hidden=[8, 8])
    assert (deeper.problems, reverted.problems) == ("", "")
    assert deeper.plan.has_other_layers
    assert reverted.plan.has_other_layers
    assert "module.mlp.6.weight" in deeper.plan.untrained
    assert reverted.dense.keys() == old.dense.keys()
    for name in ("module.mlp.0.weight", "module.mlp.3.bias", "buffer.mlp.4.running_var"):
        assert (reverted.weights(name) == old.weights(name)).all()
    assert "shape is [9, 8] in the job, [8, 8] in" in old.change(hidden=[8, 9]).problems
    assert "separate run" in old.change(REPLACED, hidden=[8, 8, 5]).plan.difference


def test_a_reset_feature_loses_only_its_own_weights(folder) -> None:
    old = Version(folder, "Residual")
    new, name = old.change(reset=["item"]), "module.mlp.0.weight"
    assert (new.weights(name)[:, 4:] == old.weights(name)[:, 4:]).all()
    assert np.abs(new.weights(name)[:, :4]).max() < 1e-7


def test_a_store_without_a_trace_is_compared_with_the_current_code(folder) -> None:
    old = Version(folder, "Din", norm=True)
    old.description = replace(old.description, trace=b"")
    assert old.change().notes == ""
    old.change(REPLACED).assert_predicts_as_before()
    assert "previous job file and code" in old.change(REPLACED, "Mlp").plan.difference


def test_a_loss_may_penalize_the_weights(folder) -> None:
    Version(folder, "Penalized").change(REPLACED).assert_predicts_as_before()


def test_a_branch_that_is_not_traced_follows_its_siblings_or_is_rejected(folder) -> None:
    new = (old := Version(folder, "Domains")).change(REPLACED)
    new.assert_predicts_as_before()
    name = "module.towers.rare.0.weight"
    assert (new.weights(name)[:, 4:12] == old.weights(name)[:, 8:16]).all()
    assert name in Version(folder, "Domains", rare=5).change(REPLACED).problems


@pytest.mark.parametrize("edit", [{"parts": "sigmoid relu tanh"}, {"after": "relu tanh"}])
def test_other_activations_leave_the_weights_in_place(folder, edit) -> None:
    new = Version(folder, "Activations").change(**edit)
    assert not new.problems
    assert new.plan.is_changed
    assert not new.plan.has_other_layers
    assert "4 of the module's 4 variables are kept unchanged" in new.notes


def test_an_operator_that_pytorch_no_longer_has_leaves_the_weights_in_place(folder) -> None:
    old = Version(folder, "PerFeature")
    trace = Trace.decode(old.description.trace)
    trace.steps[0] = trace.steps[0]._replace(operator="aten.retired.default")
    old.description = replace(old.description, trace=trace.encode())
    old.change().assert_predicts_as_before()
    assert "cannot be replayed" in old.change(REPLACED).plan.difference


@pytest.mark.parametrize("name", ["load_library", "aten.from_file.default", "aten.save.default"])
def test_only_tensor_operations_are_replayed(name) -> None:
    with pytest.raises(ValueError, match="tensor operations"):
        run_trace(Trace([], {}, [Step(name, [], {})], 0, {}), [], {})
