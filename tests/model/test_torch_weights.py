"""A large PyTorch module reads the pulled weights in place, and never modifies them."""

from __future__ import annotations

import weakref
from collections import deque
from dataclasses import replace

import numpy as np
import pytest

from tests.e2e.shop import BEFORE, ITEM, USER, records, shop_job
from tests.model.references import example_batch, random_inputs
from tests.more import extra_cases
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.models.pytorch import module, weights

torch = pytest.importorskip("torch", reason="the extra torch is not installed")
nn = torch.nn

WRITES = {
    "method": lambda w: w.clamp_(-0.01, 0.01),
    "data": lambda w: w.data.mul_(0.5),
    "operator": lambda w: w.data.__ipow__(2),
    "view": lambda w: w.detach().T[1:, 2].zero_(),
    "item": lambda w: w.__setitem__(0, 1),
    "assignment": lambda w: setattr(w, "data", w.data / 2),
    "out": lambda w: torch.mul(w, 2, out=w.data),
    "inplace": lambda w: nn.functional.relu(w, True),
    "max_norm": lambda w: nn.functional.embedding(torch.arange(3), w, None, 0.01),
    "init": lambda w: nn.init.constant_(w, 0.1),
    "list": lambda w: torch._foreach_mul_([w], 2),
    "aten": lambda w: torch.ops.aten.mul_.Scalar(w, 2),
    "numpy": lambda w: w.detach().numpy().fill(0.1),
}


class Large(nn.Module):
    """Calls `write` at the place `when`. Tests set both later, so no startup check can see the write."""

    write = when = None

    def __init__(self, shapes):
        super().__init__()
        self.first, self.second = nn.Linear(shapes.dim, 1_024), nn.Linear(1_024, 512)
        self.left, self.right, self.unused = (nn.Parameter(torch.ones(512, 1)) for _ in range(3))
        self.scale = nn.Parameter(torch.ones(1, 1))
        self.kept_view = self.scale.detach()

    def reach(self, place):
        if place == self.when:
            with torch.no_grad():
                self.write(self.first.weight)

    def train(self, mode=True):
        self.reach("train")  # as LoRA layers do, which merge their weights
        return super().train(mode)

    def forward(self, x):
        self.reach("forward")
        self.read = deque([self.second.weight.detach()])  # a view in a list would prevent borrowing
        pooled = x.histories["before"].mul_(2).sum(1) + x.ids.sum(1)
        if pooled.requires_grad:
            pooled.register_hook(lambda _: self.reach("backward"))
        return self.second(self.first(pooled)) @ (self.left + self.right) * self.kept_view

    def loss(self, logits, labels):
        self.reach("loss")
        return (logits - labels).square().sum()


@pytest.fixture(scope="module")
def plan(tmp_path_factory):
    model = {"kind": "torch", "module": f"{__name__}:Large", "dim": 4, "served_by": "torch"}
    keys = {"features": [USER, ITEM, BEFORE], "model": model | {"device": "cpu"}}
    return resolve_plan(load_job(shop_job(tmp_path_factory.mktemp("job"), records(9), **keys)))


def inputs_for(plan, model, *, trains=True):
    layout, rng = plan.examples.features.layout, np.random.default_rng(1)
    labels = np.zeros(9, np.float32) if trains else None
    inputs = random_inputs(
        rng, model, layout, replace(example_batch(rng, layout, 9), labels=labels)
    )
    for array in inputs.dense.values():
        array.flags.writeable = False
    return inputs


def step(model, inputs):
    """Return the logits, and in training all gradients, by name."""
    logits = model.forward(inputs)
    if not inputs.has_labels:
        return {"logits": logits}
    errors = model.loss_gradients(logits, inputs.batch.labels, np.ones_like(logits), None)
    gradients = model.backward(errors)
    return {"logits": logits, **gradients.rows, **gradients.dense}


@pytest.mark.parametrize("trains", [False, True])
def test_weights_are_read_in_place_and_released(plan, trains) -> None:
    model = plan.make_model().core
    inputs = inputs_for(plan, model, trains=trains)
    step(model, inputs)
    pulled = weakref.ref(inputs.dense["module.second.weight"])
    assert np.shares_memory(model._module.read[0].numpy(), pulled())
    del inputs, model._module.read
    assert pulled() is None


def test_models_of_one_job_share_their_initial_weights(plan) -> None:
    first, second = (plan.make_model().core for _ in range(2))
    initial = first.dense_shapes()["module.second.weight"].initial
    assert np.shares_memory(initial, second._module.second.weight.detach().numpy())


def test_each_gradient_has_its_own_memory(plan) -> None:
    model = plan.make_model().core
    results = step(model, inputs_for(plan, model))
    assert not np.shares_memory(results["module.left"], results["module.right"])
    assert not results["module.unused"].any()


@pytest.mark.parametrize("trains", [False, True])
@pytest.mark.parametrize("how", WRITES)
def test_a_module_that_writes_computes_as_it_does_on_copies(plan, monkeypatch, how, trains) -> None:
    results = []
    for least in (0, np.inf):
        monkeypatch.setattr(weights, "_LEAST_BORROWED", least)
        monkeypatch.setattr(module, "_LEAST_ALIASED", least)
        model = plan.make_model().core
        model._module.write, model._module.when = WRITES[how], "forward"
        inputs = inputs_for(plan, model, trains=trains)
        before = inputs.dense["module.first.weight"].copy()
        results += [step(model, inputs), step(model, inputs)]
        np.testing.assert_array_equal(inputs.dense["module.first.weight"], before)
    for name, expected in results.pop().items():
        for result in results:
            assert np.abs(result[name] - expected).max() <= 1e-5 * np.abs(expected).max(), name


@pytest.mark.parametrize("when", ["loss", "backward"])
def test_a_write_after_the_forward_pass_leaves_the_pulled_weights_unchanged(plan, when) -> None:
    model = plan.make_model().core
    model._module.write, model._module.when = WRITES["data"], when
    inputs = inputs_for(plan, model)
    before = inputs.dense["module.first.weight"].copy()
    step(model, inputs)
    np.testing.assert_array_equal(inputs.dense["module.first.weight"], before)
    np.testing.assert_array_equal(model._module.first.weight.detach(), before / 2)


def test_a_write_in_train_leaves_the_initial_weights_unchanged(plan) -> None:
    model = plan.make_model().core
    model._module.write, model._module.when = WRITES["data"], "train"
    initial = model.dense_shapes()["module.first.weight"].initial
    before = initial.copy()
    step(model, inputs_for(plan, model))
    np.testing.assert_array_equal(initial, before)


def test_compiled_layers_get_copies() -> None:
    layer = nn.Embedding(1_024, 512, max_norm=1.0)
    layer = torch.compile(layer, backend="eager")
    pulled = np.ones((1_024, 512), np.float32)
    weights.ModuleWeights(layer).load([pulled])
    assert not np.shares_memory(layer.weight.detach().numpy(), pulled)


@pytest.mark.parametrize("keep", [lambda view: [view], lambda view: {0: view}])
def test_a_view_in_a_container_follows_the_loaded_weights(keep) -> None:
    layer = nn.Embedding(1_024, 512)
    layer.views = keep(layer.weight.detach().T)
    weights.ModuleWeights(layer).load([np.ones((1_024, 512), np.float32)])
    assert (layer.views[0] == 1).all()


class Indexes(nn.Module):
    def __init__(self, _shapes):
        super().__init__()
        self.order = nn.Parameter(torch.tensor([[2, 0]]), requires_grad=False)
        self.mask = nn.Parameter(torch.tensor([[False, True]]), requires_grad=False)
        self.large = nn.Parameter(torch.arange(2.0**19)[None])

    def forward(self, x):
        return 0 * x.linear + self.large.gather(1, self.order).masked_fill(self.mask, 5).sum()


@pytest.mark.parametrize("exports", [False, *extra_cases([True])])
def test_parameters_may_be_indexes_and_masks(tmp_path, exports) -> None:
    keys = {"kind": "torch", "module": f"{__name__}:Indexes", "device": "cpu"}
    plan = resolve_plan(load_job(shop_job(tmp_path, records(9), features=[ITEM], model=keys)))
    model = plan.make_model().core
    dense = {name: shape.initial.astype(np.float32) for name, shape in model.dense_shapes().items()}
    inputs = replace(inputs_for(plan, model, trains=not exports), dense=dense)
    assert model.forward(inputs).tolist() == [7] * 9
    if exports:
        model.verify_export(inputs)


def test_embeddings_are_a_dict_that_pytorch_can_traverse(plan) -> None:
    spec = plan.make_model().core._spec
    x = spec.inputs([*map(torch.from_numpy, spec.synthetic_inputs(3))])
    assert torch.vmap(lambda row: row["item"])(x.embeddings).equal(x.ids[:, 1])


class Attends(nn.Module):
    def __init__(self, shapes, how, queries):
        super().__init__()
        self.attention = nn.MultiheadAttention(shapes.dim, 1, batch_first=True)
        self.how, self.queries, self.sizes = how, queries, []

    def forward(self, x):
        keys = x.histories["seen"]
        query = keys[:, : self.queries]
        self.sizes.append(len(keys))
        if self.how == "layer":
            mixed = self.attention(query, keys, keys, need_weights=False)[0]
        elif self.how == "function":
            mixed = nn.functional.scaled_dot_product_attention(query, key=keys, value=keys)
        else:
            mixed = (query @ keys.mT).softmax(2) @ keys
        return mixed.mean((1, 2))


@pytest.mark.parametrize("how", ["layer", "function", "product"])
@pytest.mark.parametrize(("queries", "chunks"), [(1, [9]), (100, [4, 4, 2])])
def test_only_self_attention_makes_several_passes(tmp_path, monkeypatch, how, queries, chunks):
    monkeypatch.setattr("trilith.model.models.pytorch.memory._MOST_VALUES", 4 * 100**2)
    keys = {"kind": "torch", "module": f"{__name__}:Attends", "dim": 4, "served_by": "torch"}
    keys["arguments"] = {"how": how, "queries": queries}
    features = [ITEM, {"name": "seen", "kind": "sequence", "of": "item", "last": 100}]
    shown = [record | {"seen": ["i1"]} for record in records(9)]
    plan = resolve_plan(load_job(shop_job(tmp_path, shown, features=features, model=keys)))
    model = plan.make_model().core
    model.forward(inputs_for(plan, model, trains=False))
    assert model._module.sizes[-len(chunks) :] == chunks


class AttendsToFeatures(nn.MultiheadAttention):
    def __init__(self, shapes):
        super().__init__(shapes.dim, 4, batch_first=True)
        self.sizes = []

    def forward(self, x):
        self.sizes.append(len(x.ids))
        ids = x.ids.repeat(1, 20, 1)
        return super().forward(ids, ids, ids)[0].mean((1, 2))


def test_a_module_without_sequences_also_runs_in_chunks(tmp_path, monkeypatch):
    monkeypatch.setattr("trilith.model.models.pytorch.memory._MOST_VALUES", 3 * 4 * 20**2)
    keys = {"kind": "torch", "module": f"{__name__}:AttendsToFeatures", "dim": 4}
    plan = resolve_plan(load_job(shop_job(tmp_path, records(9), features=[ITEM], model=keys)))
    model = plan.make_model().core
    model.forward(inputs_for(plan, model, trains=False))
    assert model._module.sizes[-3:] == [3, 3, 3]


def test_initial_weights_do_not_count_as_trained():
    layer = weights.ModuleWeights(nn.Linear(2, 2))
    matrix, bias = layer.initial.values()
    assert not layer.is_trained([matrix.copy(), bias.copy()])
    assert layer.is_trained([matrix, bias + 1])
    assert weights.ModuleWeights(nn.Identity()).is_trained([])
