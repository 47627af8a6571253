"""A model with Trilith's embeddings can be saved, loaded and copied, and then trains bit-identically."""

from __future__ import annotations

import copy
import io
import pickle

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from trilith.base.errors import SpecError  # noqa: E402
from trilith.torch import Embedding, EmbeddingBag  # noqa: E402


class Model(torch.nn.Module):
    def __init__(self, optimizer=None):
        super().__init__()
        self.users = Embedding(4, optimizer=optimizer, min_count=2, filter_size=256, ttl_steps=4)
        self.tags = EmbeddingBag(4, ttl_s=30, padding_idx="0")
        self.top = torch.nn.Linear(4, 1)

    def run(self, optimizer, steps):
        for step in steps:
            ids = np.random.default_rng(step).integers(-100, 100, (30, 3))
            self.tags.set_time(1_000 + 10 * step)
            optimizer.zero_grad()
            self.top(self.users(ids[:, 0]) + self.tags(ids.astype(str))).sub(
                1
            ).square().sum().backward()
            optimizer.step()


def save_and_load(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def assert_equal(first, other):
    torch.testing.assert_close(first.state_dict(), other.state_dict(), atol=0, rtol=0)


@pytest.mark.parametrize(
    "name", [None, "momentum", "rowwise_adagrad", "ftrl", {"kind": "group_lasso_ftrl", "l1": 0.1}]
)
@pytest.mark.parametrize("assign", [False, True])
def test_training_resumes_bit_identically(name, assign):
    model, resumed = Model(name), Model(name)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    model.run(optimizer, range(4))
    if name:
        model.users.lr = resumed.users.lr = 0.04
        model.users.lr = 0.02
    model.run(optimizer, range(4, 8))
    resumed.run(torch.optim.SGD(resumed.parameters()), range(50, 53))
    saved = save_and_load({"model": model.state_dict(), "optimizer": optimizer.state_dict()})
    resumed.load_state_dict(saved["model"], assign=assign)
    resumed_optimizer = torch.optim.Adam(resumed.parameters())
    resumed_optimizer.load_state_dict(saved["optimizer"])
    model.run(optimizer, range(8, 14))
    resumed.run(resumed_optimizer, range(8, 14))
    assert_equal(model, resumed)
    assert 0 < len(resumed.users) < 120
    assert resumed.tags.export()[0].tolist() == model.tags.export()[0].tolist()


@pytest.mark.parametrize(
    "copied",
    [copy.deepcopy, lambda original: pickle.loads(pickle.dumps(original))],  # noqa: S301
)
def test_a_copy_is_independent_and_trains_identically(copied):
    model = Model()
    optimizer = torch.optim.Adagrad(model.parameters(), 0.1)
    model.run(optimizer, range(5))
    twin, twin_optimizer = copied((model, optimizer))
    model.run(optimizer, range(5, 9))
    assert not torch.equal(model.users(range(100)), twin.users(range(100)))
    twin.run(twin_optimizer, range(5, 9))
    assert_equal(model, twin)


@pytest.mark.parametrize("own_ids", [[], [7, 8]])
@pytest.mark.parametrize("script", ["update", "update a copy", "not strict", "in place"])
def test_loading_only_the_tensors_whose_shapes_match_is_rejected(script, own_ids):
    saved, module = Embedding(3), Embedding(3)
    saved.assign(range(5), torch.ones(5, 3))
    module.assign(own_ids, torch.ones(len(own_ids), 3))
    state = module.state_dict()
    checkpoint = save_and_load(saved.state_dict())
    matching = {key: one for key, one in checkpoint.items() if one.shape == state[key].shape}

    def load():
        if script == "not strict":
            module.load_state_dict(matching, strict=False)
        elif script == "in place":
            for key, one in matching.items():
                state[key].copy_(one)
            module([1])
        else:
            module.load_state_dict(
                (state if script == "update" else copy.deepcopy(state)) | matching
            )

    with pytest.raises((RuntimeError, SpecError), match=r"select them by shape|in-place change"):
        load()
    assert module.export()[0].tolist() == own_ids


def test_a_partial_or_edited_state_loads_if_it_keeps_each_embedding_together():
    model = Model()
    model.run(torch.optim.SGD(model.parameters()), range(3))
    ids, weights = model.users.export()

    model.load_state_dict(model.state_dict(keep_vars=True))
    model.load_state_dict({"top.bias": torch.ones(1)}, strict=False)
    model.load_state_dict(model.state_dict() | {"top.bias": torch.ones(1)}, assign=True)
    assert torch.equal(model.users.handle + 0, weights[np.argsort(ids.view(np.uint64))])

    state = model.users.state_dict()
    halved = {key: one / 2 if one.is_floating_point() else one for key, one in state.items()}
    model.users.load_state_dict(halved)
    assert torch.equal(model.users.export()[1], weights / 2)

    rows = ("ids", "weights", "optimizer_state", "last_seen")
    model.users.load_state_dict(state | {key: state[key][1:] for key in rows})
    assert len(model.users) == len(ids) - 1


def test_an_empty_embedding_loads_with_its_initial_values():
    saved, module = Embedding(3, init_std=1), Embedding(3)
    module.load_state_dict(save_and_load(saved.state_dict()))
    assert torch.equal(module([1, 2]), saved([1, 2]))


@pytest.mark.parametrize(
    ("saved", "message"),
    [
        (lambda: Embedding(4), "embedding_dim is 4"),
        (lambda: Embedding(3, ttl_s=5), "ttl_s"),
        (lambda: Embedding(3, min_count=2, filter_size=8), "filter_size=8"),
        (lambda: torch.nn.Embedding(2, 3), "Missing key"),
    ],
)
def test_an_incompatible_state_is_rejected_and_changes_nothing(saved, message):
    module = Embedding(3, min_count=2, filter_size=64, ttl_steps=5)
    module.assign([1], [[1.0, 2.0, 3.0]])
    with pytest.raises(RuntimeError, match=message):
        module.load_state_dict(saved().state_dict())
    assert module(1).tolist() == [1.0, 2.0, 3.0]
