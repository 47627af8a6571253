"""A PyTorch module keeps its weights when its features or its code change. The real modules are the reference."""

from __future__ import annotations

import json
import random
from dataclasses import replace

import numpy as np
import pytest

from tests.seeds import seed_of
from trilith.job import load_job
from trilith.job.model_spec import TrainedModel
from trilith.job.spec_builder import build_spec
from trilith.model.pytorch.changes.interpreter import run_trace
from trilith.model.pytorch.changes.trace import Step, Trace
from trilith.ps.dense.store import DenseStore
from trilith.ps.store.compatibility import find_incompatibilities
from trilith.ps.store.dense_fit import DenseFit, PartNames
from trilith.ps.store.description import describe_model
from trilith.ps.store.module_change import module_change

torch = pytest.importorskip("torch")

# A name's first letter gives its kind. An uppercase name is the lowercase feature, renamed.
FEATURES = "item c1 c2 c3 n1 n2 s1 s2"
REPLACED = "item c2 c3 c4 n2 n3 s2 s3"


def feature(name, last):
    column = name.lower()
    keys = {"name": name, "column": column}
    if name[0] == "n":
        return keys | {"kind": "numeric"}
    if name[0] == "s":
        return keys | {"kind": "sequence", "of": "item", "last": last}
    keys |= {"table": "wide"} if name[0] == "w" else {}
    return keys | {"kind": "categorical", "slot": 20 if name == "item" else int(name[1])}


class Version:
    """A job's module, with random weights or with those converted from an earlier version."""

    def __init__(self, folder, module, names=FEATURES, *, old=None, last=4, reset=(), **arguments):
        self.folder, self.module, self.arguments = folder, module, arguments
        self.columns = set(names.lower().split())
        path = f"tests.model.changing_modules:{module}"
        keys = {
            "job": "changing",
            "source": {"format": "parquet", "path": "data"},
            "label": {"column": "click"},
            "features": [feature(name, last) for name in names.split()],
            "model": {"kind": "torch", "module": path, "dim": 4, "arguments": arguments},
            "dense": {"optimizer": {"kind": "adam"}},
            "tables": {"wide": {"dim": 6}} if "w" in names else {},
        }
        if module == "Retrieval":
            keys["serve"] = {"recommend": {"item": "item"}}
        (folder / "job.yaml").write_text(json.dumps(keys))
        spec = build_spec(load_job(folder / "job.yaml"))
        self.spec = spec.with_stored_model(TrainedModel(old.description)) if old else spec
        self.description, self.old = describe_model(self.spec.shards), old
        self.dense = DenseStore(self.spec.shards[0].dense, 0).export()
        if old is None:
            rng = np.random.default_rng(0)
            for name, value in self.dense.items():
                low = 0 if name.startswith("buffer.") else -0.2
                value.weights[:] += rng.uniform(low, 0.2, value.weights.shape) * (
                    "pairs" not in name
                )
                value.weights[:] += name.endswith("running_var")
                value.state[:] = rng.random(value.state.shape)
            return
        self.problems = "\n".join(find_incompatibilities(old.description, self.description, reset))
        change = module_change(old.description, self.description, reset)
        self.notes = "\n".join(change.notes)
        if not self.problems:
            parts = PartNames(old.description.features, self.description.features, reset)
            self.dense |= DenseFit(old.description, self.spec.shards, parts, change).convert(
                old.dense
            )

    def change(self, names=FEATURES, module=None, **more):
        return Version(self.folder, module or self.module, names, old=self, **self.arguments | more)

    def predict(self, silent=()):
        """Return the logits of fixed examples, and keep the module that computed them."""
        variables = self.spec.make_model().core.variables
        spec, self.layers = variables.spec, variables.spec.create_module()
        state = variables.state_arrays({name: value.weights for name, value in self.dense.items()})
        for tensor, values in zip(
            [*self.layers.parameters(), *self.layers.buffers()], state, strict=True
        ):
            tensor.data = torch.tensor(values)
        arrays = spec.synthetic_inputs(16)
        for name in (*spec.shapes.dims, *spec.shapes.numbers):
            rng = np.random.default_rng([*name.lower().encode()])
            values, *lengths = spec.feature_arrays(arrays, name)
            values[:] = 0
            if lengths:
                lengths[0][:], values = 3 * (name not in silent), values[:, :3]
            values += rng.normal(0, 0.5, values.shape) * (name.lower() not in silent)
        return spec.logits(self.layers, [*map(torch.from_numpy, arrays)])

    def assert_predicts_as_before(self):
        """The added inputs are not silent here, because they must not hurt at once."""
        assert not self.problems, self.problems
        expected = self.old.predict(self.old.columns - self.columns)
        assert expected.std() > 1e-3
        assert (self.predict() - expected).abs().max() <= 1e-5

    def weights(self, name):
        return self.dense[name].weights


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
def test_a_change_of_features_keeps_the_predictions(tmp_path, module, arguments, norm) -> None:
    print("seed", seed := seed_of())
    rng = random.Random(f"{seed} {module} {arguments} {norm}")  # noqa: S311
    old = Version(tmp_path, module, norm=norm, **arguments)
    for _ in range(5):
        print(names := draw_features(rng))
        old.change(names).assert_predicts_as_before()


@pytest.mark.parametrize("module", ["Dlrm", "FiBiNet", "Cin", "PerFeature", "Encoders", "Routed"])
@pytest.mark.parametrize("names", [REPLACED, "item C1 c3 n2 s2", FEATURES + " c4 n3 s3"])
def test_other_architectures_need_no_declaration(tmp_path, module, names) -> None:
    Version(tmp_path, module).change(names).assert_predicts_as_before()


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
def test_first_and_last_inputs_of_a_kind(tmp_path, module, before, after, arguments) -> None:
    Version(tmp_path, module, before, **arguments).change(after).assert_predicts_as_before()


@pytest.mark.parametrize("last", [3, 7])
def test_a_sequence_changes_its_length(tmp_path, last) -> None:
    Version(tmp_path, "Encoders").change(last=last).assert_predicts_as_before()


def test_optimizer_state_and_statistics_move_with_their_weights(tmp_path) -> None:
    old = Version(tmp_path, "Mlp", "item c1 n1", first="BatchNorm1d")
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
def test_every_new_weight_that_starts_at_zero_has_a_gradient(tmp_path, module) -> None:
    new = Version(tmp_path, module).change(REPLACED)
    new.predict().square().sum().backward()
    gradients = torch.cat([p.grad[p.abs() < 1e-7] for p in new.layers.parameters()])
    # The rows of a new input in a cross layer train once a later layer reads them.
    assert (gradients.abs() > 1e-6).float().mean() > 0.6


def test_new_code_may_add_a_sequence_or_reorder_its_inputs(tmp_path) -> None:
    old = Version(tmp_path, "Mlp", "item c1 n1", hidden=[8])
    old.change("item c1 n1", "Reordered").assert_predicts_as_before()
    Version(tmp_path, "Din", "item c1 n1 s1", old=old).assert_predicts_as_before()


def test_an_edit_that_only_moves_inputs_is_verified_too(tmp_path) -> None:
    assert "module.mlp.0" in Version(tmp_path, "Mlp").change(module="Swapped").problems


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
def test_an_unverified_change_names_its_layer(tmp_path, module, arguments, layer) -> None:
    problems = Version(tmp_path, module, **arguments).change("item c2 c3 n1").problems
    assert all(words in problems for words in (layer, "feature_axes", "approximate_changes"))


def test_declarations_can_be_added_with_the_change(tmp_path) -> None:
    old = Version(tmp_path, "Opaque")
    assert old.change(REPLACED).problems
    old.change(REPLACED, declares=True).assert_predicts_as_before()
    old = Version(tmp_path, "AutoInt")
    new = old.change("item c2 c3 n1", approximate=True)
    assert "predictions may change" in new.notes
    name = "module.out.weight"
    assert (new.weights(name) == np.delete(old.weights(name), range(4, 8), 1)).all()


@pytest.mark.parametrize("module", ["Auxiliary", "Retrieval"])
def test_a_layer_that_only_the_loss_uses_follows_its_inputs(tmp_path, module) -> None:
    old = Version(tmp_path, module, "item c1 c2")
    new, name = old.change("item c2 c3"), "module.head.weight"
    assert (new.weights(name)[:, 4:8] == old.weights(name)[:, 8:]).all()


def test_layers_can_be_added_and_removed_but_not_resized(tmp_path) -> None:
    old = Version(tmp_path, "Mlp", norm=True)
    deeper = old.change(hidden=[8, 8, 5])
    reverted = deeper.change(hidden=[8, 8])
    assert (deeper.problems, reverted.problems) == ("", "")
    assert reverted.dense.keys() == old.dense.keys()
    for name in ("module.mlp.0.weight", "module.mlp.3.bias", "buffer.mlp.4.running_var"):
        assert (reverted.weights(name) == old.weights(name)).all()
    assert "shape is [9, 8] in the job, [8, 8] in" in old.change(hidden=[8, 9]).problems
    assert "separate run" in old.change(REPLACED, hidden=[8, 8, 5]).problems


def test_a_reset_feature_loses_only_its_own_weights(tmp_path) -> None:
    old = Version(tmp_path, "Residual")
    new, name = old.change(reset=["item"]), "module.mlp.0.weight"
    assert (new.weights(name)[:, 4:] == old.weights(name)[:, 4:]).all()
    assert np.abs(new.weights(name)[:, :4]).max() < 1e-7


def test_a_store_without_a_trace_is_compared_with_the_current_code(tmp_path) -> None:
    old = Version(tmp_path, "Din", norm=True)
    old.description = replace(old.description, trace=b"")
    assert old.change().notes == ""
    old.change(REPLACED).assert_predicts_as_before()
    assert "previous job file and code" in old.change(REPLACED, "Mlp").problems


def test_a_loss_may_penalize_the_weights(tmp_path) -> None:
    Version(tmp_path, "Penalized").change(REPLACED).assert_predicts_as_before()


def test_a_branch_that_is_not_traced_follows_its_siblings_or_is_rejected(tmp_path) -> None:
    new = (old := Version(tmp_path, "Domains")).change(REPLACED)
    new.assert_predicts_as_before()
    name = "module.towers.rare.0.weight"
    assert (new.weights(name)[:, 4:12] == old.weights(name)[:, 8:16]).all()
    assert name in Version(tmp_path, "Domains", rare=5).change(REPLACED).problems


@pytest.mark.parametrize("edit", [{"parts": "sigmoid relu tanh"}, {"after": "relu tanh"}])
def test_other_activations_leave_the_weights_in_place(tmp_path, edit) -> None:
    new = Version(tmp_path, "Activations").change(**edit)
    assert not new.problems
    assert "4 of the module's 4 variables are kept unchanged" in new.notes


def test_an_operator_that_pytorch_no_longer_has_leaves_the_weights_in_place(tmp_path) -> None:
    old = Version(tmp_path, "PerFeature")
    trace = Trace.decode(old.description.trace)
    trace.steps[0] = trace.steps[0]._replace(operator="aten.retired.default")
    old.description = replace(old.description, trace=trace.encode())
    old.change().assert_predicts_as_before()
    assert "cannot be replayed" in old.change(REPLACED).problems


@pytest.mark.parametrize("name", ["load_library", "aten.from_file.default", "aten.save.default"])
def test_only_tensor_operations_are_replayed(name) -> None:
    with pytest.raises(ValueError, match="tensor operations"):
        run_trace(Trace([], {}, [Step(name, [], {})], 0, {}), [], {})
